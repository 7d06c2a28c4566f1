"""Tests what a member does while its workers run, and for how long it waits."""

from __future__ import annotations

import signal
from dataclasses import replace

import pytest
from scripted_node import (
    LIMITS,
    MEMBER_IDS,
    MEMBERS,
    RECORD,
    START_TIME,
    Play,
    make_member,
    make_round,
    play_member,
)

from rallypoint.model.agent.job import FAILED, SUCCEEDED
from rallypoint.model.agent.job.evidence import OWN, PEER, UNKNOWN, WAITED, Evidence, Failure
from rallypoint.model.agent.job.fencing import Sign
from rallypoint.model.agent.job.limits import poll_interval_s, roll_call_delay_s, silence_s
from rallypoint.model.agent.job.machine import actions as do
from rallypoint.model.agent.job.machine import events, phases
from rallypoint.model.agent.job.machine.events import News, WorkersExamined
from rallypoint.model.agent.job.machine.values import Occupation, Problem, SaveStatus, Sequel, Trouble
from rallypoint.model.agent.job.record import (
    FINISHED,
    FINISHING,
    INTERRUPTED,
    LEFT,
    MEMBERSHIP_CHANGE,
    PRESENT,
    REGROUPING,
    RUNNING,
    SUSPECTED,
    WITHDRAWN,
    WORKER_FAILURE,
)
from rallypoint.model.agent.job.rules import Rules

POLL_S = poll_interval_s(len(MEMBERS))
CRASH = Failure(OWN, rank=0, exit_code=1)
WITHOUT_C = MEMBER_IDS - {"id-c"}
TERM = int(signal.SIGTERM)


@pytest.mark.parametrize("is_notified", [False, True])
def test_a_quiet_round_is_left_alone_and_its_lifetime_is_renewed(is_notified):
    """Without notifications that it can trust, a member polls. With them, it reads the record only now and then."""
    play = play_member(news=News(RUNNING, may_have_changed=not is_notified)).run(until_s=3 * LIMITS.idle_poll_s)
    reads = play.times_of(do.ReadRecord)
    assert (len(reads) < 5) == is_notified
    assert play.all(do.LimitLifetime)[-1].kill_time > START_TIME + play.elapsed_s + LIMITS.outage_s / 2
    play.run(until_s=2 * LIMITS.outage_s)
    assert not play.did(do.ReplaceRecord, do.WriteReport, do.CallRoll, do.DetectSave, do.Handover, do.Log, do.LogOutage)


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("restarts", [0, 1])
@pytest.mark.parametrize("third", [PRESENT, LEFT, ""])
@pytest.mark.parametrize("stop_s", [8.0, 70.0])
def test_a_failure_costs_a_restart_only_if_all_answer(rank, restarts, third, stop_s):
    """A silent member gets the time to stop its workers."""
    reports = {MEMBERS[1 - rank].ticket: PRESENT, **({"ticket-c": third} if third else {})}
    play = play_member(rank, record=RECORD._replace(restarts=restarts), reports=reports, news=News(FAILED))
    play.script.roster = play.script.roster._replace(members=(*MEMBERS[:2], MEMBERS[2]._replace(stop_timeout=stop_s)))
    play.script.answers[do.ExamineWorkers] = WorkersExamined(Evidence(CRASH), was_killed=False)
    play.run(phases.Stopping, phases.Concluding)
    record, is_failure = play.script.record, third == PRESENT
    assert play.has_waited(POLL_S if third else silence_s(stop_s))
    assert play.all(do.ReplaceRecord)[0].after.root_cause == CRASH
    assert record.cause == (WORKER_FAILURE if is_failure else MEMBERSHIP_CHANGE)
    assert (record.phase, record.restarts) == (
        FAILED if is_failure and restarts else INTERRUPTED,
        restarts or is_failure,
    )
    assert record.root_cause == (CRASH._replace(host=MEMBERS[rank].label, round=2) if is_failure else None)


