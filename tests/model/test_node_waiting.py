"""Tests what a node without workers does from its arrival to a rendezvous, and what it tells the rendezvous."""

from __future__ import annotations

import pytest
from scripted_node import (
    FULL,
    LIMITS,
    MEMBER_IDS,
    MEMBERS,
    RECORD,
    ROSTER,
    START_TIME,
    Play,
    make_member,
    make_node,
    start_regrouping,
    with_limits,
)

from rallypoint.model.agent.job import FAILED, SUCCEEDED
from rallypoint.model.agent.job.fates import Fates
from rallypoint.model.agent.job.fencing import CLOCK_RATE_MARGIN
from rallypoint.model.agent.job.identity import Launch
from rallypoint.model.agent.job.machine import actions as do
from rallypoint.model.agent.job.machine import events, phases
from rallypoint.model.agent.job.machine.events import Asked
from rallypoint.model.agent.job.machine.values import Problem, Topic, Trouble, Witness
from rallypoint.model.agent.job.record import (
    ENDED,
    FINISHED,
    FINISHING,
    INTERRUPTED,
    MEMBERSHIP_CHANGE,
    REGROUPING,
    RUNNING,
    Record,
)
from rallypoint.model.agent.job.roster import Loss, Roster
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.core.waiting import LastCall

NOBODY: frozenset[str] = frozenset()
TIMEOUT = Problem(Trouble.TIMED_OUT)


def lease(rank: int, attempt: int) -> str:
    """Return an id of the form that nodes have on etcd, where it changes with each attempt to join."""
    return f"host-{rank}-{attempt:020}"


LEASED = Roster(tuple(member._replace(rendezvous_id=lease(rank, 0)) for rank, member in enumerate(MEMBERS)))


def ask(play: Play, topic: Topic, joined: frozenset[str] = NOBODY) -> object:
    return play.run(event=Asked(topic, len(joined), joined)).all(do.Reply)[-1].answer


def await_end_of_last_call(play: Play, joined: frozenset[str]) -> object:
    """Ask as the rendezvous does, for as long as the node extends the last call."""
    while (answer := ask(play, Topic.LAST_CALL, joined)) is LastCall.EXTEND:
        assert play.elapsed_s < LIMITS.join_s
        play.wait(0.25)
    return answer


@pytest.mark.parametrize("phase", ["", RUNNING, FINISHING, SUCCEEDED, FAILED])
@pytest.mark.parametrize("living", [NOBODY, frozenset({"id-y"}), MEMBER_IDS])
@pytest.mark.parametrize("is_closed", [False, True])
def test_a_new_node_finds_out_whether_it_follows_another_job(phase, living, is_closed):
    """A node has come late if the run is closed, or if members that have succeeded are about to close it."""
    record = RECORD._replace(phase=phase) if phase else Record()
    play = Play(phases.Arriving(), make_node(), record=record, living=living, is_closed=is_closed).run(phases.Queuing)
    assert play.node.predecessor == (record if phase in ENDED or not living else Record())
    assert play.node.came_late == (is_closed or (phase == SUCCEEDED and living == MEMBER_IDS))
    assert play.elapsed_s == 0


@pytest.mark.parametrize("phase", [RUNNING, FINISHING, INTERRUPTED])
@pytest.mark.parametrize("fault", ["none", "command", "argument", "losses", "has finished"])
def test_a_running_job_refuses_an_unsuitable_node_before_it_joins(phase, fault):
    command = {"command": ("other", "a"), "argument": ("train", "b")}.get(fault, ("train", "a"))
    node = make_node(launch=Launch("r", command), label="host-c" if fault == "has finished" else "host-x")
    losses = tuple(Loss("host-x", f"x{age}", -age) for age in range(3 if fault == "losses" else 2))
    roster = Roster(MEMBERS, (Launch("r", ("train", "a")),), losses=losses)
    play = Play(phases.Arriving(), node, record=RECORD._replace(phase=phase, restarts=1), roster=roster)
    play.script.reports, play.script.living = {"ticket-c": FINISHED}, MEMBER_IDS - {"id-c"}
    troubles = {"command": Trouble.OTHER_COMMAND, "losses": Trouble.INVALID} if phase == RUNNING else {}
    assert play.run().trouble is troubles.get(fault)
    assert play.did(do.Join) == (play.trouble is None)
    assert play.node.finished_before == (fault == "has finished" and phase == FINISHING)


