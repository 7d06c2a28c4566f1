"""How a node ends: its exit code, a round under PyTorch's rules, and for how long the store's host stays."""

from __future__ import annotations

from dataclasses import replace

from rallypoint.model.job import FAILED, SUCCEEDED
from rallypoint.model.job.evidence import Failure
from rallypoint.model.job.fencing import Sign
from rallypoint.model.job.identity import Launch
from rallypoint.model.job.machine import actions as do
from rallypoint.model.job.machine import background, events, life, phases, updates
from rallypoint.model.job.machine.events import News
from rallypoint.model.job.machine.values import Link, Problem, Sequel, StopOrder, Trouble, Witness, WorkerStart
from rallypoint.model.job.record import (
    ACTIVE,
    ENDED,
    FINISHED,
    FINISHING,
    INTERRUPTED,
    REGROUPING,
    RUNNING,
    STORE_HOST_LEFT,
    WITHDRAWN,
    Record,
)
from rallypoint.model.job.roster import Roster
from rallypoint.model.job.rules import Rules
from rallypoint.testing.contracts.contract import for_all
from rallypoint.testing.contracts.job.entering import RANKS, enter, start
from rallypoint.testing.contracts.job.functions import PHASES
from rallypoint.testing.contracts.job.scripted import (
    ADDRESS,
    LIMITS,
    MEMBER_IDS,
    MEMBERS,
    OUTAGE,
    RECORD,
    ROSTER,
    START_TIME,
    Play,
    make_assignment,
    make_member,
    make_node,
    make_round,
)

LAUNCH = Launch("r", ("train",))


@for_all(outcome=ENDED, workers=(RUNNING, "fail meanwhile", FAILED))
def a_member_exits_with_the_outcome_of_its_job(
    outcome: str, workers: str, was_broken: bool, hosts_store: bool, is_reachable: bool
) -> None:
    """After a failure, running workers get a moment to fail with their own error, which is then the node's."""
    round = make_round(0, RECORD._replace(phase=outcome), workers=FAILED if workers == FAILED else RUNNING)
    node = make_member(link={"hosts_store": hosts_store}, store_outlives_job=not hosts_store)
    play = Play(phases.Concluding(replace(round, was_broken=was_broken)), node, is_reachable=is_reachable)
    play.script.news = News(RUNNING if workers == RUNNING else FAILED)
    play.script.answers[do.StopWorkers] = events.WorkersStopped(had_failed=workers != RUNNING)
    line = play.run().one(do.Log)
    assert line.line.startswith(f"the job has {outcome}")
    assert line.level == ("INFO" if outcome == SUCCEEDED else "ERROR")
    assert (play.one(do.CloseRun).outcome, play.one(do.StopWorkers).order.sequel) == (outcome, Sequel.END_OF_WORK)
    assert play.trouble is (Trouble.CLOSED if outcome == FAILED and workers == RUNNING else None)
    assert all(error.has_failed_elsewhere for error in play.all(do.RaiseError))
    if outcome == FAILED:
        assert play.has_waited({RUNNING: LIMITS.traceback_s, FAILED: 0}.get(workers, 0.1))
    elif hosts_store:
        assert play.elapsed_s == (LIMITS.late_reader_s if was_broken else 0)
    else:
        assert play.elapsed_s == (0 if is_reachable else LIMITS.join_s)