@pytest.mark.parametrize("first", [OWN, PEER, WAITED, UNKNOWN])
@pytest.mark.parametrize("streak", [0, 1])
@pytest.mark.parametrize("own", ["runs", "has failed", "was killed"])
@pytest.mark.parametrize("is_broken", [False, True])
def test_a_member_answers_the_roll_call_when_its_evidence_is_in(first, streak, own, is_broken):
    record = RECORD._replace(phase=SUSPECTED, suspect="b", root_cause=Failure(first), streak=streak)
    evidence = Evidence(None if own == "runs" else CRASH)
    play = play_member(record=record, living=WITHOUT_C if is_broken else MEMBER_IDS)
    play.script.answers[do.ExamineWorkers] = WorkersExamined(evidence, was_killed=own == "was killed")
    play.run(do.WriteReport)
    may_be_victim = first in (PEER, WAITED) or (first == UNKNOWN and streak > 0)
    waits_s = {
        "runs": LIMITS.evidence_s if may_be_victim and not is_broken else 0,
        "was killed": LIMITS.signal_settle_s,
    }
    assert play.has_waited(POLL_S + waits_s.get(own, 0))
    assert (play.script.reports, play.script.evidence) == ({"ticket-a": PRESENT}, {"ticket-a": evidence})


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("low", [2, 3])
@pytest.mark.parametrize("returns", [False, True])
@pytest.mark.parametrize("is_notified", [False, True])
def test_healthy_workers_stop_for_a_lost_node_only_if_a_round_can_follow(rank, low, returns, is_notified):
    """Otherwise they go on for the grace period, and the log says so once."""
    play = play_member(rank, make_member(rank, rules=Rules(low, 3)), living=WITHOUT_C)
    play.script.news = News(RUNNING, may_have_changed=not is_notified)
    play.run(phases.Stopping, until_s=LIMITS.grace_s / 2)
    assert play.times_of(do.CallRoll)[0] >= POLL_S + roll_call_delay_s(rank, 3) - 1e-6
    assert play.count_lines("host-c") == (low == 3)
    if low == 3 and returns:
        play.script.living = MEMBER_IDS
        assert not play.run(until_s=2 * LIMITS.grace_s).did(do.ReplaceRecord, do.RestartWorkers)
        return
    order = play.run(do.RestartWorkers).one(do.RestartWorkers).order
    assert play.has_waited(LIMITS.grace_s if low == 3 else POLL_S + roll_call_delay_s(rank, 3))
    assert (order.has_lost_peer, play.script.record.missing, play.script.record.restarts) == (True, (2,), 0)


@pytest.mark.parametrize("low", [2, 3])
def test_a_worker_that_needs_no_peer_is_stopped_only_for_a_round_that_can_form(low):
    play = play_member(0, make_member(0, rules=Rules(low, 3)), living=WITHOUT_C)
    play.script.news = News(RUNNING, occupation=Occupation.INDEPENDENT)
    assert play.run(do.RestartWorkers, until_s=3 * LIMITS.grace_s).did(do.RestartWorkers) == (low == 2)


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("sign", [Sign.REFUSED, Sign.GUARD_WORD])
@pytest.mark.parametrize("sequel", ["silence", "answer", "failure", "roll call", "end"])
@pytest.mark.parametrize("is_slow", [False, True])
def test_a_neighbour_is_evicted_only_if_it_does_not_answer(rank, sign, sequel, is_slow):
    """If its own workers fail too, the node does not wait for the answer.

    A refused connection never proves that the neighbour's workers have stopped.
    """
    slack_s, neighbour = 3.0 if is_slow else 0.0, MEMBERS[rank + 1]
    node = make_member(rank, link={"slack_s": slack_s, "had_outage": is_slow})
    play = play_member(rank, node, news=News(RUNNING, sign=sign)).run(do.UpdateRecord)
    script = play.script
    assert script.record.probed == rank + 1
    if sequel == "failure":
        script.answers[do.ExamineWorkers] = WorkersExamined(Evidence(CRASH), was_killed=False)
    changed = {
        "answer": RECORD,
        "roll call": script.record._replace(phase=SUSPECTED),
        "end": script.record._replace(phase=INTERRUPTED),
    }
    script.record = changed.get(sequel, script.record)
    play.run(do.DismissSign)
    assert (
        play.has_waited(2 * POLL_S + LIMITS.probe_s + slack_s) if sequel == "silence" else play.elapsed_s < 2 * POLL_S
    )
    if sequel in ("answer", "end"):
        assert not play.did(do.MarkDead, do.Expire)
        return
    assert play.one(do.MarkDead) == do.MarkDead(neighbour.ticket, is_proved=sign is Sign.GUARD_WORD)
    assert play.one(do.Expire).rendezvous_id == neighbour.rendezvous_id
    if sequel == "silence":
        script.answers[do.ReadMembership] = events.MembershipRead(is_stale=False, has_waiting_nodes=False)
        evicted_s = play.elapsed_s
        assert play.run(do.RestartWorkers).elapsed_s == evicted_s
        assert play.node.down_since == START_TIME + POLL_S