@pytest.mark.parametrize("options", [(2, 3, 1), (2, 4, 1), (2, 3, 3), (0, 0, None)])
@pytest.mark.parametrize("job", ["lives", "was killed", "is dead", "has ended"])
def test_other_options_are_an_error_only_beside_a_living_job(options, job):
    roster = ROSTER._replace(min_nodes=options[0], max_nodes=options[1], node_unit=options[2])
    record = RECORD._replace(phase=FAILED) if job == "has ended" else RECORD
    play = Play(phases.Arriving(), make_node(link={"slack_s": 1.0}), record=record, roster=roster)
    play.script.living = NOBODY if job == "is dead" else MEMBER_IDS
    settle_s = LIMITS.settle_s + 1
    differs = options[2] is not None and options != (2, 3, 1) and job != "has ended"
    if job == "was killed" and differs:
        play.run(until_s=LIMITS.heartbeat_s / 2).script.living = NOBODY
    changed_s = play.elapsed_s
    play.run()
    assert play.trouble is (Trouble.INVALID if differs and job == "lives" else None)
    if job == "was killed" and differs:
        assert changed_s < play.elapsed_s < LIMITS.heartbeat_s + settle_s
    else:
        assert play.has_waited((LIMITS.heartbeat_s if job == "lives" else 0) + settle_s if differs else 0)
    assert (play.node.predecessor == record) == (job in ("is dead", "has ended") or (differs and job == "was killed"))


@pytest.mark.parametrize("label", ["host-a", "host-x", "127.0.0.2"])
@pytest.mark.parametrize("address", ["10.0.0.1", "10.0.0.2", "127.0.0.1"])
@pytest.mark.parametrize("port", ["held", "free", "mine", "unknown"])
@pytest.mark.parametrize("is_itself", [False, True])
def test_only_a_free_port_on_the_same_machine_proves_an_end(label, address, port, is_itself):
    """The machine is the same if both its name and its address are, or if both nodes are on the loopback."""
    member = MEMBERS[0]._replace(host=address, liveness_port=0 if port == "unknown" else 7000)
    node = make_node("a" if is_itself else "x", label=label, liveness_port=7000 if port == "mine" else 7001)
    play = Play(phases.Arriving(), node, roster=Roster((member,)))
    play.script.addresses, play.script.free_ports = frozenset({"10.0.0.1"}), frozenset({0, 7000 * (port == "free")})
    is_local = (label, address) in (("host-a", "10.0.0.1"), ("127.0.0.2", "127.0.0.1"))
    has_ended = is_local and port in ("free", "mine") and not is_itself
    assert play.run().all(do.MarkDead) == ([do.MarkDead("ticket-a", is_proved=True)] if has_ended else [])


@pytest.mark.parametrize("members", [2, 3])
@pytest.mark.parametrize("health_check_s", [0.0, 5.0])
@pytest.mark.parametrize("is_standby", [False, True])
@pytest.mark.parametrize("is_reachable", [False, True])
@pytest.mark.parametrize("is_healthy", [False, True])
def test_the_health_command_runs_before_a_round_unless_that_would_miss_it(
    members, health_check_s, is_standby, is_reachable, is_healthy
):
    node = with_limits(make_node(), health_check_s=health_check_s)
    play = Play(phases.Queuing(phases.Joining(), is_standby), node, is_reachable=is_reachable)
    if is_reachable:
        play.script.answers[do.CountMembers] = events.MembersCounted(members)
    if not is_healthy:
        play.script.answers[do.CheckHealth] = events.Failed(Problem(Trouble.UNHEALTHY))
    is_checked = health_check_s > 0 and not (is_standby and is_reachable and members < 3)
    assert len(play.run().all(do.CheckHealth)) == is_checked
    assert play.trouble is (Trouble.UNHEALTHY if is_checked and not is_healthy else None)
    assert play.has_waited(LIMITS.settle_s if is_standby and not is_reachable and play.trouble is None else 0)