@for_all(
    phase=(RUNNING, SUCCEEDED, FAILED),
    kind=(Trouble.CLOSED, Trouble.CLOSED_AS_SUCCESS),
    doubt=("none", "predecessor", "came late", "other command", "finished before", "failed workers"),
)
def a_node_that_is_shut_out_succeeds_only_with_its_own_job(phase: str, kind: Trouble, doubt: str) -> None:
    """The record has the last word, unless it is that of a job which was over before this node's began."""
    record = RECORD._replace(phase=phase)
    node = make_node(launch=Launch("r", ("other",)) if doubt == "other command" else LAUNCH)._replace(
        predecessor=record if doubt in ("predecessor", "came late") else Record(),
        came_late=doubt == "came late",
        finished_before=doubt == "finished before",
        had_workers_failed=doubt == "failed workers",
    )
    play = Play(phases.Joining(), node, record=record, roster=Roster(MEMBERS, (LAUNCH,)))
    play.run(event=events.Failed(Problem(kind)))
    if phase == RUNNING or doubt == "predecessor":
        succeeds = kind is Trouble.CLOSED_AS_SUCCESS and doubt in ("none", "predecessor", "other command")
    else:
        succeeds = phase == SUCCEEDED and doubt not in ("other command", "finished before")
    assert play.all(do.ReturnResult) == ([do.ReturnResult(was_needed=False)] if succeeds else [])
    assert play.count_lines("not needed") == succeeds
    assert not play.did(do.CloseRun)
    for error in play.all(do.RaiseError):
        assert ("the job has failed" in error.problem.text) == (phase == FAILED and doubt != "predecessor")
        assert phase != FAILED or ("A new job needs" in error.problem.text) == (doubt == "came late")


@for_all()
def an_outcome_that_a_node_has_read_outlasts_the_store(has_read: bool, store_outlives_job: bool) -> None:
    final = RECORD._replace(phase=SUCCEEDED)
    node = make_node(store_outlives_job=store_outlives_job)._replace(final_record=final if has_read else None)
    play = Play(phases.ShutOut(Problem(Trouble.CLOSED)), node, is_reachable=False).run()
    assert play.trouble is (None if has_read else Trouble.UNREACHABLE)
    patience_s = 0 if has_read else LIMITS.linger_s
    assert play.elapsed_s == (LIMITS.join_s if store_outlives_job else patience_s)


@for_all(phase=(RUNNING, SUCCEEDED))
def a_store_that_answers_again_must_still_know_the_ended_job(phase: str, has_roster: bool) -> None:
    shut_out = phases.ShutOut(Problem(Trouble.CLOSED_AS_SUCCESS))
    roster = ROSTER if has_roster else ROSTER._replace(members=())
    play = Play(shut_out, make_node(store_outlives_job=False), record=RECORD._replace(phase=phase), roster=roster)
    play.run(event=events.Failed(OUTAGE, do.ReadRecord()))
    assert play.trouble is (None if phase == SUCCEEDED and has_roster else Trouble.UNREACHABLE)


@for_all(outcome=("", FAILED))
def a_success_on_a_store_that_may_be_new_is_not_believed(outcome: str, is_stranger: bool, knows_job: bool) -> None:
    node = make_node(link={"is_stranger": is_stranger}, store_outlives_job=False)
    node = node._replace(job_id=RECORD.job_id if knows_job else "an earlier job")
    shut_out = phases.ShutOut(Problem(Trouble.CLOSED, outcome=outcome))
    play = Play(shut_out, node, record=RECORD._replace(phase=SUCCEEDED)).run()
    assert play.trouble is (Trouble.CLOSED if outcome or (is_stranger and not knows_job) else None)
    assert play.one(do.ReadRound).living


@for_all(phase=("starting", "concluding", "restarting", "ending", "joining"))
def a_signal_ends_a_node_in_any_phase(phase: str) -> None:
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


@for_all(workers=(RUNNING, FAILED, "fatal", "no store"), restarts=(0, 1))
def in_a_mixed_round_a_node_counts_its_own_failures(workers: str, restarts: int, is_called_back: bool) -> None:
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


@for_all()
def in_a_mixed_round_a_finished_node_passes_pytorchs_barrier(
    do_all_arrive: bool, is_called_back: bool, hosts_store: bool, is_closed: bool
) -> None:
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