@pytest.mark.parametrize("lost", ["nobody", "a", "c"])
@pytest.mark.parametrize("had_outage", [False, True])
@pytest.mark.parametrize("is_member", [False, True])
def test_a_broken_rendezvous_alone_stops_no_workers(lost, had_outage, is_member):
    """After an outage, the others may only be a moment behind. A run that is closed from outside has no heartbeats."""
    node = make_member(link={"had_outage": had_outage, "is_member": is_member})
    play = play_member(0, node, living=MEMBER_IDS - {f"id-{lost}"})
    play.script.answers[do.ReadMembership] = events.MembershipRead(is_stale=True, has_waiting_nodes=True)
    play.run(phases.Regrouping, phases.Stopping, until_s=2)
    expected = (RUNNING if had_outage else INTERRUPTED) if lost == "c" and is_member else REGROUPING
    assert play.script.record.phase == expected
    assert isinstance(play.phase, phases.Regrouping) == (expected == REGROUPING)
    assert expected != REGROUPING or (play.node.known.round_id, play.node.last_rank) == ("round", 0)
    assert not play.did(do.Log, do.DetectSave)


@pytest.mark.parametrize("saver", ["nobody", "a", "b", "unknown"])
@pytest.mark.parametrize("slack_s", [0.0, 3.0])
@pytest.mark.parametrize("is_notified", [False, True])
def test_a_newcomer_waits_for_a_save_but_not_forever(saver, slack_s, is_notified):
    node = make_member(rules=Rules(2, 4), link={"slack_s": slack_s})
    status = {"b": SaveStatus.SAVING, "unknown": SaveStatus.UNKNOWN}.get(saver, SaveStatus.NOT_SAVING)
    saves = {"ticket-b": status, "ticket-c": SaveStatus.NOT_SAVING}
    play = play_member(0, node, living=MEMBER_IDS | {"id-x"}, saves=saves)
    play.script.news = News(RUNNING, may_have_changed=not is_notified)
    play.script.answers[do.DetectSave] = events.SaveDetected(is_saving=saver == "a")
    play.run(do.RestartWorkers)
    limits_s = {"nobody": LIMITS.save_watch_s, "unknown": LIMITS.save_answer_s + slack_s}
    assert play.has_waited(POLL_S + limits_s.get(saver, LIMITS.save_s))
    assert play.one(do.WriteSaveStatus).status is (SaveStatus.SAVING if saver == "a" else SaveStatus.NOT_SAVING)
    assert play.did(do.Log) == (play.count_lines(f"host-{saver}") > 0) == (saver in ("a", "b"))
    assert (play.script.record.restarts, play.one(do.RestartWorkers).order.has_lost_peer) == (0, False)