@pytest.mark.parametrize("who", ["member", "admitted", "outsider", "outsider without a lease"])
@pytest.mark.parametrize("phase", [RUNNING, INTERRUPTED, REGROUPING])
@pytest.mark.parametrize("slack_s", [0.0, 3.0])
@pytest.mark.parametrize("is_standby", [False, True])
@pytest.mark.parametrize("do_members_live", [False, True])
def test_a_node_stays_out_while_the_members_may_need_all_places(who, phase, slack_s, is_standby, do_members_live):
    link = {"slack_s": slack_s}
    node = make_member(link=link) if who == "member" else make_node(link=link)
    record = FULL._replace(phase=phase, admitted=("id-x",) if who == "admitted" else ())
    living = (MEMBER_IDS if do_members_live else NOBODY) | ({"id-x"} if who != "outsider without a lease" else NOBODY)
    play = Play(phases.Queuing(phases.Joining(), is_standby), node, record=record, living=living).run()
    waits_s = 0.0
    if who.startswith("outsider") and phase != RUNNING:
        absence_s = LIMITS.return_s if phase == REGROUPING else LIMITS.settle_s
        waits_s = (LIMITS.rejoin_s(MEMBERS, 0) if do_members_live else absence_s) + slack_s
    elif who == "outsider" and is_standby:
        waits_s = LIMITS.settle_s + slack_s
    assert play.has_waited(waits_s)
    assert ask(play, Topic.GIVING_WAY) is False


@pytest.mark.parametrize("change", ["a vacancy", "the next round", "the end", "an outage"])
@pytest.mark.parametrize("is_standby", [False, True])
def test_a_node_that_stays_out_follows_the_record(change, is_standby):
    play = Play(phases.Queuing(phases.Joining(), is_standby), make_node(), record=FULL, living=MEMBER_IDS | {"id-x"})
    changed_s = play.run(until_s=1).elapsed_s
    records = {"a vacancy": FULL._replace(admitted=None), "the next round": RECORD._replace(round_id="next")}
    play.script.record = records.get(change, RECORD._replace(phase=FAILED))
    play.script.is_reachable = change != "an outage"
    play.run()
    assert play.trouble is (Trouble.CLOSED if change == "the end" else None)
    is_patient = change == "an outage" or (change == "the next round" and is_standby)
    assert (play.elapsed_s > changed_s) == is_patient
    assert play.elapsed_s < changed_s + 2 * LIMITS.settle_s


@pytest.mark.parametrize("slack_s", [0.0, 5.0])
@pytest.mark.parametrize("is_empty", [False, True])
@pytest.mark.parametrize("has_outlived_store", [False, True])
@pytest.mark.parametrize("is_standby", [False, True])
def test_a_standby_lets_the_members_be_first_on_a_new_store(slack_s, is_empty, has_outlived_store, is_standby):
    node = make_node(link={"has_outlived_store": has_outlived_store, "slack_s": slack_s})
    play = Play(phases.Queuing(phases.Joining(), is_standby), node, record=Record() if is_empty else RECORD).run()
    assert play.has_waited(LIMITS.return_s + slack_s if is_empty and has_outlived_store and is_standby else 0)


@pytest.mark.parametrize("name", ["a", "x"])
@pytest.mark.parametrize("first", [RECORD, Record()])
@pytest.mark.parametrize("later", [RECORD, FULL, RECORD._replace(phase=SUCCEEDED)])
def test_a_joining_node_gives_way_if_the_places_are_reserved_meanwhile(name, first, later):
    """Node a is a member without knowing it. A node that has found no job asks the store no more."""
    play = Play(phases.Queuing(phases.Joining(), is_standby=False), make_node(name), record=first).run()
    assert ask(play, Topic.GIVING_WAY) is False
    play.script.record = later
    answer = ask(play, Topic.GIVING_WAY)
    if first == RECORD and later.phase in ENDED:
        assert isinstance(answer, Problem)
        assert (answer.kind, answer.outcome) == (Trouble.JOB_ENDED, later.phase)
    else:
        assert answer is (first == RECORD and later == FULL and name == "x")


@pytest.mark.parametrize("is_full", [False, True])
def test_a_standby_queues_again_when_its_turn_comes(is_full):
    play = Play(phases.Joining(), make_node(), record=FULL if is_full else FULL._replace(admitted=None))
    assert ask(play, Topic.TURN) is None
    assert play.has_waited(LIMITS.rejoin_s(MEMBERS, 0) if is_full else 0)


