"""Tests how a node ends: its exit code, a round under PyTorch's rules, and for how long the store's host stays."""

from __future__ import annotations

from dataclasses import replace

import pytest
from scripted_node import (
    ADDRESS,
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
    make_member,
    make_node,
    make_round,
    start,
)

from rallypoint.model.agent.job import FAILED, SUCCEEDED
from rallypoint.model.agent.job.evidence import HUNG, OWN, Failure
from rallypoint.model.agent.job.fencing import Sign
from rallypoint.model.agent.job.identity import Launch
from rallypoint.model.agent.job.machine import actions as do
from rallypoint.model.agent.job.machine import background, events, life, phases, updates
from rallypoint.model.agent.job.machine.events import News
from rallypoint.model.agent.job.machine.values import (
    Link,
    Occupation,
    Problem,
    Sequel,
    StopOrder,
    Trouble,
    Witness,
    WorkerStart,
)
from rallypoint.model.agent.job.record import (
    ACTIVE,
    ENDED,
    FINISHED,
    INTERRUPTED,
    MEMBERSHIP_CHANGE,
    RUNNING,
    STOPPED_BY_OPERATOR,
    STORE_HOST_LEFT,
    WITHDRAWN,
    WORKER_FAILURE,
    Record,
)
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.agent.job.rules import Rules

LAUNCH = Launch("r", ("train",))


@pytest.mark.parametrize("outcome", ENDED)
@pytest.mark.parametrize("workers", [RUNNING, "fail meanwhile", FAILED])
@pytest.mark.parametrize("was_broken", [False, True])
@pytest.mark.parametrize("hosts_store", [False, True])
@pytest.mark.parametrize("is_reachable", [False, True])
def test_a_member_exits_with_the_outcome_of_its_job(outcome, workers, was_broken, hosts_store, is_reachable):
    """After a failure, blocked workers get a moment to fail with their own error, which is then the node's."""
    round = make_round(0, RECORD._replace(phase=outcome), workers=FAILED if workers == FAILED else RUNNING)
    node = make_member(link={"hosts_store": hosts_store}, store_outlives_job=not hosts_store)
    play = Play(phases.Concluding(replace(round, was_broken=was_broken)), node, is_reachable=is_reachable)
    play.script.news = News(RUNNING if workers == RUNNING else FAILED, occupation=Occupation.BLOCKED)
    play.script.answers[do.StopWorkers] = events.WorkersStopped(had_failed=workers != RUNNING)
    line = play.run().one(do.Log)
    assert line.level == ("INFO" if outcome == SUCCEEDED else "ERROR")
    assert (play.one(do.CloseRun).outcome, play.one(do.StopWorkers).order.sequel) == (outcome, Sequel.END_OF_WORK)
    assert play.trouble is (Trouble.CLOSED if outcome == FAILED and workers == RUNNING else None)
    assert all(error.has_failed_elsewhere for error in play.all(do.RaiseError))
    if outcome == FAILED:
        assert play.has_waited(LIMITS.traceback_s) == (workers == RUNNING)
    elif hosts_store:
        assert play.elapsed_s == pytest.approx(LIMITS.late_reader_s if was_broken else 0)
    else:
        assert play.elapsed_s == (0 if is_reachable else LIMITS.join_s)


@pytest.mark.parametrize(
    ("cause", "kind", "has_hang_timeout", "may_finish"),
    [
        (WORKER_FAILURE, OWN, True, True),
        (WORKER_FAILURE, HUNG, False, True),
        (MEMBERSHIP_CHANGE, OWN, False, True),
        (WORKER_FAILURE, HUNG, True, False),
        (STOPPED_BY_OPERATOR, OWN, False, False),
        (STORE_HOST_LEFT, OWN, False, False),
    ],
)
def test_healthy_workers_of_a_failed_job_may_finish_before_their_node_fails(cause, kind, has_hang_timeout, may_finish):
    record = RECORD._replace(phase=FAILED, cause=cause, root_cause=Failure(kind))
    play = Play(phases.Concluding(make_round(0, record)), make_member(has_hang_timeout=has_hang_timeout))
    play.script.news = News(RUNNING)
    play.run(do.StopWorkers, until_s=2 * LIMITS.lifetime_s)
    assert (bool(play.all(do.DismissGuard)), bool(play.all(do.StopWorkers))) == (may_finish, not may_finish)
    play.script.news = News(SUCCEEDED)
    assert play.run().trouble is Trouble.CLOSED
    order = play.one(do.StopWorkers).order
    assert (order.is_job_over, order.has_lost_store) == (True, cause == STORE_HOST_LEFT)