@for_all(phase=("", RUNNING, SUCCEEDED), has_joined=(None, False, True))
def the_host_ends_the_job_before_it_takes_the_store_away(
    phase: str, has_joined: bool | None, hosts_store: bool, is_closed: bool, was_member: bool
) -> None:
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


@for_all(sequel=("too few", "all exit", "the end", "closed", "outage", "signal"))
def a_host_that_has_left_stays_while_the_others_need_it(sequel: str) -> None:
    play = Play(phases.Leaving(at_once=False), make_member(link={"hosts_store": True}), living=MEMBER_IDS - {"id-a"})
    script, changed_s = play.script, play.run(until_s=2).elapsed_s
    assert (play.did(do.Leave), play.did(do.Exit)) == (True, False)
    script.living = frozenset({"id-b"}) if sequel in ("too few", "all exit") else script.living
    script.marked = frozenset(member.ticket for member in MEMBERS[: 3 if sequel == "all exit" else 2])
    script.record = RECORD._replace(phase=SUCCEEDED) if sequel == "the end" else RECORD
    script.is_closed, script.is_reachable = sequel == "closed", sequel != "outage"
    assert play.run(event=events.Aborted(15) if sequel == "signal" else None).did(do.Exit)
    assert play.has_waited(changed_s + {"too few": LIMITS.grace_s - 0.5, "outage": LIMITS.store_grace_s}.get(sequel, 0))
    assert play.count_lines("keeps hosting") == 1


@for_all(outcome=ENDED)
def a_run_is_closed_without_an_outcome_that_the_rendezvous_rejects(outcome: str) -> None:
    play = Play(phases.ClosingStore(), make_member()).run(event=events.OutcomeRejected(outcome))
    assert (play.all(do.CloseRun), play.did(do.Exit)) == ([do.CloseRun("")], True)


@for_all(waited_s=(0.1, 0.3))
def a_first_signal_lets_a_leaving_node_tell_a_store_that_answers(was_signalled: bool, waited_s: float) -> None:
    play = Play(phases.Leaving(was_signalled, START_TIME - waited_s), make_member()).run(event=events.Aborted())
    assert (play.did(do.Exit), play.did(do.MarkStopped)) == (True, not was_signalled and waited_s < LIMITS.probe_s)


@for_all(has_joined=(None, False), high=(1, 3))
def a_host_that_leaves_early_waits_one_last_call_for_the_others(has_joined: bool | None, high: int) -> None:
    node = make_node(rules=Rules(1, high), link={"hosts_store": True, "has_joined": has_joined})
    play = Play(phases.Leaving(at_once=False), node, record=Record(), roster=Roster(), living=frozenset()).run()
    assert play.has_waited(LIMITS.last_call_s if has_joined is None and high > 1 else 0)


@for_all(reader=("is cut off", "has left", "leaves soon", "has not finished", "is of an early release"))
def the_host_waits_for_finished_nodes_to_learn_the_outcome(reader: str) -> None:
    member = MEMBERS[1]._replace(lifetime=0.0) if reader == "is of an early release" else MEMBERS[1]
    play = Play(phases.Hosting(), make_member(), record=RECORD._replace(phase=SUCCEEDED), roster=Roster((member,)))
    play.script.reports = {} if reader == "has not finished" else {member.ticket: FINISHED}
    if reader == "leaves soon":
        play.run(until_s=1)
    play.script.marked = frozenset({member.ticket} if reader in ("has left", "leaves soon") else ())
    assert play.run().has_waited({"is cut off": LIMITS.cut_off_reader_s, "leaves soon": 1}.get(reader, 0))
    assert play.script.record.phase == SUCCEEDED


@for_all(sign=(None, Sign.REFUSED, Sign.GUARD_WORD))
def a_neighbour_that_ends_during_a_regrouping_is_marked(sign: Sign | None) -> None:
    regrouping = phases.Regrouping(RUNNING, watched_ticket="ticket-b")
    play = Play(regrouping, make_member(), news=News(RUNNING, sign=sign))
    play.run(event=events.Failed(Problem(Trouble.TIMED_OUT)))
    assert play.all(do.MarkDead) == ([] if sign is None else [do.MarkDead("ticket-b", sign is Sign.GUARD_WORD)])
    assert play.script.reports == {"ticket-a": WITHDRAWN}


