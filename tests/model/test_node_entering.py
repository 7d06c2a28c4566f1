"""Tests what happens between a rendezvous and the start of the workers: the exchange, the port and the address."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from scripted_node import (
    ADDRESS,
    FULL,
    LIMITS,
    MEMBER_IDS,
    MEMBERS,
    OUTAGE,
    RANKS,
    RECORD,
    ROSTER,
    START_TIME,
    Play,
    enter,
    make_assignment,
    make_meeting,
    make_member,
    make_node,
    start,
    start_regrouping,
)

from rallypoint.model.agent.job import FAILED, SUCCEEDED, planning
from rallypoint.model.agent.job.assignments import Address, Application, Assignment, LastRound
from rallypoint.model.agent.job.evidence import Evidence, Failure
from rallypoint.model.agent.job.fates import Fates
from rallypoint.model.agent.job.fencing import CLOCK_RATE_MARGIN, GivenPort
from rallypoint.model.agent.job.machine import actions as do
from rallypoint.model.agent.job.machine import events, life, phases
from rallypoint.model.agent.job.machine.events import Assigned, Failed
from rallypoint.model.agent.job.machine.values import Problem, Trouble
from rallypoint.model.agent.job.ranks import Offer
from rallypoint.model.agent.job.record import (
    ADDRESS_UNREACHABLE,
    FINISHING,
    INTERRUPTED,
    REGROUPING,
    RUNNING,
    SUSPECTED,
    WITHDRAWN,
    Record,
    roll_call,
)
from rallypoint.model.agent.job.rules import Rules

INTERRUPTION = Problem(Trouble.INTERRUPTED)


def apply_as_members(**fields: Any) -> tuple[Application, ...]:
    offers = (Offer(member, known=RECORD, last_rank=rank, **fields) for rank, member in enumerate(MEMBERS))
    return tuple(Application(offer, 1, offer.member.host, offer.member.liveness_port, 0.0) for offer in offers)


@pytest.mark.parametrize("name", ["a", "x"])
@pytest.mark.parametrize("phase", [RUNNING, INTERRUPTED, FAILED])
@pytest.mark.parametrize("store", ["answers", "lacks a member", "is away"])
@pytest.mark.parametrize("is_outside", [False, True])
def test_a_newcomer_gives_a_members_place_back_but_not_forever(name, phase, store, is_outside):
    node = make_node(name)._replace(job_id="job").with_place(may_have_to_give_way=is_outside)
    play = enter(node, record=RECORD._replace(phase=phase), is_reachable=store != "is away")
    play.script.living = MEMBER_IDS - {"id-c"} if store == "lacks a member" else MEMBER_IDS
    play.run(phases.Joining, do.PublishOffer, phases.ShutOut)
    gives_back = (name, store) == ("x", "answers") and phase != FAILED and is_outside
    assert play.did(do.Leave) == gives_back
    assert isinstance(play.phase, phases.ShutOut) == (phase == FAILED and is_outside and store != "is away")
    if gives_back:
        assert play.has_waited(LIMITS.rejoin_s(MEMBERS, 0))
        play.script.answers[do.Join] = events.Joined(make_meeting(1))
        assert len(play.run(do.PublishOffer).all(do.Leave)) == 1


@pytest.mark.parametrize(("name", "keeps_place"), [("x", True), ("y", False)])
def test_of_two_newcomers_that_have_displaced_a_member_only_one_gives_its_place_back(name, keeps_place):
    """Member c is lost, and member b still stops its workers."""
    node = make_node(name)._replace(job_id="job").with_place(may_have_to_give_way=True)
    meeting = replace(make_meeting(1), nodes=("id-a", "id-x", "id-y"))
    record, living = RECORD._replace(phase=INTERRUPTED, missing=(2,)), frozenset({"id-b", *meeting.nodes})
    play = Play(phases.Entering(phases.Joining(), meeting), node, record=record, living=living)
    assert play.run(do.OpenExchange, do.Leave).did(do.OpenExchange) == keeps_place


@pytest.mark.parametrize(
    "case", ["start", "without a member", "first", "resume", "retry", "lost node", "outsider", "member unawares"]
)
@pytest.mark.parametrize("own", [0, 1])
@pytest.mark.parametrize("is_written", [False, True])
def test_the_coordinator_records_its_plan_before_it_tells_anybody(case, own, is_written):
    resumes = case == "resume"
    applications = apply_as_members(workers_running=case in ("resume", "retry"))
    applications = (applications[own], applications[1 - own], *applications[2 : 2 if case == "without a member" else 3])
    record = {"first": Record(), "resume": RECORD._replace(phase=REGROUPING)}.get(case, FULL)
    living = MEMBER_IDS - {"id-c"} if case == "lost node" else MEMBER_IDS
    last = LastRound(record, ROSTER, living, roll_call(MEMBERS, living, {}) if resumes else None, (0, 1), Fates())
    node = {"outsider": make_node(), "member unawares": make_node("a")}.get(case, make_member(own))
    exchanging = phases.Exchanging(phases.Joining(), True, START_TIME if resumes else None)
    coordinating = phases.Coordinating(exchanging, applications, has_awaited_guards=True)
    play = Play(coordinating, node, record=record if is_written else RECORD)
    play.run(phases.Exchanging, event=events.LastRoundRead(last, "next", 0.0))
    kinds = [type(action) for _, action in play.performed]
    if case in ("lost node", "outsider"):
        assert kinds == []
    elif case == "retry":
        assert not play.did(do.ReplaceRecord, do.WriteRoster, do.DeleteRound)
        assert {it.action for it in play.one(do.PublishAssignments).assignments} == {planning.RETRY}
    elif not is_written:
        assert kinds[-2:] == [do.ReplaceRecord, do.ReadLastRound]
    else:
        assert kinds.index(do.WriteRoster) < kinds.index(do.ReplaceRecord) < kinds.index(do.PublishAssignments)
        assert {it.record for it in play.one(do.PublishAssignments).assignments} == {play.script.record}
        gone = ("ticket-c",) if case == "without a member" else ()
        assert play.all(do.DeleteRound) == ([] if case in ("first", "resume") else [do.DeleteRound("round", gone)])
        assert play.did(do.CloseWorkerStore) == (own != 0 and not resumes)


@pytest.mark.parametrize("standby_s", [0.0, 200.0])
@pytest.mark.parametrize("problem", [OUTAGE, INTERRUPTION])
def test_an_interrupted_exchange_is_repeated_until_join_timeout(standby_s, problem):
    """The time as a standby does not count. Each attempt is withdrawn, and the node pauses between them."""
    play = enter(make_node()._replace(tickets=("old ticket",)))
    play.script.answers[do.AwaitAssignment] = Failed(problem)
    play.run().wait(standby_s)
    play.node = play.node._replace(link=play.node.link._replace(standby_until=START_TIME + standby_s))
    play.script.answers[do.Join] = events.Joined(make_meeting(1))
    assert play.run(event=events.Joined(make_meeting(1)), until_s=1000).trouble is Trouble.TIMED_OUT
    assert play.has_waited(standby_s + LIMITS.join_s)
    assert play.script.reports == {"new ticket": WITHDRAWN}
    assert len(play.all(do.WriteReport)) == len(play.all(do.PublishOffer)) < 2 * LIMITS.join_s


@pytest.mark.parametrize("spent_s", [0.0, 40.0])
@pytest.mark.parametrize("has_deadline", [False, True])
def test_a_withdrawal_waits_for_the_store_until_the_same_deadline(spent_s, has_deadline):
    joining = phases.Joining(START_TIME + LIMITS.join_s - spent_s if has_deadline else None)
    play = Play(phases.Withdrawing(joining, OUTAGE), make_member(), is_reachable=False).run()
    assert (play.trouble, play.elapsed_s) == (Trouble.UNREACHABLE, LIMITS.join_s - spent_s * has_deadline)


@pytest.mark.parametrize("result", ["mixed", 2])
@pytest.mark.parametrize("unit", [1, 2])
@pytest.mark.parametrize("job", ["has units", "has none", "has ended", "is dead"])
@pytest.mark.parametrize("is_member", [False, True])
@pytest.mark.parametrize("does_misfit_exit", [False, True])
def test_a_round_that_is_no_multiple_of_node_unit_starts_no_workers(result, unit, job, is_member, does_misfit_exit):
    """Only a member posts the refusal. A newcomer waits only beside a living job with its own unit."""
    node = (make_member if is_member else make_node)(rules=Rules(2, 4, unit), link={"is_member": True})
    node = node._replace(predecessor=RECORD if job == "is dead" else Record())
    record = RECORD._replace(phase=FAILED) if job == "has ended" else RECORD
    play = enter(node, record=record, roster=ROSTER._replace(node_unit=1 if job == "has none" else 2)).run()
    play.script.answers[do.ReadMembership] = events.MembershipRead(does_misfit_exit, has_waiting_nodes=False)
    event = Assigned(make_assignment(1, result)) if isinstance(result, int) else events.FoundMixed(RANKS)
    play.run(phases.Starting, phases.Mixed, phases.Withdrawing, phases.Stopping, event=event)
    is_broken, may_wait = unit == 2 and result != 2, is_member or job == "has units"
    assert isinstance(play.phase, phases.Starting | phases.Mixed) != is_broken
    assert isinstance(play.phase, phases.Withdrawing) == (is_broken and (is_member or (may_wait and does_misfit_exit)))
    assert play.has_waited(LIMITS.grace_s if is_broken and may_wait and not does_misfit_exit else 0)
    assert play.did(do.PostRefusal) == (is_broken and is_member)


@pytest.mark.parametrize(
    "change", ["none", "closed", "broken", "a finished member has left", "all have left", "outage"]
)
def test_a_node_that_completes_no_unit_waits_until_the_round_is_over(change):
    play = Play(phases.Benched(), make_member()).run(until_s=1)
    script = play.script
    script.is_closed, script.is_reachable = change == "closed", change != "outage"
    if change.endswith("left"):
        script.record = RECORD._replace(phase=FINISHING)
    if change.endswith(("left", "broken")):
        script.living = frozenset() if change == "all have left" else MEMBER_IDS - {"id-c"}
    play.run(phases.Queuing, until_s=3 * LIMITS.join_s if change == "outage" else 2)
    is_over = change in ("closed", "broken", "all have left")
    assert (play.phase == phases.Queuing(phases.Joining(), is_standby=True)) == is_over
    assert [watch.is_on for watch in play.all(do.WatchAsStandby)] == ([True, False] if is_over else [True])
    assert play.node.place.round_id == ""
    assert change != "outage" or (play.trouble is Trouble.UNREACHABLE and play.has_waited(1 + LIMITS.join_s))


@pytest.mark.parametrize("problem", [OUTAGE, INTERRUPTION, Problem(Trouble.TIMED_OUT)])
@pytest.mark.parametrize(
    "obstacle", ["none", "the join has failed", "finished", "failed workers", "round is over", "outage"]
)
def test_a_regrouping_is_repeated_while_the_workers_are_well(problem, obstacle):
    node = make_member()._replace(known=RECORD)
    play = Play(phases.Regrouping(SUCCEEDED if obstacle == "finished" else RUNNING), node).run()
    play.script.record = RECORD._replace(phase=INTERRUPTED if obstacle == "round is over" else REGROUPING)
    play.script.is_reachable = obstacle != "outage"
    if obstacle == "failed workers":
        play.script.answers[do.ExamineWorkers] = events.WorkersExamined(Evidence(Failure()), was_killed=False)
    play.wait(5)
    failed = Failed(problem, do.Rejoin(1) if obstacle == "the join has failed" else do.AwaitAssignment())
    play.run(do.RestartWorkers, event=failed)
    may_pass = problem.kind is not Trouble.TIMED_OUT
    assert play.has_waited(LIMITS.grace_s if may_pass and obstacle == "outage" else 5)
    if may_pass and obstacle == "none":
        assert play.all(do.Rejoin)[1:] == [do.Rejoin(LIMITS.grace_s - 5)]
    else:
        assert play.did(do.RestartWorkers)
        play.script.is_reachable = True
        assert play.run().script.reports == {"ticket-a": WITHDRAWN}
        assert play.script.record.phase == INTERRUPTED


@pytest.mark.parametrize("action", [planning.RESUME, planning.RETRY, planning.START])
@pytest.mark.parametrize("exits_fatally", [False, True])
def test_only_a_resumption_keeps_the_workers(action, exits_fatally):
    play = start_regrouping(make_member())
    play.script.answers[do.RestartWorkers] = events.WorkersStopped(True, Failure() if exits_fatally else None)
    play.run(phases.Running, event=Assigned(make_assignment(action=action)))
    assert isinstance(play.phase, phases.Running) == (action == planning.RESUME) != play.did(do.RestartWorkers)
    assert play.script.record.is_fatal == (exits_fatally and action != planning.RESUME)


@pytest.mark.parametrize("phase", [RUNNING, FINISHING, SUSPECTED, FAILED])
@pytest.mark.parametrize("delay", ["none", "long", "devices"])
@pytest.mark.parametrize("is_stale", [False, True])
@pytest.mark.parametrize("serves_worker_store", [False, True])
def test_workers_start_only_in_a_round_that_goes_on(phase, delay, is_stale, serves_worker_store):
    """After any delay the node reads the record again, which also renews the lifetime."""
    node = make_member(1, serves_worker_store=serves_worker_store)
    assignment = make_assignment(1, record=RECORD._replace(restarts=1), attempt=4)
    play = start(node, assignment, living=MEMBER_IDS - {"id-c"} if is_stale else MEMBER_IDS)
    play.script.record = RECORD._replace(phase=phase)
    play.wait(0.6 * LIMITS.outage_s if delay == "long" else 0.4 * LIMITS.outage_s)
    goals = phases.Running, phases.Withdrawing, phases.ShutOut
    if delay == "devices":
        play.script.answers[do.CheckDevices] = events.DevicesChecked("a device is busy")
        play.run(*goals, until_s=LIMITS.outage_s).script.answers.clear()
        assert play.count_lines("a device is busy") == 1
    if not isinstance(play.phase, goals):
        play.run(*goals)
    goes_on = not is_stale and (delay == "none" or phase in (RUNNING, FINISHING))
    assert play.did(do.StartWorkers) == play.node.has_had_workers == goes_on
    assert isinstance(play.phase, phases.ShutOut) == (phase == FAILED and delay != "none")
    assert play.did(do.Connect) == serves_worker_store
    for started in play.all(do.StartWorkers):
        assert (started.start.attempt, started.start.failures, started.start.address) == (4, 1, ADDRESS)
        assert started.start.kill_time == play.node.renewed_at + LIMITS.kill_s
        assert play.node.stop_time > START_TIME + play.elapsed_s + LIMITS.outage_s / 2


@pytest.mark.parametrize("proof", ["none", "all have stopped", "all had stopped", "all are back"])
@pytest.mark.parametrize("listed_by", ["the store", "the offers", "nobody"])
@pytest.mark.parametrize("meeting_rank", [0, 1])
def test_a_single_port_is_used_again_only_when_no_worker_can_connect(proof, listed_by, meeting_rank):
    old = GivenPort(1, "earlier", "a", ADDRESS.port, 4.0, 3)
    node = make_member()
    stopped_rounds = ("earlier", "") if proof == "all had stopped" else ()
    assignment = make_assignment(stopped_round="earlier" * (proof == "all have stopped"), lifetime=7.0)
    play = start(node._replace(ports=node.ports._replace(stopped_rounds=stopped_rounds)), assignment, meeting_rank)
    known = Record(round_id="earlier" if proof == "all are back" else "")
    applications = tuple(
        it._replace(offer=it.offer._replace(known=known), ports=(old,) if listed_by == "the offers" else ())
        for it in apply_as_members()
    )
    play.script.ports = (old,) if listed_by == "the store" else ()
    play.script.answers[do.CollectOffers] = events.OffersCollected(applications)
    play.script.allowed_ports = (ADDRESS.port,)
    play.run(do.PublishAddress)
    waits = proof == "none" and listed_by != "nobody"
    assert play.has_waited(old.lifetime if waits else 0)
    assert play.did(do.Log) == play.did(do.CloseWorkerStore) == waits
    assert play.all(do.OpenWorkerStore)[0].opened == (ADDRESS.port if meeting_rank == 0 else None)
    lifetime_s = CLOCK_RATE_MARGIN * 7.0
    assert play.script.ports == (GivenPort(2, "round", "a", ADDRESS.port, lifetime_s, 3),)


@pytest.mark.parametrize("round", [1, 2])
@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize("loses_race", [False, True])
def test_rank_0_lists_its_port_before_it_publishes_it(round, is_listed, loses_race):
    """The offers are read only if the list of a later round is lost."""
    listed = (GivenPort(1, "earlier", "b", ADDRESS.port, 4.0),) if is_listed else ()
    play = start(make_member(), make_assignment(record=RECORD._replace(round=round)), ports=listed)
    play.script.answers[do.CollectOffers] = events.OffersCollected(apply_as_members())
    if loses_race:
        play.script.answers[do.ReplacePorts] = events.PortsReplaced(listed, is_written=False)
        del play.run(do.ReplacePorts).script.answers[do.ReplacePorts]
    published = play.run(do.PublishAddress).one(do.PublishAddress)
    assert published.address == Address("a", ADDRESS.port + is_listed)
    assert published.ports == play.script.ports == play.node.ports.in_use
    assert published.ports[:-1] == listed
    assert play.did(do.CollectOffers) == (round > 1 and not is_listed)


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("low", [2, 3])
@pytest.mark.parametrize("has_had_workers", [False, True])
@pytest.mark.parametrize("does_rank_0_answer", [False, True])
def test_only_a_node_that_has_never_reached_a_living_rank_0_blames_the_address(
    rank, low, has_had_workers, does_rank_0_answer
):
    node = make_member(rank, rules=Rules(low, 3))._replace(has_had_workers=has_had_workers)
    play = start(node, make_assignment(rank, record=RECORD._replace(job_id="round")))
    play.script.answers[do.Connect] = events.ConnectionFailed("refused")
    goals = phases.Stopping, phases.Withdrawing
    play.run(*goals, event=events.AddressKnown(ADDRESS, ()), until_s=LIMITS.connect_s / 2)
    assert not play.did(do.Log)
    if isinstance(play.run(*goals, do.UpdateRecord).phase, phases.Probing):
        assert play.script.record.probed == 0
        play.script.record = play.script.record._replace(probed=None if does_rank_0_answer else 0)
    if not isinstance(play.phase, goals):
        play.run(*goals)
    is_blamed = not has_had_workers and (rank == 0 or does_rank_0_answer)
    assert isinstance(play.phase, phases.Stopping) == is_blamed
    assert play.has_waited((LIMITS.partition_s if rank else LIMITS.own_address_s) if is_blamed else LIMITS.join_s)
    assert (play.script.record.cause == ADDRESS_UNREACHABLE) == (is_blamed and low == 3)
    assert play.count_lines("--local-addr") == 1


@pytest.mark.parametrize("resumes", [False, True])
def test_a_resumption_is_written_again_even_after_the_deadline(resumes):
    """After a lost reply, a second plan would find that the round has resumed, and would stop its workers."""
    record = RECORD._replace(phase=REGROUPING)
    last = LastRound(record, ROSTER, MEMBER_IDS, roll_call(MEMBERS, MEMBER_IDS, {}), (), Fates())
    exchanging = phases.Exchanging(phases.Joining(), is_coordinator=True, regroup_until=START_TIME)
    phase = phases.Coordinating(exchanging, apply_as_members(workers_running=resumes))
    write = life.step(phase, events.LastRoundRead(last, "next", 0.0), make_member(), START_TIME).actions[-1]
    assert isinstance(write, do.RetriedOnce)
    assert (write.until > START_TIME) == resumes


@pytest.mark.parametrize(("runs_other_command", "trouble"), [(False, Trouble.INVALID), (True, Trouble.OTHER_COMMAND)])
def test_a_refused_node_exits_with_an_error(runs_other_command, trouble):
    refusal = Assignment(planning.REFUSE, RECORD)._replace(runs_other_command=runs_other_command)
    play = enter(make_node()).run().run(event=Assigned(refusal))
    assert (play.trouble, play.did(do.StartWorkers)) == (trouble, False)