@pytest.mark.parametrize("is_saving", [False, True])
def test_a_member_takes_its_save_status_back_when_the_newcomer_has_gone(is_saving):
    play = play_member(living=MEMBER_IDS | {"id-x"}, answers={do.DetectSave: events.SaveDetected(is_saving)})
    play.run(until_s=LIMITS.save_watch_s / 2).script.living = MEMBER_IDS
    play.run(until_s=2 * LIMITS.save_watch_s)
    assert (play.script.saves, play.node.save_wait) == ({"ticket-a": SaveStatus.UNKNOWN}, None)
    assert play.script.record == RECORD


@pytest.mark.parametrize("serves", [False, True])
@pytest.mark.parametrize("have_all_finished", [False, True])
def test_a_finished_node_waits_at_the_barrier_unless_all_have_finished(serves, have_all_finished):
    """A node whose store the others need waits beyond the barrier's limit."""
    reports = {"ticket-b": FINISHED, "ticket-c": FINISHED} if have_all_finished else {}
    play = play_member(serves=serves, reports=reports, news=News(SUCCEEDED)).run(until_s=2 * LIMITS.outage_s)
    assert play.one(do.EnterExitBarrier)
    assert play.one(do.WriteReport).report == FINISHED
    assert play.script.record.phase == (SUCCEEDED if have_all_finished else FINISHING)
    assert play.script.is_closed == have_all_finished
    if serves and not have_all_finished:
        assert not play.did(do.StopWorkers, do.RestartWorkers)
    else:
        assert play.one(do.ReturnResult).was_needed
        assert play.has_waited(POLL_S if have_all_finished else LIMITS.barrier_s)


@pytest.mark.parametrize("answers", [0, 1, 2])
@pytest.mark.parametrize("lacks_own_heartbeat", [False, True])
def test_a_finishing_round_asks_a_missing_member_before_it_gives_up(answers, lacks_own_heartbeat):
    """Each answer begins the grace period anew."""
    living = WITHOUT_C - {"id-a"} if lacks_own_heartbeat else WITHOUT_C
    play = play_member(0, make_member(rules=Rules(3, 3)), record=RECORD._replace(phase=FINISHING), living=living)
    for _ in range(answers):
        assert play.run(do.UpdateRecord).script.record.probed == 2
        play.script.record = play.script.record._replace(probed=None)
    answered_s = play.elapsed_s
    play.run(do.RestartWorkers)
    assert play.times_of(do.UpdateRecord)[answers:], "the member was not asked again"
    assert play.elapsed_s - answered_s > LIMITS.grace_s
    assert play.did(do.RestartWorkers)


@pytest.mark.parametrize("outage_s", [0.0, 20.0, 80.0])
@pytest.mark.parametrize("is_notified", [False, True])
def test_workers_outlast_an_outage_for_outage_timeout(outage_s, is_notified):
    play = play_member(is_reachable=not outage_s, news=News(RUNNING, may_have_changed=not is_notified))
    play.run(do.RestartWorkers, until_s=outage_s).script.is_reachable = True
    if outage_s > LIMITS.outage_s:
        assert play.has_waited(LIMITS.outage_s)
        order = play.one(do.RestartWorkers).order
        assert (order.has_lost_peer, order.has_lost_store) == (True, True)
        assert play.run().script.reports == {"ticket-a": WITHDRAWN}
        assert play.count_lines("outage_timeout")
    else:
        assert not play.run(until_s=2 * LIMITS.outage_s).did(do.RestartWorkers)
        assert play.count_lines("going on without") == bool(outage_s)