@pytest.mark.parametrize("store", ["refuses", "is replaced", "is silent"])
def test_workers_of_a_failed_job_end_with_its_store(store):
    """A silent store may only be cut off for a moment, which PyTorch's agent outlasts, too."""
    record = RECORD._replace(phase=FAILED, cause=WORKER_FAILURE)
    node = make_member(1, store_outlives_job=False)
    play = Play(phases.Concluding(make_round(1, record)), node, record=record, news=News(RUNNING))
    assert not play.run(do.StopWorkers, until_s=LIMITS.lifetime_s).did(do.StopWorkers)
    play.script.is_reachable, play.script.record = store != "refuses", Record()
    if store == "is silent":
        asked_at = START_TIME + play.elapsed_s - 5
        play.script.answers[do.ReadRecord] = events.Failed(Problem(Trouble.UNREACHABLE), asked_at=asked_at)
        assert not play.run(do.StopWorkers, until_s=play.elapsed_s + LIMITS.grace_s - 6).did(do.StopWorkers)
    assert play.run(do.StopWorkers, until_s=play.elapsed_s + 5).did(do.StopWorkers)
    assert play.run().trouble is Trouble.CLOSED
    assert play.one(do.StopWorkers).order.has_lost_store


@pytest.mark.parametrize("has_failed", [False, True])
@pytest.mark.parametrize("have_left", [False, True])
def test_a_healthy_host_of_a_failed_job_keeps_its_store_for_the_other_members(has_failed, have_left):
    record = RECORD._replace(phase=FAILED, cause=WORKER_FAILURE)
    node = make_member(link={"hosts_store": True}, store_outlives_job=False)._replace(had_workers_failed=has_failed)
    play = Play(phases.AwaitingReaders(START_TIME + LIMITS.cut_off_reader_s), node, record=record)
    play.script.marked = frozenset(member.ticket for member in play.script.roster.members if have_left)
    assert play.run().elapsed_s == pytest.approx(0 if has_failed or have_left else LIMITS.barrier_s, abs=1)


@pytest.mark.parametrize("phase", [RUNNING, SUCCEEDED, FAILED])
@pytest.mark.parametrize("kind", [Trouble.CLOSED, Trouble.CLOSED_AS_SUCCESS])
@pytest.mark.parametrize(
    "doubt", ["none", "predecessor", "came late", "other command", "finished before", "failed workers"]
)
def test_a_node_that_is_shut_out_succeeds_only_with_its_own_job(phase, kind, doubt):
    """The outcome in the job record takes precedence, unless the record belongs to an earlier job."""
    record = RECORD._replace(phase=phase)
    node = make_node(launch=Launch("r", ("other",)) if doubt == "other command" else LAUNCH)._replace(
        predecessor=record if doubt in ("predecessor", "came late") else Record(),
        came_late=doubt == "came late",
        finished_before=doubt == "finished before",
        had_workers_failed=doubt == "failed workers",
    )
    play = Play(phases.Joining(), node, record=record, roster=Roster(MEMBERS, (LAUNCH,)))
    play.script.answers[do.ReadExitBarrier] = events.ExitBarrierRead(was_reached=True)
    play.run(event=events.Failed(Problem(kind)))
    if phase == RUNNING or doubt == "predecessor":
        succeeds = kind is Trouble.CLOSED_AS_SUCCESS and doubt in ("none", "predecessor", "other command")
        succeeds &= phase != SUCCEEDED
    else:
        succeeds = phase == SUCCEEDED and doubt not in ("came late", "other command", "finished before")
    assert play.all(do.ReturnResult) == ([do.ReturnResult(was_needed=False)] if succeeds else [])
    assert not play.did(do.CloseRun)


