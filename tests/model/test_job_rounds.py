"""Tests when a round ends, which nodes are in the next one, and what the log says about that round."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

import pytest
from scripted_node import LIMITS, MEMBER_IDS, MEMBERS, RECORD, ROSTER

from rallypoint.model.agent.job import FAILED, SUCCEEDED, fencing, losses, node, planning, ranks
from rallypoint.model.agent.job.assignments import (
    Application,
    Assignment,
    LastRound,
    assign,
    complete_plan,
    find_absent,
    find_lost_ports,
    with_distinct_labels,
)
from rallypoint.model.agent.job.fates import Fates
from rallypoint.model.agent.job.identity import Launch
from rallypoint.model.agent.job.node import Node, Observation
from rallypoint.model.agent.job.planning import BENCH, EXIT, REFUSE, RESUME, RETRY, START
from rallypoint.model.agent.job.ranks import Offer
from rallypoint.model.agent.job.record import (
    FINISHED,
    FINISHING,
    INTERRUPTED,
    LEFT,
    MEMBERSHIP_CHANGE,
    PRESENT,
    REGROUPING,
    REPEATED_LOSS,
    RUNNING,
    SUSPECTED,
    WITHDRAWN,
    WORKER_FAILURE,
    Member,
    Record,
    roll_call,
)
from rallypoint.model.agent.job.roster import MAX_HISTORY_ROUNDS, Loss, Roster, RoundSummary
from rallypoint.model.agent.job.rules import Rules

NOW = 5000.0
OVER = RECORD._replace(phase=INTERRUPTED, cause=MEMBERSHIP_CHANGE)
TRAIN = Launch("default", ("train", "a"))


def returning(rank: int, **fields: Any) -> Offer:
    return Offer(MEMBERS[rank], known=RECORD, last_rank=rank, launch=TRAIN)._replace(**fields)


def newcomer(name: str = "x", host: str = "", **fields: Any) -> Offer:
    member = Member(name, f"ticket-{name}", f"id-{name}", 1, host or f"host-{name}", lifetime=1.0, liveness_port=1)
    return Offer(member, launch=TRAIN)._replace(**fields)


def coordinate(
    rules: Rules, last: LastRound, offers: Sequence[Offer], down_s: float = 0.0
) -> tuple[dict[str, Assignment], Roster]:
    """Return the assignment of each node, and the roster."""
    applications = with_distinct_labels(
        [Application(it, pid, it.member.host, it.member.liveness_port, down_s, 2.0) for pid, it in enumerate(offers)]
    )
    offers = [application.offer for application in applications]
    plan = planning.plan_round(rules, last.record, last.call, offers, "next", last.roster, last.stopped)
    plan, roster = complete_plan(rules, last, plan, applications, LIMITS.heartbeat_s, NOW)
    assignments = assign(rules, last, plan, roster, applications, NOW)
    assert [it.ticket for it in assignments] == [offer.member.ticket for offer in offers]
    return {offer.member.node: it for offer, it in zip(offers, assignments, strict=True)}, roster


def after(record: Record = OVER, roster: Roster = ROSTER, **fields: Any) -> LastRound:
    return LastRound(record, roster, frozenset(), None, (0,), Fates())._replace(**fields)


def actions_of(assignments: dict[str, Assignment]) -> dict[str, str]:
    return {name: assignment.action for name, assignment in assignments.items()}


@pytest.mark.parametrize("third", [PRESENT, WITHDRAWN, None])
@pytest.mark.parametrize("low", [2, 3])
@pytest.mark.parametrize("restarts", [0, 1])
@pytest.mark.parametrize("standbys", [0, 1])
def test_a_lost_node_fails_only_a_job_that_can_neither_go_on_nor_wait(third, low, restarts, standbys):
    reports = {"ticket-a": PRESENT, "ticket-b": LEFT, **({"ticket-c": third} if third else {})}
    call = roll_call(MEMBERS, MEMBER_IDS | set(["id-x"][:standbys]), reports)
    seen = Observation(RECORD._replace(phase=SUSPECTED, suspect="a", restarts=restarts), grace_over=True, call=call)
    record = node.decide(Rules(low, 3), Node("a", "round", 0, workers=FAILED, report=PRESENT), seen).record
    fails = restarts == 1 and 2 + standbys < low and third != WITHDRAWN
    assert (record.phase, record.cause, record.restarts) == (
        FAILED if fails else INTERRUPTED,
        MEMBERSHIP_CHANGE,
        restarts,
    )
    assert record.missing == ((1, 2) if fails and third is None else (1,))


@pytest.mark.parametrize("phase", [RUNNING, FINISHING])
@pytest.mark.parametrize("third", [None, WITHDRAWN, LEFT])
@pytest.mark.parametrize("unit", [1, 3])
@pytest.mark.parametrize("newcomers", [1, 3])
@pytest.mark.parametrize("saving", [False, True])
@pytest.mark.parametrize("save_overdue", [False, True])
def test_newcomers_end_a_round_only_if_it_can_grow_and_nobody_saves(
    phase, third, unit, newcomers, saving, save_overdue
):
    """A node that is left over makes the members regroup. A save does not delay a round that has lost a member."""
    living = MEMBER_IDS | set("xyz"[:newcomers])
    call = roll_call(MEMBERS, living, {"ticket-c": third} if third else {})
    seen = Observation(
        RECORD._replace(phase=phase), newcomers=True, call=call, saving=saving, save_overdue=save_overdue
    )
    action = node.decide(Rules(3, 6, unit), Node("a", "round", 0), seen)
    if phase == FINISHING or (third is None and saving and not save_overdue):
        assert action.kind == node.WAIT
    elif third is None and newcomers < unit:
        assert (action.record.phase, action.record.expected, action.record.admitted) == (REGROUPING, 4, None)
    else:
        assert (action.record.phase, action.record.expected) == (INTERRUPTED, 3 + newcomers - (third == LEFT))


@pytest.mark.parametrize("unit", [1, 3])
@pytest.mark.parametrize("high", [3, 6])
@pytest.mark.parametrize("waiting", [0, 2, 3, 4])
def test_a_regrouping_admits_other_nodes_only_with_a_node_unit(unit, high, waiting):
    others = tuple("wxyz"[:waiting])
    record = Rules(3, high, unit).regrouping(RECORD, roll_call(MEMBERS, MEMBER_IDS | set(others), {}))
    entering = [name for name in others if not planning.is_place_reserved(record, name)]
    assert len(entering) == (0 if unit == 1 else min(waiting, high - 3))
    assert record.expected == (3 if unit == 1 else 3 + waiting)
    assert planning.is_place_reserved(record, "later") == (unit == 1 or 3 + waiting >= high)


@pytest.mark.parametrize("phase", [RUNNING, FINISHING, SUSPECTED, REGROUPING, INTERRUPTED])
@pytest.mark.parametrize("workers", [RUNNING, SUCCEEDED, FAILED])
@pytest.mark.parametrize("serves", [False, True])
def test_a_leaving_member_never_restarts_regroups_or_reports_a_failure(phase, workers, serves):
    """The member goes on deciding until it departs. It stays only if it has finished and the others need its store."""
    me, record = Node("a", "round", 0, serves, workers, leaving=True), RECORD._replace(phase=phase)
    for _ in range(5):
        call = roll_call(MEMBERS, MEMBER_IDS, {"ticket-a": me.report} if me.report else {})
        action = node.decide(Rules(2, 3), me, Observation(record, call=call))
        record = action.record if action.kind == node.WRITE else record
        me = me._replace(report=action.report or me.report)
    is_over = phase in (REGROUPING, INTERRUPTED)
    assert action.kind == (node.WAIT if serves and workers == SUCCEEDED and not is_over else node.DEPART)
    assert me.report == ("" if is_over else FINISHED if workers == SUCCEEDED else LEFT)
    kept = phase if phase == SUSPECTED else FINISHING if workers == SUCCEEDED else INTERRUPTED
    assert record.phase == (INTERRUPTED if is_over else kept)


@pytest.mark.parametrize("probed", [None, 0, 1])
@pytest.mark.parametrize("doubt", ["", "token"])
def test_a_member_clears_the_doubt_token_and_only_its_own_probe(probed, doubt):
    record = RECORD._replace(probed=probed, doubt=doubt)
    while (action := node.decide(Rules(2, 3), Node("a", "round", 0), Observation(record))).kind == node.WRITE:
        assert action.record != record
        record = action.record
    assert (action.kind, record) == (node.WAIT, RECORD._replace(probed=probed or None))


@pytest.mark.parametrize("report", [None, PRESENT, FINISHED, LEFT, WITHDRAWN])
@pytest.mark.parametrize("offer", ["none", "stopped", "running", "of another round"])
@pytest.mark.parametrize("is_confirmed", [False, True])
def test_a_round_follows_another_only_on_proof_of_a_stop(report, offer, is_confirmed):
    """Without proof that workers have stopped, the plan is to retry. An existing ``doubt`` token is kept."""
    offers = {
        "stopped": [returning(1)],
        "running": [returning(1, workers_running=True)],
        "of another round": [returning(1, known=RECORD._replace(round_id="older"))],
    }
    reports, confirmed = {"ticket-b": report} if report else {}, ["ticket-b"] if is_confirmed else []
    stopped = fencing.find_stopped_members(OVER, MEMBERS, reports, confirmed, offers.get(offer, []))
    assert stopped == ((1,) if is_confirmed or offer == "stopped" or report not in (None, PRESENT) else ())
    for doubt in "", "token":
        plan = planning.plan_round(Rules(1, 3), OVER._replace(doubt=doubt), None, [newcomer()], "next", ROSTER, stopped)
        assert (plan.action, plan.record.doubt) == ((START, "") if stopped else (RETRY, doubt or "next"))


@pytest.mark.parametrize("witnessed", ["", "round"])
@pytest.mark.parametrize("has_member", [False, True])
@pytest.mark.parametrize("is_lost", [False, True])
def test_after_a_lost_store_the_members_carry_the_job_on(witnessed, has_member, is_lost):
    """Standbys alone start nothing while the round that they have seen may still run."""
    known = RECORD._replace(restarts=1)
    offers = [newcomer(witnessed_round=witnessed), returning(1, known=known) if has_member else newcomer("y")]
    plan = planning.plan_round(Rules(1, 3), Record() if is_lost else OVER._replace(restarts=1), None, offers, "next")
    assert plan.action == (RETRY if witnessed and is_lost and not has_member else START)
    if plan.action == START:
        assert plan.record[:5] == (
            ("job", "next", 3, RUNNING, 1) if has_member or not is_lost else ("next", "next", 1, RUNNING, 0)
        )


@pytest.mark.parametrize("phase", [INTERRUPTED, SUCCEEDED])
@pytest.mark.parametrize("second", ["a member", "a follower", "a latecomer"])
@pytest.mark.parametrize("does_first_follow", [False, True])
def test_a_new_job_begins_only_where_the_last_one_is_gone(phase, second, does_first_follow):
    """An interrupted job is gone if one node has found it dead and no member returns.

    After a success, a new job begins only if all nodes have arrived since.
    """
    other = returning(1) if second == "a member" else newcomer("y", predecessor="job" * (second == "a follower"))
    offers = [newcomer(predecessor="job" * does_first_follow), other]
    last = after(OVER._replace(phase=phase), stopped=() if phase == SUCCEEDED else (0,))
    assignments, roster = coordinate(Rules(1, 3), last, offers)
    followers = does_first_follow + (second == "a follower")
    is_new = followers == 2 if phase == SUCCEEDED else followers > 0 and second != "a member"
    given = assignments["x"]
    assert given.action == (EXIT if phase == SUCCEEDED and not is_new else START)
    if given.action == START:
        assert (given.record.job_id, given.attempt, len(roster.history)) == (
            ("next", 0, 1) if is_new else ("job", 2, 2)
        )


@pytest.mark.parametrize("third", ["is back", "has stopped", "is of another round", "is absent"])
@pytest.mark.parametrize("newcomers", [0, 1, 3])
@pytest.mark.parametrize("unit", [1, 3])
@pytest.mark.parametrize("has_roster", [False, True])
def test_a_round_resumes_only_with_all_members_and_if_it_cannot_grow(third, newcomers, unit, has_roster):
    known = RECORD._replace(round_id="older") if third == "is of another round" else RECORD
    offers = [returning(2, workers_running=third != "has stopped", known=known)] if third != "is absent" else []
    offers += [
        returning(1, workers_running=True),
        returning(0, workers_running=True),
        *map(newcomer, "xyz"[:newcomers]),
    ]
    record = RECORD._replace(phase=REGROUPING, expected=3, admitted=())
    call = roll_call(MEMBERS, MEMBER_IDS, {}) if has_roster else None
    assignments, roster = coordinate(Rules(3, 6, unit), after(record, call=call), offers)
    if has_roster and third == "is back" and newcomers < unit:
        assert actions_of(assignments) == {**dict.fromkeys("abc", RESUME), **dict.fromkeys("xyz"[:newcomers], BENCH)}
        assert (roster, assignments["a"].record) == (ROSTER, RECORD)
    else:
        assert {(it.action, it.record.phase) for it in assignments.values()} == {(RETRY, INTERRUPTED)}


@pytest.mark.parametrize("fault", ["rank", "unit", "program", "argument"])
@pytest.mark.parametrize("stage", ["first", "later", "broken", "lost store"])
@pytest.mark.parametrize("is_relaunch", [False, True])
def test_only_the_newcomer_that_does_not_fit_is_refused(fault, stage, is_relaunch):
    """A job that has not started fails as a whole. Only a relaunch needs the arguments of the members."""
    launches = {"program": TRAIN._replace(command=("other", "a")), "argument": TRAIN._replace(command=("train", "b"))}
    misfit = newcomer("x", "host-c" if is_relaunch else "host-x", hosts_store=is_relaunch)._replace(
        node_rank=0 if fault == "rank" else None, node_unit=1 + (fault == "unit"), launch=launches.get(fault, TRAIN)
    )
    members = (
        [newcomer("a"), newcomer("b")]
        if stage == "first"
        else [returning(it, known_launches=(TRAIN,)) for it in (0, 1)]
    )
    record = OVER._replace(round_id="broken", round=3) if stage == "broken" else OVER
    last = after(Record(), Roster()) if stage in ("first", "lost store") else after(record, Roster(MEMBERS, (TRAIN,)))
    assignments, _ = coordinate(Rules(1, 4), last, [members[0]._replace(node_rank=0), misfit, members[1]])
    if fault in launches and (stage == "first" or (fault == "argument" and not is_relaunch)):
        assert {(it.action, it.refusal) for it in assignments.values()} == {(START, "")}
        return
    assert actions_of(assignments) == {**dict.fromkeys("ab", REFUSE if stage == "first" else RETRY), "x": REFUSE}
    assert {"rank": "--node-rank=0", "unit": "node_unit=2"}.get(fault, "") in assignments["x"].refusal
    assert assignments["x"].runs_other_command == (fault in launches)


@pytest.mark.parametrize("order", tuple(itertools.permutations(range(3))))
@pytest.mark.parametrize("stage", ["recorded", "broken", "lost store", "renumbered"])
@pytest.mark.parametrize("have_all_stopped", [False, True])
def test_nodes_keep_their_ranks_and_each_watches_the_next(order, stage, have_all_stopped):
    """A replacement takes the vacant rank, even if it had another one in a round that is not the last."""
    older = RECORD._replace(round_id="older", round=5 if stage == "renumbered" else 1)
    offers = [returning(0, last_rank=2), newcomer(known=older, last_rank=0), returning(2, last_rank=0)]
    records = {"broken": OVER._replace(round_id="broken", round=3), "lost store": Record()}
    roster = Roster() if stage == "lost store" else ROSTER
    last = after(records.get(stage, OVER), roster, stopped=(0, 1, 2) if have_all_stopped else (0,))
    assignments, roster = coordinate(Rules(1, 3), last, [offers[index] for index in order])
    assert [member.node for member in roster.members] == ["c", "x", "a"]
    for rank, member in enumerate(roster.members):
        given, watched = assignments[member.node], roster.members[(rank + 1) % 3]
        assert given.neighbour == ((rank + 1) % 3, watched, watched.host, watched.liveness_port)
        assert (given.lifetime, given.summary) == (LIMITS.lifetime_s, roster.history[-1])
        assert given.stopped_round == (last.record.round_id if have_all_stopped else "")


@pytest.mark.parametrize("size", [1, 2])
def test_nodes_of_one_host_are_told_apart_and_a_single_node_watches_nobody(size):
    offers = [newcomer(name, "gpu") for name in "xy"[:size]]
    assignments, roster = coordinate(Rules(1, 2), after(Record(), Roster()), offers)
    assert [member.label for member in roster.members] == (["gpu"] if size == 1 else ["gpu[0]", "gpu[1]"])
    given = assignments["x"]
    assert given.neighbour is not None
    assert (given.neighbour.port, given.attempt) == (size - 1, 0)


@pytest.mark.parametrize(
    "third", ["gave its place", "became a standby", "left", "connection reset", "not back in time", "no heartbeat"]
)
@pytest.mark.parametrize("cause", [MEMBERSHIP_CHANGE, WORKER_FAILURE])
@pytest.mark.parametrize("down_s", [1.0, 20.0])
@pytest.mark.parametrize("has_survivors", [False, True])
def test_the_line_of_a_round_names_the_nodes_and_counts_the_down_time(third, cause, down_s, has_survivors):
    """For a silent machine, the time before anybody noticed it is added, unless a failure has shown it."""
    is_replaced = third == "gave its place"
    record = OVER._replace(cause=cause, suspect="c" if is_replaced else "b", replace_suspect=is_replaced, restarts=1)
    mine = frozenset({"ticket-c"})
    fates = {"left": Fates(left=mine), "connection reset": Fates(dead=mine)}.get(third, Fates())
    before = Roster(MEMBERS, history=(RoundSummary(),) * MAX_HISTORY_ROUNDS, total_down_s=100.0)
    last = after(record, before, fates=fates, living=MEMBER_IDS if third == "not back in time" else frozenset())
    known = RECORD if has_survivors else RECORD._replace(round=1)
    count = 3 if third in ("gave its place", "became a standby") else 2
    _, roster = coordinate(Rules(2, 2), last, [returning(rank, known=known) for rank in range(count)], down_s)
    summary, unnoticed_s = roster.history[-1], LIMITS.heartbeat_s if cause == MEMBERSHIP_CHANGE else 0
    expected_s = (max(down_s, unnoticed_s + 2) if third == "no heartbeat" else down_s) if has_survivors else 0
    assert (summary.down_s, roster.total_down_s, len(roster.history)) == (
        expected_s,
        100 + expected_s,
        MAX_HISTORY_ROUNDS,
    )
    assert roster.latecomers == (("id-c",) if third == "not back in time" else ())
    assert "host-c" in str(summary)
    assert cause != WORKER_FAILURE or f"host-{record.suspect}" in str(summary)
    assert roster.losses == (() if count == 3 or third == "left" else (Loss("host-c", "c", NOW),))


@pytest.mark.parametrize("earlier", ["twice", "once", "together", "long ago", "elsewhere", "cut off"])
@pytest.mark.parametrize("restarts", [0, 1])
@pytest.mark.parametrize("low", [2, 3])
@pytest.mark.parametrize("is_known", [False, True])
def test_a_host_that_keeps_losing_agents_uses_up_restarts(earlier, restarts, low, is_known):
    """With no restart left, the job goes on without that host, or fails if it cannot."""
    second = Loss("host-c", "second", NOW - 20)
    seconds = {
        "together": second._replace(time=NOW - 10),
        "long ago": second._replace(time=NOW - LIMITS.loss_window_s - 1),
        "elsewhere": second._replace(host="host-y"),
        "cut off": second._replace(node="b"),
    }
    past = (Loss("host-c", "first", NOW - 10), *([] if earlier == "once" else [seconds.get(earlier, second)]))
    last = after(OVER._replace(restarts=restarts), ROSTER._replace(losses=past))
    offers = [returning(0), returning(1), newcomer("x", "host-c", known=RECORD if is_known else Record())]
    assignments, roster = coordinate(Rules(low, 3), last._replace(fates=Fates()), offers)
    given, is_charged = assignments["x"], earlier == "twice" and not is_known
    if not (is_charged and restarts):
        assert (given.action, given.record.restarts) == (START, restarts + is_charged)
        assert len(roster.losses) == 3 - (earlier in ("once", "long ago", "cut off"))
    elif low == 2:
        assert actions_of(assignments) == {"a": RETRY, "b": RETRY, "x": REFUSE}
    else:
        assert (given.action, given.record.phase, given.record.cause) == (EXIT, FAILED, REPEATED_LOSS)
        assert given.record.suspect == "host-c"


@pytest.mark.parametrize("label", ["host-c", "host-x"])
@pytest.mark.parametrize("restarts", [0, 1])
@pytest.mark.parametrize("age_s", [10.0, 1000.0])
def test_a_host_is_turned_away_early_only_if_it_replaces_nobody(label, restarts, age_s):
    roster = ROSTER._replace(losses=tuple(Loss(label, "", NOW - age_s - older) for older in range(3)))
    is_refused = label == "host-x" and restarts == 1 and age_s < LIMITS.loss_window_s
    assert losses.is_turned_away(RECORD._replace(restarts=restarts), roster, label, NOW) == is_refused
    assignments, _ = coordinate(
        Rules(3, 4),
        after(OVER._replace(restarts=restarts), roster),
        [*map(returning, range(3)), newcomer("x", "host-x")],
    )
    assert (assignments["x"].action == REFUSE) == is_refused


@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("is_reversed", [False, True])
def test_newcomers_are_chosen_by_requested_rank_then_the_stores_host_then_by_name(count, is_reversed):
    offers = [newcomer("z", hosts_store=True), newcomer("x"), newcomer("y", node_rank=0), newcomer("w", node_rank=1)]
    assert ranks.choose_nodes(offers[::-1] if is_reversed else offers, count, "round", "") == tuple(offers[:count])


@pytest.mark.parametrize("age_s", [4.0, 10.0])
@pytest.mark.parametrize("round_id", [RECORD.round_id, "earlier", "old"])
@pytest.mark.parametrize("rounds_ahead", [-1, 0, 1])
@pytest.mark.parametrize("has_member", [False, True])
def test_ports_of_a_lost_store_keep_the_rest_of_their_lifetime(age_s, round_id, rounds_ahead, has_member):
    old, new = fencing.GivenPort(9, "old", "a", 1, 10.0), fencing.GivenPort(2, RECORD.round_id, "a", 2, 10.0)
    known, is_lost = RECORD._replace(round=RECORD.round + rounds_ahead, round_id=round_id), round_id == "old"
    roster = Roster(history=(RoundSummary(RECORD.round - 1, round_id="earlier"),))
    survivor = Application(returning(0, known=known), 0, "a", 0, 0.0, ports=(old,), ports_age_s=99.0)
    member = Application(returning(1), 1, "b", 0, 0.0, ports=(new,) if has_member else (), ports_age_s=age_s)
    rest_s = old.lifetime - age_s if has_member else old.lifetime
    expected = (old._replace(round=RECORD.round, lifetime=rest_s),) if is_lost and rest_s else ()
    assert find_lost_ports(RECORD, roster, [survivor, survivor, member]) == expected


@pytest.mark.parametrize("planned_ago_s", [5.0, 50.0])
def test_down_time_is_counted_once_and_only_by_members(planned_ago_s):
    last = after(OVER, Roster(MEMBERS[:1], history=(RoundSummary(started=NOW - planned_ago_s),), total_down_s=100.0))
    offers = returning(0), returning(1, known=RECORD._replace(round_id="of a lost store"))
    applications = [Application(offer, 0, "", 0, down_s) for offer, down_s in zip(offers, (20.0, 99.0), strict=True)]
    plan = planning.plan_round(Rules(2, 2), last.record, last.call, offers, "next", last.roster, last.stopped)
    _, roster = complete_plan(Rules(2, 2), last, plan, applications, LIMITS.heartbeat_s, NOW)
    assert (roster.history[-1].down_s, roster.total_down_s) == (20, 100 + min(20, planned_ago_s))


@pytest.mark.parametrize("phase", [FINISHING, INTERRUPTED])
@pytest.mark.parametrize("finished", [2, 3])
def test_a_coordinator_records_a_success_that_the_members_have_not(phase, finished):
    call = roll_call(MEMBERS, (), {member.ticket: FINISHED for member in MEMBERS[:finished]})
    plan = planning.plan_round(Rules(1, 3), RECORD._replace(phase=phase), call, [newcomer()], "next", ROSTER, (0,))
    has_succeeded = phase == FINISHING and finished == 3
    assert (plan.action, plan.record.phase) == ((EXIT, SUCCEEDED) if has_succeeded else (START, RUNNING))
    assert not planning.is_attended(OVER, roll_call(MEMBERS, MEMBER_IDS, {}))


@pytest.mark.parametrize("unit", [1, 2, 4])
@pytest.mark.parametrize("newcomers", [1, 2, 3, 4])
def test_healthy_workers_restart_only_for_a_whole_unit(unit, newcomers):
    members, rules = (*MEMBERS, newcomer("d").member), Rules(4, 8, unit)
    call = roll_call(members, {*MEMBER_IDS, "id-d", *"wxyz"[:newcomers]}, {})
    assert rules.would_grow(call) == (newcomers >= unit)
    assert rules.regrouping(RECORD, call).expected == (4 if unit == 1 else 4 + newcomers)


@pytest.mark.parametrize("back", range(3))
def test_a_member_that_is_back_with_a_new_ticket_is_not_absent(back):
    stranger = newcomer("x", MEMBERS[-1].label)
    offers = [stranger._replace(member=member._replace(ticket="new")) for member in MEMBERS[:back]]
    assert find_absent(Roster(MEMBERS), [*offers, stranger]) == list(MEMBERS[back:])


@pytest.mark.parametrize("count", range(1, 6))
def test_liveness_sockets_leave_half_of_the_ports_to_the_workers(count):
    ports = range(100, 100 + count)
    assert list(fencing.choose_liveness_ports(ports)) == sorted(ports, reverse=True)[: count // 2]
    assert list(fencing.choose_liveness_ports([0])) == [0]


@pytest.mark.parametrize(
    ("back", "fields", "agent_store", "is_free"),
    [
        ((0, 1), {}, False, True),
        ((1,), {}, True, True),
        ((1,), {}, False, False),
        ((0,), {}, True, False),
        ((0, 1), {"workers_running": True}, True, False),
        ((0, 1), {"known": RECORD._replace(round_id="other")}, True, False),
    ],
)
def test_a_port_is_free_when_all_its_users_are_back(back, fields, agent_store, is_free):
    port, offers = fencing.GivenPort(2, "round", "a", 1, 10.0, 2), [returning(rank, **fields) for rank in back]
    assert fencing.are_users_back(port, offers, agent_store=agent_store) == is_free


def test_a_restart_that_a_restored_store_has_forgotten_is_blamed_on_no_host():
    known = RECORD._replace(round=RECORD.round + 2, restarts=RECORD.restarts + 1)
    _, roster = coordinate(Rules(3, 3), after(), [returning(rank, known=known) for rank in range(3)])
    assert (roster.history[-1].restarts, roster.history[-1].changes) == (known.restarts, ())