@pytest.mark.parametrize("cause", ["guard", "doubt", "regrouping", "slow store"])
def test_workers_stop_when_their_lifetime_is_over_and_only_then(cause):
    """Workers that the guard has killed are no failure. A read that outlasts the lifetime is no outage."""
    play = play_member(record=RECORD._replace(phase=REGROUPING) if cause == "regrouping" else RECORD)
    if cause == "guard":
        play.script.news = News(FAILED, has_guard_struck=True)
    else:
        play.run(do.ReadMembership).elapsed_s = LIMITS.outage_s + 1
    if cause == "doubt":
        play.script.record = RECORD._replace(doubt="token")
    play.run(do.RestartWorkers, until_s=LIMITS.outage_s + 2)
    assert play.did(do.RestartWorkers) == (cause != "slow store")
    assert not play.did(do.ReplaceRecord, do.Rejoin)


@pytest.mark.parametrize(("share", "joins_again"), [(0.4, False), (0.9, True)])
def test_workers_that_fail_shortly_before_outage_timeout_need_no_restart(share, joins_again):
    play = Play(
        phases.Running(make_round(0, RECORD._replace(restarts=1)), START_TIME), make_member(), is_reachable=False
    )
    play.run(until_s=share * LIMITS.outage_s).script.news = News(FAILED)
    play.run(do.RestartWorkers, do.ReturnResult)
    assert play.did(do.RestartWorkers) == joins_again != play.did(do.ReturnResult)


@pytest.mark.parametrize("workers", [FAILED, SUCCEEDED])
@pytest.mark.parametrize("restarts", [0, 1])
@pytest.mark.parametrize("serves", [False, True])
def test_without_the_store_a_node_waits_only_as_long_as_that_can_help(workers, restarts, serves):
    phase = phases.Running(make_round(0, RECORD._replace(restarts=restarts), serves=serves), START_TIME)
    play = Play(phase, make_member(), is_reachable=False, news=News(workers)).run()
    if workers == FAILED:
        assert play.has_waited(LIMITS.store_grace_s if restarts else LIMITS.join_s)
    else:
        assert play.has_waited(LIMITS.join_s if serves else LIMITS.barrier_s)
    assert play.did(do.ReturnResult)
    assert play.count_lines("outcome is unknown") == (workers == SUCCEEDED)
    assert play.did(do.Log, do.LogOutage)


@pytest.mark.parametrize("number", [0, TERM])
@pytest.mark.parametrize("store", ["answers", "has just gone", "is known to be away"])
@pytest.mark.parametrize("size", [1, 2, 3])
def test_a_leaving_member_announces_its_signal_then_stops_and_then_reports(number, store, size):
    phase = phases.Running(replace(make_round(1), size=size), START_TIME)
    node = make_member(1)._replace(outage_since=START_TIME - 1 if store == "is known to be away" else None)
    play = Play(phase, node, is_reachable=store == "answers")
    if store == "answers":
        play.script.answers[do.AnnounceSignal] = events.SignalAnnounced(5.0)
    play.run(event=events.Aborted(number))
    assert play.did(do.AnnounceSignal) == (number != 0 and size > 1 and store != "is known to be away")
    for announced in play.all(do.AnnounceSignal):
        assert announced.number == number
        assert POLL_S < announced.lead_s < announced.limit_s < LIMITS.announce_s + 1e-6
        assert store != "answers" or play.one(do.AwaitWallTime) == do.AwaitWallTime(5.0, announced.lead_s)
    order = play.one(do.StopWorkers).order
    assert (order.sequel, order.received_signal, order.has_lost_peer) == (Sequel.ERROR, number, False)
    assert (play.trouble, play.elapsed_s) == (Trouble.ABORTED, 0)
    assert not any(wait.has_workers for wait in play.all(do.AwaitNews))
    if store == "answers":
        kinds, record = [type(action) for _, action in play.performed], play.script.record
        assert kinds.index(do.StopWorkers) < kinds.index(do.WriteReport)
        assert play.script.reports == {"ticket-b": LEFT}
        assert (record.phase, record.restarts, record.stop_signal) == (INTERRUPTED, 0, number)