def test_a_node_that_cannot_ask_etcd_at_its_arrival_waits_for_it_and_does_not_join_unknowingly():
    play = Play(phases.Arriving(), make_node(launch=LAUNCH), is_reachable=False).run()
    assert play.trouble is Trouble.UNREACHABLE
    assert play.elapsed_s >= LIMITS.join_s
    assert not play.did(do.Join)


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_node_whose_first_read_has_timed_out_probes_etcd_and_then_finds_out_whether_it_has_come_late(is_closed):
    play = Play(phases.Arriving(), make_node(), is_closed=is_closed, answers={do.ReadRecord: events.Failed(OUTAGE)})
    play.run(do.ProbeStore).script.answers.clear()
    assert play.run(do.Join).node.came_late == is_closed


@pytest.mark.parametrize(
    ("answer", "trouble"),
    [
        (events.ExitBarrierRead(was_reached=True), None),
        (events.ExitBarrierRead(was_reached=False), Trouble.CLOSED),
        (events.Failed(OUTAGE), Trouble.UNREACHABLE),
    ],
)
@pytest.mark.parametrize("record", [Record(), RECORD._replace(phase=RUNNING), RECORD._replace(phase=FAILED)])
def test_a_success_that_etcd_does_not_record_counts_only_with_the_exit_barrier_of_a_mixed_job(record, answer, trouble):
    node = make_node()._replace(predecessor=record)
    shut_out = phases.ShutOut(Problem(Trouble.CLOSED_AS_SUCCESS))
    assert Play(shut_out, node, record=record, answers={do.ReadExitBarrier: answer}).run().trouble is trouble


@pytest.mark.parametrize("read", [None, SUCCEEDED, FAILED])
@pytest.mark.parametrize("store_outlives_job", [False, True])
def test_a_failure_that_a_node_has_read_outlasts_the_store_but_a_success_needs_its_roster(read, store_outlives_job):
    node = make_node(store_outlives_job=store_outlives_job)._replace(final_record=read and RECORD._replace(phase=read))
    play = Play(phases.ShutOut(Problem(Trouble.CLOSED)), node, is_reachable=False).run()
    assert play.trouble is (Trouble.CLOSED if read == FAILED else Trouble.UNREACHABLE)
    patience_s = 0 if read == FAILED else LIMITS.linger_s
    assert play.elapsed_s == (LIMITS.join_s if store_outlives_job else patience_s)


@pytest.mark.parametrize("roster", ["own", "other", "empty", "unreachable"])
def test_a_member_that_has_missed_the_last_round_reads_its_roster_before_the_store_ends(roster):
    round = replace(make_round(1), later_record=RECORD._replace(round_id="later", phase=SUCCEEDED))
    stopping = phases.Stopping(StopOrder(Sequel.NEXT_ROUND), phases.Returning(round), round)
    rosters = {"own": Roster(MEMBERS, (LAUNCH,)), "other": Roster(MEMBERS, (Launch("r", ("other",)),))}
    node = make_member(1, launch=LAUNCH, store_outlives_job=False)
    play = Play(stopping, node, roster=rosters.get(roster, Roster()), is_reachable=roster != "unreachable")
    assert play.run(phases.Returning).did(do.RestartWorkers)
    play.script.is_reachable = False
    assert play.run().all(do.ReturnResult) == [do.ReturnResult(was_needed=False)] * (roster == "own")