@for_all(phase=PHASES)
def a_late_update_leaves_the_record_alone(phase: str, is_own: bool, is_announced: bool) -> None:
    """It changes no other round, no outcome and no signal that is announced."""
    record = RECORD._replace(phase=phase, doubt="round", signal_time=5.0 * is_announced, stop_signal=2 * is_announced)
    own = "round" if is_own else "other"
    applies = {
        updates.EndDoubt(own): True,
        updates.EndRegrouping(own): phase == REGROUPING,
        updates.AskForSignOfLife(own, 1): phase in ACTIVE,
        updates.NoteSignal(own, 15): not is_announced,
        updates.ScheduleSignal(own, 15, 9.0): phase in (RUNNING, FINISHING) and not is_announced,
        updates.NoteFatalExit(own, "a", Failure()): phase not in ENDED,
    }
    for update, is_due in applies.items():
        assert callable(update)
        assert (update(record) != record) == (is_own and is_due)


@for_all(name=("a", "x", "y"), phase=(RUNNING, INTERRUPTED), sign=(None, Sign.REFUSED, Sign.GUARD_WORD))
def a_standby_witnesses_a_round_until_it_has_proof_of_a_stop(name: str, phase: str, sign: Sign | None) -> None:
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


@for_all(share=(0.5, 1.5))
def no_node_is_blocked_for_ever(share: float, is_member: bool, has_guard_struck: bool, is_stale: bool) -> None:
    """A blocked member keeps its heartbeat only while its round may go on, and a closed run ends a wait for ranks."""
    overdue_s, closed_s = share * LIMITS.unnoticed_s, share * LIMITS.closed_run_s
    heartbeat = background.decide_on_heartbeat(overdue_s, is_member=is_member, has_guard_struck=has_guard_struck)
    assert (heartbeat is not background.Heartbeat.STOPS) == (is_member and not has_guard_struck and share < 1)
    exchanging = phases.Exchanging(phases.Joining(), is_coordinator=False)
    for phase in (exchanging, phases.Running(make_round(), 0)):
        wait = background.KeyWait()
        for now in (100.0, 100 + closed_s / 2, 100 + closed_s):
            wait = background.step_key_wait(wait, phase, Link(is_member=is_member), now, is_stale=is_stale)
        assert wait.must_abort == (is_stale or (share > 1 and not is_member and phase is exchanging))


@for_all()
def the_table_of_phases_allows_no_shortcut(is_errand: bool) -> None:
    before = phases.Queuing(phases.Benched(), is_standby=True) if is_errand else phases.Arriving()
    assert life.may_follow(before, phases.Benched()) == is_errand
    assert not life.may_follow(before, phases.Running(make_round(), 0))


@for_all()
def the_last_line_says_how_a_node_was_lost(is_member: bool, has_read_end: bool) -> None:
    record = RECORD._replace(phase=FAILED, missing=(2,))
    phase = phases.Concluding(make_round(0, record)) if is_member else phases.ShutOut(Problem(Trouble.CLOSED))
    node = make_member()._replace(final_record=record if has_read_end else None)
    play = Play(phase, node, record=record, marked=frozenset({"ticket-c"})).run()
    assert "lost host-c (connection reset)" in play.one(do.RaiseError).problem.text


@for_all(left_s=(1.0, LIMITS.cut_off_reader_s))
def an_outage_does_not_prolong_the_wait_for_readers(left_s: float) -> None:
    play = Play(phases.AwaitingReaders(START_TIME + left_s), make_member(), is_reachable=False).run()
    assert (play.did(do.Exit), play.elapsed_s) == (True, left_s)