@pytest.mark.parametrize("serves", [False, True])
@pytest.mark.parametrize("is_reachable", [False, True])
def test_a_finished_host_outlasts_one_signal(serves, is_reachable):
    play = play_member(serves=serves, news=News(SUCCEEDED)).run(until_s=0.5)
    play.script.is_reachable = is_reachable
    signalled_s = play.elapsed_s
    play.run(event=events.Aborted(TERM), until_s=2 * LIMITS.store_grace_s)
    assert play.did(do.Log) or not serves
    assert not play.did(do.AnnounceSignal, do.UpdateRecord)
    assert not any(wait.has_workers for time, wait in play.performed if isinstance(wait, do.AwaitNews) and time > 1)
    if serves and is_reachable:
        assert play.trouble is None
    else:
        assert play.has_waited(signalled_s + (LIMITS.store_grace_s if serves else 0))
        assert play.trouble is Trouble.ABORTED


@pytest.mark.parametrize("phase", [RUNNING, FINISHING, INTERRUPTED])
@pytest.mark.parametrize("workers", [RUNNING, SUCCEEDED])
@pytest.mark.parametrize("is_own_round", [False, True])
def test_an_announced_signal_reaches_running_workers_once(phase, workers, is_own_round):
    record = RECORD._replace(round_id="round" if is_own_round else "next", phase=phase, stop_signal=15, signal_time=5.0)
    play = play_member(record=record, news=News(workers)).run(do.RestartWorkers, until_s=1)
    is_due = is_own_round and phase != INTERRUPTED and workers == RUNNING
    assert play.all(do.ForwardSignal) == ([do.ForwardSignal(15)] if is_due else [])
    for restart in play.all(do.RestartWorkers):
        assert (restart.order.peer_signal, restart.order.has_lost_peer) == (15 * is_own_round, not is_own_round)


@pytest.mark.parametrize("next_phase", [RUNNING, SUCCEEDED, FAILED])
def test_a_member_that_was_left_behind_rejoins_or_shares_the_outcome(next_phase):
    later = RECORD._replace(round_id="next", round=3, phase=next_phase)
    play = play_member(record=later).run(do.RestartWorkers)
    assert not play.did(do.ReadMembership, do.LimitLifetime, do.DetectSave)
    play.script.is_reachable = False
    play.run()
    assert (play.did(do.Join), play.did(do.ReturnResult)) == (next_phase == RUNNING, next_phase == SUCCEEDED)
    assert next_phase != FAILED or play.trouble is Trouble.CLOSED


@pytest.mark.parametrize("suspect", ["a", "b"])
@pytest.mark.parametrize("replaces", [False, True])
def test_only_a_suspect_that_is_to_be_replaced_gives_up_its_place(suspect, replaces):
    play = play_member(record=RECORD._replace(phase=INTERRUPTED, suspect=suspect, replace_suspect=replaces)).run()
    stands_down = replaces and suspect == "a"
    assert play.did(do.Leave) == play.did(do.MarkStopped) == stands_down == (play.node.place.round_id == "")
    assert (play.node.last_rank, play.node.known.phase, play.script.reports) == (0, INTERRUPTED, {})
    assert play.did(do.Join)
    assert play.elapsed_s == POLL_S


@pytest.mark.parametrize("moment", ["running", "stopping", "too late"])
@pytest.mark.parametrize("had_failed", [False, True])
def test_a_fatal_exit_code_ends_the_job_of_its_own_round(moment, had_failed):
    fatal = Failure(exit_code=42)
    records = {"running": RECORD, "stopping": RECORD._replace(phase=INTERRUPTED)}
    play = play_member(record=records.get(moment, RECORD._replace(round_id="next")))
    play.script.news = News(FAILED, fatal_exit=fatal) if moment == "running" else News(RUNNING)
    stopped = events.WorkersStopped(had_failed, fatal)
    play.script.answers = {do.RestartWorkers: stopped, do.StopWorkers: stopped}
    record = play.run().script.record
    assert record.is_fatal == (record.phase == FAILED) == play.script.is_closed == (moment != "too late")
    assert record.root_cause == (fatal._replace(host="host-a", round=2) if record.is_fatal else None)
    assert play.count_lines("fatal_exit_codes")
    assert moment != "running" or not play.did(do.CallRoll, do.RestartWorkers)
    assert (play.did(do.ReturnResult), play.did(do.RaiseError)) == (had_failed, not had_failed)