@pytest.mark.parametrize("phase", [RUNNING, SUCCEEDED])
@pytest.mark.parametrize("is_stranger", [False, True])
def test_another_store_that_answers_after_an_outage_must_know_the_ended_job(phase, is_stranger):
    shut_out = phases.ShutOut(Problem(Trouble.CLOSED_AS_SUCCESS))
    node = make_node(link={"is_stranger": is_stranger}, store_outlives_job=False)._replace(job_id=RECORD.job_id)
    play = Play(shut_out, node, record=RECORD._replace(phase=phase))
    play.run(event=events.Failed(OUTAGE, do.ReadRecord()))
    assert play.trouble is (Trouble.CLOSED if is_stranger and phase != SUCCEEDED else None)


@pytest.mark.parametrize("outcome", ["", FAILED])
@pytest.mark.parametrize("is_stranger", [False, True])
@pytest.mark.parametrize("knows_job", [False, True])
def test_a_success_on_a_store_that_may_be_new_is_not_believed(outcome, is_stranger, knows_job):
    node = make_node(link={"is_stranger": is_stranger}, store_outlives_job=False)
    node = node._replace(job_id=RECORD.job_id if knows_job else "an earlier job")
    shut_out = phases.ShutOut(Problem(Trouble.CLOSED, outcome=outcome))
    play = Play(shut_out, node, record=RECORD._replace(phase=SUCCEEDED)).run()
    assert play.trouble is (Trouble.CLOSED if outcome or (is_stranger and not knows_job) else None)
    assert play.one(do.ReadRound).living


@pytest.mark.parametrize("phase", ["starting", "concluding", "restarting", "ending", "joining"])
def test_a_signal_ends_a_node_in_any_phase(phase):
    """A node on which the others count tells them. Workers whose job is over are not stopped as for an error."""
    round, node = make_round(1), make_member(1)
    sequel = Sequel.END_OF_WORK if phase in ("ending", "concluding") else Sequel.ERROR
    order = StopOrder(Sequel.END_OF_WORK if phase == "ending" else Sequel.NEXT_ROUND)
    plays = {
        "starting": start(node, make_assignment(1)).run(phases.AwaitingDevices),
        "concluding": Play(phases.Concluding(round), node),
        "joining": enter(node).run(),
    }
    play = plays.get(phase, Play(phases.Stopping(order, phases.Returning(round), round), node))
    assert play.run(event=events.Aborted(15)).trouble is Trouble.ABORTED
    assert play.one(do.StopWorkers).order == StopOrder(sequel, received_signal=15)
    assert (play.did(do.WriteReport), play.did(do.AnnounceSignal)) == (phase != "joining", False)


@pytest.mark.parametrize("workers", [RUNNING, FAILED, "fatal", "no store"])
@pytest.mark.parametrize("restarts", [0, 1])
@pytest.mark.parametrize("is_called_back", [False, True])
def test_in_a_mixed_round_a_node_counts_its_own_failures(workers, restarts, is_called_back):
    node = make_member()._replace(restarts=restarts)
    news = News(RUNNING if workers == RUNNING else FAILED, fatal_exit=Failure() if workers == "fatal" else None)
    play = Play(phases.Mixed(WorkerStart(1, RANKS, ADDRESS, 0, 0)), node, news=news, is_reachable=workers != "no store")
    if workers != "no store":
        play.script.answers[do.AskAsPyTorch] = events.HandlerAnswered(is_called_back, is_closed=False)
    play.run(until_s=0.5)
    is_restart = is_called_back if workers == RUNNING else workers == FAILED and restarts == 0
    assert (play.did(do.RestartWorkers), play.node.has_had_workers) == (is_restart, True)
    assert play.node.restarts == restarts + (is_restart and workers == FAILED)
    assert play.all(do.EndMixedJob) == ([do.EndMixedJob(FAILED)] if workers == FAILED and restarts else [])
    assert play.script.is_closed == (workers == "fatal")
    assert play.did(do.ReturnResult) == (workers in ("no store", FAILED) and not is_restart)
    assert not play.did(do.UpdateRecord, do.WriteReport, do.EnterExitBarrier)
    assert not any(asked.whether_closed for asked in play.all(do.AskAsPyTorch))