@pytest.mark.parametrize("end", ["lifetime", "proof", "itself", "no roster", "answer", "another node", "outage"])
@pytest.mark.parametrize("is_predecessor", [False, True])
def test_a_takeover_needs_proof_or_the_whole_lifetime(end, is_predecessor):
    """A member that answers shows that its job is not the predecessor of this node's."""
    doubted = RECORD._replace(doubt="token")
    node = make_node("a" if end == "itself" else "x")
    node = node._replace(predecessor=RECORD if is_predecessor else Record(), has_inspected_machine=True)
    play = Play(phases.Joining(), node, record=doubted, roster=Roster() if end == "no roster" else ROSTER)
    script, first_s = play.script, play.run(phases.Queuing, until_s=1).elapsed_s
    if isinstance(play.phase, phases.Doubting):
        script.stopped = (1,) if end in ("proof", "another node") else ()
        script.record = RECORD if end in ("answer", "another node") else doubted
        script.is_reachable = end != "outage"
        play.run(phases.Queuing)
    waits_s = {
        "lifetime": CLOCK_RATE_MARGIN * LIMITS.lifetime_s,
        "outage": 1 + LIMITS.join_s,
        "itself": 0,
        "no roster": 0,
    }
    assert play.has_waited(waits_s.get(end, first_s))
    marked = {"lifetime": [member.ticket for member in MEMBERS], "itself": ["ticket-a"]}
    assert [mark.ticket for mark in play.all(do.MarkStopped)] == marked.get(end, [])
    assert len(play.all(do.Leave)) == (first_s > 0)
    assert (play.node.predecessor == RECORD) == (is_predecessor and end != "answer")
    if end == "outage":
        assert (play.trouble, script.record) == (Trouble.UNREACHABLE, doubted)
    else:
        assert (play.phase, script.record) == (phases.Queuing(phases.Joining(), is_standby=True), RECORD)


@pytest.mark.parametrize("waited_s", [1.0, LIMITS.lifetime_s, 2 * LIMITS.lifetime_s])
@pytest.mark.parametrize("is_empty", [False, True])
@pytest.mark.parametrize("has_witnessed", [False, True])
def test_a_standby_remembers_a_round_that_the_store_has_lost_for_its_lifetime(waited_s, is_empty, has_witnessed):
    witness = Witness("round", MEMBERS, START_TIME - 500) if has_witnessed else Witness()
    play = Play(phases.Joining(), make_node(link={"witness": witness}), record=Record() if is_empty else RECORD).run()
    play.wait(waited_s)
    play.run(event=events.Entered())
    is_forgotten = is_empty and waited_s > CLOCK_RATE_MARGIN * LIMITS.lifetime_s
    assert play.node.witnessed_round == ("round" if has_witnessed and not is_forgotten else "")


@pytest.mark.parametrize("phase", [RUNNING, FAILED])
@pytest.mark.parametrize("is_doubted", [False, True])
def test_a_timeout_counts_unless_a_takeover_has_kept_the_others_away(phase, is_doubted):
    play = Play(phases.Joining(), make_node()).run()
    play.script.record = RECORD._replace(phase=phase, doubt="token" if is_doubted else "")
    play.run(phases.Doubting, event=events.Failed(TIMEOUT, do.Join()))
    assert play.trouble is (None if is_doubted and phase == RUNNING else Trouble.TIMED_OUT)


@pytest.mark.parametrize("third", ["is here", "still stops", "has a new lease", "has no lease", "was lost"])
@pytest.mark.parametrize("owner", ["member", "member after an outage", "stranger"])
@pytest.mark.parametrize("slack_s", [0.0, 2.0])
def test_a_last_call_waits_for_every_member_that_lives(third, owner, slack_s):
    """Only a node that has had no outage takes a member without a lease for lost."""
    link = {"node_id": lease(0, 1), "slack_s": slack_s, "had_outage": owner == "member after an outage"}
    node = make_node(link=link) if owner == "stranger" else make_member(link=link)
    joined = frozenset(lease(rank, 1) for rank in range(3 if third == "is here" else 2))
    leases = {"still stops": {lease(2, 0)}, "has a new lease": {lease(2, 1)}}
    record = RECORD._replace(
        phase=INTERRUPTED, missing=(2,) * (third == "was lost"), expected=3 - (third == "was lost")
    )
    record = record._replace(admitted=(lease(0, 1),))
    play = Play(phases.Joining(), node, record=record, roster=LEASED, living=joined | leases.get(third, set()))
    answer = await_end_of_last_call(play, joined)
    if third in ("is here", "was lost"):
        assert (answer, play.elapsed_s) == (LastCall.END, 0)
    else:
        is_stopping = third != "has no lease"
        assert play.has_waited((LIMITS.rejoin_s(MEMBERS, 0) if is_stopping else LIMITS.settle_s) + slack_s)
        is_lost = not is_stopping and owner != "member after an outage"
        assert answer is (LastCall.END if is_lost else LastCall.AS_CONFIGURED)