@pytest.mark.parametrize("kind", [Trouble.INVALID, Trouble.UNREACHABLE])
@pytest.mark.parametrize("workers", [RUNNING, FAILED])
@pytest.mark.parametrize("was_signalled", [False, True])
def test_a_member_with_an_error_tells_the_others_if_it_can(kind, workers, was_signalled):
    """The node reports its workers' failure instead of an unreachable store, unless the workers were signalled."""
    round = make_round(0, RECORD._replace(signal_time=5.0 * was_signalled), workers=workers, failure=CRASH)
    node = make_member()._replace(outage_since=START_TIME - 10 * LIMITS.join_s)
    play = Play(phases.Running(round, START_TIME), node, answers={do.ReadRecord: events.Failed(Problem(kind))})
    play.run(event=events.Failed(Problem(kind)))
    do_workers_say_more = kind is Trouble.UNREACHABLE and workers == FAILED and not was_signalled
    assert play.trouble is (None if do_workers_say_more else kind)
    assert play.did(do.ReadRecord) == (kind is Trouble.INVALID)
    assert play.one(do.StopWorkers).order.received_signal == 0


@pytest.mark.parametrize("was_lost", [False, True])
def test_the_host_stays_after_a_success_only_if_a_heartbeat_was_lost(was_lost):
    """The node whose heartbeat was lost may still have to read the outcome from the store."""
    play = play_member(0, make_member(link={"hosts_store": True}), news=News(SUCCEEDED))
    play.script.reports = {"ticket-b": FINISHED, "ticket-c": FINISHED}
    play.script.living = WITHOUT_C if was_lost else MEMBER_IDS
    assert play.run().has_waited(POLL_S + (LIMITS.late_reader_s if was_lost else 0))


@pytest.mark.parametrize("is_leaving", [False, True])
def test_a_member_that_finds_no_roster_decides_nothing(is_leaving):
    play = play_member(living=WITHOUT_C, answers={do.CallRoll: events.RollCalled(None)})
    play.run(event=events.Aborted() if is_leaving else None, until_s=1)
    assert (play.did(do.RaiseError), play.script.record) == (is_leaving, RECORD)


@pytest.mark.parametrize("rank", [0, 1, 2])
@pytest.mark.parametrize("is_suspect", [False, True])
def test_only_the_suspect_calls_the_roll_out_of_turn(rank, is_suspect):
    record = RECORD._replace(phase=SUSPECTED, suspect=MEMBERS[rank if is_suspect else rank - 1].node)
    play = play_member(rank, record=record).run(do.CallRoll)
    assert play.has_waited(POLL_S + (0 if is_suspect else roll_call_delay_s(rank, 3)))


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_node_with_failed_workers_does_not_wait_for_a_lost_neighbour(has_failed):
    round = make_round(workers=FAILED if has_failed else RUNNING)
    play = Play(phases.Evicting(phases.Running(round, START_TIME), Sign.REFUSED, START_TIME), make_member())
    assert play.run(do.Expire).has_waited(0 if has_failed else POLL_S + LIMITS.probe_s)


@pytest.mark.parametrize("answering", [0, 1, 2])
def test_every_missing_member_is_probed(answering):
    play = Play(phases.Probing(phases.Running(make_round(), START_TIME), "round", (1, 2), 0.1), make_member())
    for rank in (1, 2)[:answering]:
        assert play.run(do.UpdateRecord).script.record.probed == rank
        play.script.record = RECORD
    assert play.run(phases.Running).script.record.probed == (answering + 1 if answering < 2 else None)