@pytest.mark.parametrize("do_all_arrive", [False, True])
@pytest.mark.parametrize("is_called_back", [False, True])
@pytest.mark.parametrize("hosts_store", [False, True])
@pytest.mark.parametrize("is_closed", [False, True])
def test_in_a_mixed_round_a_finished_node_passes_pytorchs_barrier(
    do_all_arrive, is_called_back, hosts_store, is_closed
):
    """If the others do not arrive, the store's host stays until the run is closed."""
    node = make_member(link={"hosts_store": hosts_store})
    play = Play(phases.Mixed(WorkerStart(1, RANKS, ADDRESS, 0, 0)), node, news=News(SUCCEEDED))
    play.script.answers[do.AskAsPyTorch] = events.HandlerAnswered(is_called_back, is_closed)
    if not do_all_arrive:
        play.script.answers[do.PassBarrierAsPyTorch] = events.Failed(Problem(Trouble.INTERRUPTED))
    assert play.run(until_s=0.5).one(do.EnterExitBarrier)
    assert play.all(do.EndMixedJob) == ([do.EndMixedJob(SUCCEEDED)] if do_all_arrive else [])
    assert (play.did(do.RestartWorkers), play.node.restarts) == (is_called_back and not do_all_arrive, 0)
    assert play.did(do.ReturnResult) == (do_all_arrive or (not is_called_back and (is_closed or not hosts_store)))


@pytest.mark.parametrize("phase", ["", RUNNING, SUCCEEDED])
@pytest.mark.parametrize("has_joined", [None, False, True])
@pytest.mark.parametrize("hosts_store", [False, True])
@pytest.mark.parametrize("is_closed", [False, True])
@pytest.mark.parametrize("was_member", [False, True])
def test_the_host_ends_the_job_before_it_takes_the_store_away(phase, has_joined, hosts_store, is_closed, was_member):
    """A host that has only timed out before the first round closes nothing."""
    record = RECORD._replace(phase=phase) if phase else Record()
    node = (make_member if was_member else make_node)(link={"hosts_store": hosts_store, "has_joined": has_joined})
    play = Play(phases.Joining(), node, record=record, is_closed=is_closed).run(
        event=events.Released(was_signalled=True)
    )
    assert (play.did(do.Exit), play.elapsed_s, play.did(do.MarkStopped)) == (True, 0, was_member)
    assert not play.one(do.WatchAsStandby).is_on
    ends_job = hosts_store and not is_closed
    assert (play.script.record.cause == STORE_HOST_LEFT) == (ends_job and phase == RUNNING)
    closes = ends_job and (phase != "" or has_joined is not False)
    assert play.all(do.CloseRun) == ([do.CloseRun(SUCCEEDED if phase == SUCCEEDED else FAILED)] if closes else [])


@pytest.mark.parametrize("sequel", ["too few", "all exit", "the end", "closed", "outage", "signal"])
def test_a_host_that_has_left_stays_while_the_others_need_it(sequel):
    play = Play(phases.Leaving(at_once=False), make_member(link={"hosts_store": True}), living=MEMBER_IDS - {"id-a"})
    script, changed_s = play.script, play.run(until_s=2).elapsed_s
    assert (play.did(do.Leave), play.did(do.Exit)) == (True, False)
    script.living = frozenset({"id-b"}) if sequel in ("too few", "all exit") else script.living
    script.marked = frozenset(member.ticket for member in MEMBERS[: 3 if sequel == "all exit" else 2])
    script.record = RECORD._replace(phase=SUCCEEDED) if sequel == "the end" else RECORD
    script.is_closed, script.is_reachable = sequel == "closed", sequel != "outage"
    assert play.run(event=events.Aborted(15) if sequel == "signal" else None).did(do.Exit)
    stays_s = {"too few": LIMITS.grace_s, "outage": LIMITS.store_grace_s}.get(sequel, 0)
    assert play.elapsed_s - changed_s == pytest.approx(stays_s, rel=0.2, abs=1)
    assert play.did(do.Log)