def test_a_last_call_is_not_cut_short_for_the_record_of_a_job_that_has_died_out():
    joined = frozenset({"id-x", "id-y"})
    play = Play(phases.Joining(), make_node(), record=FULL._replace(admitted=None), living=joined)
    assert await_end_of_last_call(play, joined) is LastCall.AS_CONFIGURED


@pytest.mark.parametrize("absent", ["member", "newcomer", "nobody"])
@pytest.mark.parametrize("slack_s", [0.0, 1.0])
@pytest.mark.parametrize("lists_every_node", [False, True])
def test_a_regrouping_waits_for_members_and_gives_up_on_newcomers_in_time(absent, slack_s, lists_every_node):
    """The workers' lifetime ends in 10 s, and the node gives up on a newcomer before then.

    It waits longer for a member, without which the workers would stop anyway.
    """
    node = make_member(link={"slack_s": slack_s, "lists_every_node": lists_every_node})
    node = node._replace(renewed_at=START_TIME + 10 - LIMITS.outage_s)
    joined = frozenset(lease(rank, 1) for rank in range(2 if absent == "member" else 3))
    record = RECORD._replace(phase=REGROUPING, expected=4 if absent == "newcomer" else 3)
    living = joined | {"id-x"} if absent == "newcomer" else joined
    play = start_regrouping(node, record=record, roster=LEASED, living=living)
    assert play.one(do.Rejoin).seconds == 10
    answer = await_end_of_last_call(play, joined)
    waits_s = {"member": LIMITS.return_s + slack_s, "newcomer": 10 - LIMITS.settle_s - slack_s, "nobody": 0}
    assert play.has_waited(waits_s[absent])
    assert answer is (LastCall.AS_CONFIGURED if absent == "member" and not lists_every_node else LastCall.END)


@pytest.mark.parametrize(("topic", "answer"), [(Topic.LAST_CALL, LastCall.EXTEND), (Topic.GIVING_WAY, False)])
def test_an_outage_neither_ends_the_last_call_nor_costs_a_place(topic, answer):
    play = Play(phases.Joining(), make_node().with_place(may_have_to_give_way=True), record=FULL, is_reachable=False)
    assert ask(play, topic, MEMBER_IDS) is answer


@pytest.mark.parametrize("phase", ["", RUNNING, INTERRUPTED])
def test_no_node_reads_the_roster_for_a_restart_where_all_of_them_own_the_last_call(phase):
    record = RECORD._replace(phase=phase, expected=3) if phase else Record()
    play = Play(phases.Joining(), make_member(link={"lists_every_node": True}), record=record)
    play.script.living -= {"id-c"}
    assert ask(play, Topic.LAST_CALL, play.script.living) is LastCall.END
    assert not play.did(do.ReadRound)


@pytest.mark.parametrize(("third", "answer"), [("id-c", LastCall.END), ("id-x", LastCall.AS_CONFIGURED)])
def test_a_last_call_on_a_new_store_waits_for_the_members_that_did_not_host_the_old_one(third, answer):
    node = make_member(1, link={"lists_every_node": True, "former_members": MEMBER_IDS})._replace(store_host="id-a")
    play = Play(phases.Joining(), node, record=Record())
    assert ask(play, Topic.LAST_CALL, frozenset({"id-new host", "id-b", third})) is answer


@pytest.mark.parametrize("job_id", ["job", "other"])
@pytest.mark.parametrize("is_predecessor", [False, True])
def test_a_node_joins_no_round_once_its_own_job_has_ended(job_id, is_predecessor):
    """The node closes the run, because the members may have failed to do so."""
    record = RECORD._replace(phase=SUCCEEDED)
    node = make_node()._replace(job_id=job_id, predecessor=record if is_predecessor else Record())
    play = Play(phases.Queuing(phases.Joining(), is_standby=False), node, record=record).run()
    assert play.did(do.Join) != play.script.is_closed == (job_id == "job" and not is_predecessor)