@pytest.mark.parametrize("outcome", ENDED)
def test_a_run_is_closed_without_an_outcome_that_the_rendezvous_rejects(outcome):
    play = Play(phases.ClosingStore(), make_member()).run(event=events.OutcomeRejected(outcome))
    assert (play.all(do.CloseRun), play.did(do.Exit)) == ([do.CloseRun("")], True)


@pytest.mark.parametrize("was_signalled", [False, True])
@pytest.mark.parametrize("waited_s", [LIMITS.probe_s / 2, 2 * LIMITS.probe_s])
def test_a_first_signal_lets_a_leaving_node_tell_a_store_that_answers(was_signalled, waited_s):
    play = Play(phases.Leaving(was_signalled, START_TIME - waited_s), make_member()).run(event=events.Aborted())
    assert (play.did(do.Exit), play.did(do.MarkStopped)) == (True, not was_signalled and waited_s < LIMITS.probe_s)


@pytest.mark.parametrize("has_joined", [None, False])
@pytest.mark.parametrize("high", [1, 3])
def test_a_host_that_leaves_early_waits_one_last_call_for_the_others(has_joined, high):
    node = make_node(rules=Rules(1, high), link={"hosts_store": True, "has_joined": has_joined})
    play = Play(phases.Leaving(at_once=False), node, record=Record(), roster=Roster(), living=frozenset()).run()
    assert play.has_waited(LIMITS.last_call_s if has_joined is None and high > 1 else 0)


@pytest.mark.parametrize("reader", ["is cut off", "has left", "leaves soon", "has not finished"])
def test_the_host_waits_for_finished_nodes_to_learn_the_outcome(reader):
    member = MEMBERS[1]
    play = Play(phases.Hosting(), make_member(), record=RECORD._replace(phase=SUCCEEDED), roster=Roster((member,)))
    play.script.reports = {} if reader == "has not finished" else {member.ticket: FINISHED}
    if reader == "leaves soon":
        play.run(until_s=1)
    play.script.marked = frozenset({member.ticket} if reader in ("has left", "leaves soon") else ())
    assert play.run().has_waited({"is cut off": LIMITS.cut_off_reader_s, "leaves soon": 1}.get(reader, 0))
    assert play.script.record.phase == SUCCEEDED


@pytest.mark.parametrize("sign", [None, Sign.REFUSED, Sign.GUARD_WORD])
def test_a_neighbour_that_ends_during_a_regrouping_is_marked(sign):
    regrouping = phases.Regrouping(RUNNING, watched_ticket="ticket-b")
    play = Play(regrouping, make_member(), news=News(RUNNING, sign=sign))
    play.run(event=events.Failed(Problem(Trouble.TIMED_OUT)))
    assert play.all(do.MarkDead) == ([] if sign is None else [do.MarkDead("ticket-b", sign is Sign.GUARD_WORD)])
    assert play.script.reports == {"ticket-a": WITHDRAWN}


@pytest.mark.parametrize("name", ["a", "x", "y"])
@pytest.mark.parametrize("phase", [RUNNING, INTERRUPTED])
@pytest.mark.parametrize("sign", [None, Sign.REFUSED, Sign.GUARD_WORD])
def test_a_standby_witnesses_a_round_until_it_has_proof_of_a_stop(name, phase, sign):
    record, state = RECORD._replace(phase=phase), background.StandbyState(Rules(2, 3), name, Witness())
    read = events.RecordRead(record, START_TIME)
    assert background.step_standby(state, read, 0)[1] == ((do.ReadRound(record),) if phase == RUNNING else ())
    state, actions = background.step_standby(state, events.RoundRead(record, ROSTER), START_TIME)
    assert background.step_standby(state, read, 0) == (state, ())
    assert (state.witness, len(actions)) == ((Witness(), 0) if name == "a" else (("round", MEMBERS, START_TIME), 1))
    for watch in actions:
        assert isinstance(watch, do.WatchNeighbour)
        assert watch.neighbour is not None
        later, following = background.step_standby(state, News(RUNNING, sign=sign), 0)
        is_marked = do.MarkDead(watch.neighbour.member.ticket, is_proved=True) in following
        assert is_marked == (later.witness == Witness()) == (sign is Sign.GUARD_WORD)