@pytest.mark.parametrize("admitted", [("id-x",), None])
def test_a_member_that_has_counted_as_lost_leaves_its_place_to_the_standby_that_was_admitted(admitted):
    record = FULL._replace(missing=(0,), admitted=admitted)
    queuing = phases.Queuing(phases.Joining(), is_standby=False)
    play = Play(queuing, make_member(0), record=record, living=MEMBER_IDS | {"id-x"}).run()
    assert play.has_waited(LIMITS.rejoin_s(MEMBERS, 0) if admitted else 0)
    assert play.did(do.Leave) == bool(admitted)


def test_a_node_that_has_given_way_waits_for_its_turn_and_joins_again():
    play = Play(phases.Joining(), make_node(), record=FULL).run()
    play.run(event=events.Failed(Problem(Trouble.NO_PLACE), do.Join()))
    assert play.has_waited(LIMITS.rejoin_s(MEMBERS, 0))
    assert len(play.all(do.Join)) == 2


@pytest.mark.parametrize(
    ("second", "third", "living", "gives_up"),
    [
        ("dead", "dead", 1, True),
        ("left", "refusing", 1, True),
        ("stopped", "refusing", 1, True),
        ("refusing", "refusing", 1, False),
        ("dead", "silent", 1, False),
        ("back", "dead", 1, False),
        ("dead", "dead", 2, False),
    ],
)
def test_a_job_without_a_restart_gives_up_early_only_if_too_few_nodes_can_return(second, third, living, gives_up):
    def members(*fates):
        return [member for member, fate in zip(MEMBERS[1:], (second, third), strict=True) if fate in fates]

    def tickets(*fates):
        return frozenset(member.ticket for member in members(*fates))

    known = RECORD._replace(phase=INTERRUPTED, cause=MEMBERSHIP_CHANGE, expected=2, restarts=1)
    play = Play(phases.Joining(), make_member()._replace(known=known))
    ids = frozenset(("id-b" if second == "back" else "id-x", "id-y")[:living])
    fates = Fates(tickets("left"), tickets("dead", "back"))
    found = events.RoundRead(known, play.script.roster, ids, marked=tickets("stopped"), fates=fates)
    play.script.answers[do.JoinBriefly] = events.JoinAbandoned(found)
    play.script.free_ports = frozenset(member.liveness_port for member in members("dead", "back", "refusing"))
    assert play.run().one(do.JoinBriefly).seconds < LIMITS.join_s
    assert play.trouble is (Trouble.TIMED_OUT if gives_up else None)


def test_a_job_with_a_restart_left_waits_for_its_whole_join_timeout():
    known = RECORD._replace(phase=INTERRUPTED, cause=MEMBERSHIP_CHANGE, expected=2)
    assert not Play(phases.Joining(), make_member()._replace(known=known)).run().did(do.JoinBriefly)


@pytest.mark.parametrize("is_member_missing", [False, True])
def test_a_left_over_node_holds_a_regrouping_open_for_a_member_but_not_forever(is_member_missing):
    joined = frozenset(lease(rank, 1) for rank in (9, *range(3 - is_member_missing)))
    record = RECORD._replace(phase=REGROUPING, expected=4)
    play = Play(phases.Joining(), make_node(rules=Rules(2, 6, 2)), record=record, roster=LEASED, living=joined)
    await_end_of_last_call(play, joined)
    assert play.has_waited(LIMITS.return_s if is_member_missing else 0)


@pytest.mark.parametrize(
    ("joined", "expected", "unit", "waits"),
    [(2, 3, 1, True), (3, 3, 1, False), (2, 3, 2, False), (3, 4, 2, True)],
)
@pytest.mark.parametrize("join_s", [LIMITS.join_s, LIMITS.last_call_s + 4])
def test_a_round_waits_for_counted_nodes_that_complete_a_unit(joined, expected, unit, waits, join_s):
    """The counted nodes get one heartbeat timeout, unless this node would time out by then."""
    node = with_limits(make_member(rules=Rules(2, 6, unit), link={"lists_every_node": True}), join_s=join_s)
    names = [f"id-{name}" for name in "abcd"]
    record = RECORD._replace(phase=INTERRUPTED, expected=expected)
    play = Play(phases.Joining(), node, record=record, living=frozenset(names))
    await_end_of_last_call(play, frozenset(names[:joined]))
    assert play.has_waited((LIMITS.heartbeat_s if join_s == LIMITS.join_s else 2) if waits else 0)