@pytest.mark.parametrize("is_errand", [False, True])
def test_the_table_of_phases_allows_no_shortcut(is_errand):
    before = phases.Queuing(phases.Benched(), is_standby=True) if is_errand else phases.Arriving()
    assert life.may_follow(before, phases.Benched()) == is_errand
    assert not life.may_follow(before, phases.Running(make_round(), 0))


@pytest.mark.parametrize("is_member", [False, True])
@pytest.mark.parametrize("has_read_end", [False, True])
def test_the_error_names_the_node_that_was_lost(is_member, has_read_end):
    record = RECORD._replace(phase=FAILED, missing=(2,))
    phase = phases.Concluding(make_round(0, record)) if is_member else phases.ShutOut(Problem(Trouble.CLOSED))
    node = make_member()._replace(final_record=record if has_read_end else None)
    play = Play(phase, node, record=record, marked=frozenset({"ticket-c"})).run()
    assert "host-c" in play.one(do.RaiseError).problem.text


@pytest.mark.parametrize("left_s", [1.0, LIMITS.cut_off_reader_s])
def test_an_outage_does_not_prolong_the_wait_for_readers(left_s):
    play = Play(phases.AwaitingReaders(START_TIME + left_s), make_member(), is_reachable=False).run()
    assert (play.did(do.Exit), play.elapsed_s) == (True, left_s)


def list_updates(round_id):
    return [
        updates.EndRegrouping(round_id),
        updates.AskForSignOfLife(round_id, 1),
        updates.NoteSignal(round_id, 15),
        updates.ScheduleSignal(round_id, 15, 9.0),
        updates.NoteFatalExit(round_id, "a", Failure()),
    ]


@pytest.mark.parametrize("phase", [*ACTIVE, INTERRUPTED, *ENDED])
def test_a_late_update_changes_no_other_round(phase):
    record = RECORD._replace(phase=phase, doubt="token")
    for update in *list_updates("other"), updates.EndDoubt("other"):
        assert update(record) == record


@pytest.mark.parametrize("outcome", ENDED)
def test_a_late_update_changes_no_outcome(outcome):
    for update in list_updates("round"):
        assert update(RECORD._replace(phase=outcome)).phase == outcome


def test_a_late_update_changes_no_signal_that_is_announced():
    for update in list_updates("round"):
        assert update(RECORD._replace(signal_time=5.0, stop_signal=2)).stop_signal == 2


@pytest.mark.parametrize(
    ("share", "is_member", "has_guard_struck", "stops"),
    [(0.5, True, False, False), (1.5, True, False, True), (0.5, True, True, True), (0.5, False, False, True)],
)
def test_a_blocked_node_keeps_its_heartbeat_only_while_its_round_may_go_on(share, is_member, has_guard_struck, stops):
    heartbeat = background.decide_on_heartbeat(
        share * LIMITS.unnoticed_s, is_member=is_member, has_guard_struck=has_guard_struck
    )
    assert (heartbeat is background.Heartbeat.STOPS) == stops


@pytest.mark.parametrize(
    ("share", "is_member", "is_stale", "aborts"),
    [(0.5, False, False, False), (1.5, False, False, True), (1.5, True, False, False), (0.5, True, True, True)],
)
def test_a_closed_run_or_a_stale_round_ends_a_wait_for_ranks(share, is_member, is_stale, aborts):
    phase, wait = phases.Exchanging(phases.Joining(), is_coordinator=False), background.KeyWait()
    for now in 100.0, 100 + share * LIMITS.closed_run_s:
        wait = background.step_key_wait(wait, phase, Link(is_member=is_member), now, is_stale=is_stale)
    assert wait.must_abort == aborts
