"""A member in its round. ``node.py`` decides from an observation, and this module says when it observes what.

Each *look* begins with news of the workers, reads the record and the rendezvous, and decides. After a write or a report
the member looks again at once. Otherwise it waits for the next news, or its round is over.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from rallypoint.model.agent.job import FAILED, SUCCEEDED, messages
from rallypoint.model.agent.job.events import Decided
from rallypoint.model.agent.job.evidence import Evidence, Failure, needs_more_evidence
from rallypoint.model.agent.job.limits import poll_interval_s, roll_call_delay_s, silence_s
from rallypoint.model.agent.job.machine import obeying
from rallypoint.model.agent.job.machine.actions import (
    AwaitNews,
    BestEffort,
    CallRoll,
    DetectSave,
    EnterExitBarrier,
    ExamineWorkers,
    Listen,
    Log,
    RaiseError,
    ReadEvidence,
    ReadLiving,
    ReadMembership,
    ReadRecord,
    ReadRound,
    ReadSaveStatuses,
    ReplaceRecord,
    RetriedOnce,
    Trace,
    UpdateRecord,
    WriteEvidence,
    WriteReport,
    WriteSaveStatus,
)
from rallypoint.model.agent.job.machine.announcing import forward_signal
from rallypoint.model.agent.job.machine.common import (
    depart_finished,
    end_outage,
    end_work,
    remember_round,
    renew_lifetime,
    restart,
    ride_out,
)
from rallypoint.model.agent.job.machine.events import (
    Aborted,
    Done,
    Entered,
    Event,
    Failed,
    LivingRead,
    MembershipRead,
    News,
    ProbeEnded,
    RecordRead,
    RecordReplaced,
    Returned,
    RollCalled,
    RoundRead,
    SaveDetected,
    SaveStatusesRead,
    Woken,
    WorkersExamined,
)
from rallypoint.model.agent.job.machine.phases import (
    Concluding,
    Departing,
    Evicting,
    Look,
    Probing,
    Regrouping,
    Reporting,
    Returning,
    Round,
    Running,
)
from rallypoint.model.agent.job.machine.saving import (
    explain_wait,
    is_watching,
    note_published,
    observe_saves,
    publish_status,
)
from rallypoint.model.agent.job.machine.state import NodeState, Ready, enter, perform, sleep
from rallypoint.model.agent.job.machine.updates import NoteSignal
from rallypoint.model.agent.job.machine.values import Occupation, Problem, SaveStatus, SignOfLife, Trouble
from rallypoint.model.agent.job.node import (
    CALL_ROLL,
    DEPART,
    EXIT,
    REGROUP,
    REPORT,
    STAND_DOWN,
    WAIT,
    WRITE,
    Node,
    Observation,
    can_restart_wait,
    decide,
    gives_up_without_store,
    succeeds_without_store,
)
from rallypoint.model.agent.job.node import Action as Decision
from rallypoint.model.agent.job.record import ACTIVE, FINISHING, PRESENT, RUNNING, SUSPECTED, Member, Record, RollCall
from rallypoint.model.agent.job.state import STOPPED
from rallypoint.model.core.node_ids import processes_of

FINISHING_PROBES = 2  # They are spread over the grace period, so that no short outage hits them all.
MIN_ROLL_CALL_INTERVAL_S = 0.005
MAX_FALSE_ALARMS = 2  # After so many in a row, notifications are ignored. A broken connection sends them endlessly.


def step_running(phase: Running, event: Event, node: NodeState, now: float) -> Ready | None:
    match event:
        case News():
            return _take_news(phase, event, node, now)
        case MembershipRead(False, True) if phase.look is Look.IDLE and is_watching(phase.seen, node, now):
            return perform(phase, node, DetectSave())
        case MembershipRead(_, has_waiting_nodes) if phase.look is Look.IDLE:
            return _look(phase, node) if has_waiting_nodes else _end_look(phase, node, now)
        case RecordRead(record):
            node, renewal = renew_lifetime(node, event, phase.round.me.round_id)
            if phase.look is Look.RENEWING:
                return end_outage(_wait(phase, node, now), now).after(*renewal)
            return _obey(phase, node, now, record).after(*renewal, *forward_signal(phase.round, node, record))
        case LivingRead(living):
            return perform(phase, node._replace(has_seen_other_nodes=len(processes_of(living)) > 1), ReadMembership())
        case MembershipRead():
            return _observe(phase, node, now, event)
        case SaveDetected(is_saving, holding) if phase.look is Look.ANSWERING:
            answer = obeying.write_answer(node, phase.round.record.inquiry, is_saving=is_saving, holding=holding)
            return _look(phase, node).after(BestEffort(RetriedOnce(answer)))
        case SaveDetected(is_saving):
            status = SaveStatus.SAVING if is_saving else SaveStatus.NOT_SAVING
            return publish_status(phase, node, now, status) or _decide(phase, node, now)
        case Done(WriteSaveStatus(status=status)):
            return _decide(phase, note_published(node, status), now)
        case SaveStatusesRead(call):
            seen = observe_saves(phase.seen, event, node, now)
            return explain_wait(_take_roll_call(replace(phase, seen=seen), node, now, call), seen, event)
        case RoundRead(_, roster, living):
            if not node.link.is_member:
                living = _assume_living(phase, node, now, roster.members)
            elif phase.seen.newcomers and phase.seen.record.phase == RUNNING and node.rules.node_unit > 1:
                # A latecomer may have died. If it lives and completes a unit, the regrouping finds that out.
                living = living.difference(roster.latecomers)
            return perform(phase, node, CallRoll(roster.members, living))
        case RollCalled(RollCall() as call) if can_restart_wait(phase.seen, call):
            return perform(phase, node, ReadSaveStatuses(call))
        case RollCalled(RollCall() as call):
            return _take_roll_call(phase, node, now, call)
        case RollCalled():
            return _act(phase, node, now, Decision(DEPART if phase.round.me.leaving else WAIT))
        case WorkersExamined(evidence) if _lacks_failure(phase.round.me):
            return _look_again(_with_me(phase, failure=evidence.failure or Failure()), node)
        case WorkersExamined():
            return _answer_roll_call(phase, event, node, now)
        case Woken():
            return perform(phase, node, ExamineWorkers())
        case Done(WriteReport(report=report)):
            return _look(_with_me(phase, report=report), node)
        case Done(EnterExitBarrier()):
            return _look_again(phase, node)
        case RecordReplaced() | Returned():
            return _look(phase, node)
        case ProbeEnded(answer):
            return _end_look(_count_probe(phase, answer, now), node, now)
        case Entered():
            return _await_news(phase, node, now)
        case Failed(Problem(Trouble.UNREACHABLE)):
            return _go_on_without_store(phase, event, node, now)
    return None


def step_departing(phase: Departing, event: Event, node: NodeState, now: float) -> Ready | None:
    """Take a step of a node that is leaving its round.

    A node that has finished, and whose store the others need, stays in this phase until they have finished, too.
    That holds for the job's store and for the workers' store, and even after one SIGTERM.
    """
    me = phase.round.me
    match event:
        case Entered():
            workers = STOPPED if me.workers == RUNNING else me.workers
            ready = _look_again(_with_me(phase, workers=workers, leaving=True), node)
            if phase.signal and workers == STOPPED:
                return ready.after(UpdateRecord(NoteSignal(me.round_id, phase.signal)))
            return ready
        case Failed():
            return step_running(phase, event, node, now) or _end_departure(phase, node)
    return step_running(phase, event, node, now)


def _end_departure(phase: Departing, node: NodeState) -> Ready:
    return enter(Reporting(RaiseError(phase.problem)), node, "the others need nothing more from it")


def _with_me(phase: Running, **changes: Any) -> Running:
    return replace(phase, round=replace(phase.round, me=phase.round.me._replace(**changes)))


def _with_timers(phase: Running, **changes: float | None) -> Running:
    return replace(phase, timers=replace(phase.timers, **changes))


def _start(since: float | None, now: float) -> float:
    return now if since is None else since


def _elapsed(since: float | None, now: float) -> float:
    return now - _start(since, now)


def _lacks_failure(me: Node) -> bool:
    return me.workers == FAILED and me.failure is None


def _is_suspect(round: Round) -> bool:
    return round.record.phase == SUSPECTED and round.record.suspect == round.me.name


def _is_only_node(round: Round, node: NodeState) -> bool:
    return round.size == 1 and not node.has_seen_other_nodes


def _must_look_for_standbys(round: Round, node: NodeState, now: float) -> bool:
    """The rendezvous tells a member of no node for which its round has no room.

    So a run's only node looks for standbys every ``Limits.idle_poll_s``. Without any, it waits only briefly to record
    its success. A standby that has started after the last look then repeats the job when the store is back.
    """
    is_due = now >= node.standbys_read_at + node.limits.idle_poll_s
    return is_due and _is_only_node(round, node) and node.link.is_member and round.me.workers == RUNNING


def _is_barrier_over(phase: Running, node: NodeState, now: float) -> bool:
    return _elapsed(phase.timers.finished, now) > node.limits.barrier_s


def _assume_living(phase: Running, node: NodeState, now: float, members: tuple[Member, ...]) -> frozenset[str]:
    """Return the members that count as living in a run that was closed from outside.

    They send no heartbeats, so at first all of them count. A finished node that serves a store would then wait forever
    for a lost one. After the exit barrier it takes the others for missing, which makes it ask them for a sign of life.
    It exits with 1 if they give none for twice the workers' lifetime.

    ``set_closed()`` closes a run from outside, and so does a node of PyTorch that times out. The members may then
    finish their round, but no other round starts.
    """
    if phase.round.me.serves and phase.round.record.phase == FINISHING and _is_barrier_over(phase, node, now):
        return frozenset()
    return frozenset(member.rendezvous_id for member in members)


def _take_news(phase: Running, news: News, node: NodeState, now: float) -> Ready:
    if news.fatal_exit is not None:
        phase = _with_me(phase, fatal_exit=news.fatal_exit._replace(host=node.setup.label))
    if news.workers != STOPPED:
        phase = replace(phase, is_independent=news.occupation is Occupation.INDEPENDENT)
    round = phase.round
    if round.me.workers == RUNNING and news.workers == FAILED:
        node = node._replace(down_since=node.down_since or now)
        if news.has_guard_struck:
            return _cut_off(phase, node, now)
        if round.record.restarts >= node.setup.max_restarts and _may_peers_be_cut_off(round, node, now):
            return _follow_cut_off_peers(phase, node, now)
        return perform(_with_me(phase, workers=FAILED), node, ExamineWorkers(), reason="its workers have failed")
    if round.me.workers == RUNNING and news.workers == SUCCEEDED:
        phase = _with_timers(_with_me(phase, workers=SUCCEEDED), finished=now)
        return perform(phase, node, EnterExitBarrier(), reason="its workers have succeeded")
    if news.sign is not None:
        phase = replace(phase, false_alarms=phase.false_alarms + news.may_have_changed)
        return enter(Evicting(phase, news.sign, now), node, "the neighbour's socket is gone")
    if news.may_have_changed:
        return _look(phase, node, alarms=1)
    if phase.false_alarms or phase.look is not Look.IDLE:
        phase = replace(phase, false_alarms=0, look=Look.IDLE)
    is_idle = now < phase.idle_until and round.neighbour_lost_at is None
    if is_idle and decide(node.rules, round.me, Observation(round.record)).kind == WAIT:
        return perform(phase, node, ReadMembership())
    return _look(phase, node)


def _look_again(phase: Running, node: NodeState) -> Ready:
    return perform(phase, node, AwaitNews(0.0, has_workers=False))


def _look(phase: Running, node: NodeState, alarms: int = 0) -> Ready:
    phase = replace(phase, look=Look.OBSERVING, idle_until=0.0, false_alarms=phase.false_alarms + alarms)
    return perform(phase, node, Listen(), ReadRecord())


def _obey(phase: Running, node: NodeState, now: float, record: Record) -> Ready:
    round = phase.round
    if record.round_id != round.me.round_id or (round.me.leaving and obeying.must_leave(node, record)):
        return _take_record(phase, node, now, record)
    told = replace(phase, round=replace(round, record=record), changed_at=now)
    waited_s = now - phase.changed_at if record == round.record else 0.0
    if obeying.must_leave(node, record) and not obeying.awaits_end_of_step(record, round.me.workers, waited_s):
        answer = BestEffort(RetriedOnce(obeying.write_answer(node, is_leaving=True)))
        ready = Ready(told, node, (answer,), event=Aborted(problem=obeying.DRAINED), reason="an order names it")
    elif obeying.is_asked(round.record, record):
        ready = perform(replace(told, look=Look.ANSWERING, false_alarms=0), node, DetectSave())
    else:
        ready = _take_record(phase, node, now, record)
    return ready.after(*obeying.log_new_orders(round.record, record))


def _take_record(phase: Running, node: NodeState, now: float, record: Record) -> Ready:
    round = phase.round
    if record.round_id != round.me.round_id:
        phase = replace(phase, round=replace(round, later_record=record))
    elif record != round.record:
        phase = replace(phase, round=replace(round, record=record), changed_at=now, false_alarms=0)
    if record.round_id == round.me.round_id and record.phase in ACTIVE:
        if _must_look_for_standbys(round, node, now):
            return perform(phase, node._replace(standbys_read_at=now), ReadLiving())
        return perform(phase, node, ReadMembership())
    return _observe(phase, node, now, MembershipRead(is_stale=False, has_waiting_nodes=False))


def _observe(phase: Running, node: NodeState, now: float, membership: MembershipRead) -> Ready:
    round = phase.round
    has_evicted = round.neighbour_lost_at is not None
    is_broken = membership.is_stale or has_evicted
    if is_broken:
        round = replace(round, was_broken=True)
    seen = Observation(
        round.later_record or round.record,
        is_broken,
        newcomers=membership.has_waiting_nodes and not is_broken,
        barrier_over=_is_barrier_over(phase, node, now),
        settling=node.link.had_outage and not has_evicted,
    )
    phase = replace(phase, round=round, seen=seen)
    if seen.record.phase != RUNNING or round.later_record is not None:
        return _decide(phase, node, now)
    if seen.newcomers:
        return perform(phase, node, DetectSave())
    return publish_status(phase, node, now, SaveStatus.UNKNOWN) or _decide(phase, node, now)


def _decide(phase: Running, node: NodeState, now: float) -> Ready:
    round, seen = phase.round, phase.seen
    decision = decide(node.rules, round.me, seen)
    if decision.kind == CALL_ROLL and not round.me.leaving and is_watching(seen, node, now):
        assert node.save_wait is not None
        watch_s = min(node.limits.save_watch_s, node.limits.idle_poll_s)
        return _end_look(replace(phase, idle_until=node.save_wait.since + watch_s), node, now)
    if phase.look is Look.IDLE:  # The watch has just ended, and the record was read before it.
        return _look(phase, node)
    idle_until = now + node.limits.idle_poll_s if decision.kind == WAIT else 0.0
    phase = replace(phase, idle_until=idle_until)
    if decision.kind == CALL_ROLL:
        return _call_roll_when_due(phase, node, now)
    return _act(phase, node, now, decision).after(Trace(Decided(round.me, seen, decision)))


def _call_roll_when_due(phase: Running, node: NodeState, now: float) -> Ready:
    round, wanted = phase.round, phase.timers.roll_call_wanted
    is_urgent = _is_suspect(round) or round.neighbour_lost_at is not None or round.me.leaving
    if not is_urgent and _elapsed(wanted, now) < roll_call_delay_s(round.me.rank, round.size):
        return _end_look(_with_timers(phase, roll_call_wanted=_start(wanted, now)), node, now)
    read = ReadRound(round.record, living=node.link.is_member)
    return perform(_with_timers(phase, roll_call_wanted=None), node, read, reason="it calls the roll")


def _take_roll_call(phase: Running, node: NodeState, now: float, call: RollCall) -> Ready:
    me, record, grace_s = phase.round.me, phase.seen.record, node.limits.grace_s
    if record.phase == FINISHING and not node.link.is_member:
        # No heartbeat vouches for a member of a closed run, so no fault that its workers survive may span two probes.
        grace_s = max(grace_s, FINISHING_PROBES * node.limits.lifetime_s)
    is_suspected, is_new_loss = record.phase == SUSPECTED, bool(call.missing) and phase.timers.missing is None
    if is_suspected and node.rules.is_worker_failure(call) and not call.evidence:
        return perform(phase, node, ReadEvidence(call))
    phase = _with_timers(
        phase,
        suspected=_start(phase.timers.suspected, now) if is_suspected else None,
        missing=_start(phase.timers.missing, now) if node.rules.is_disturbed(call) else None,
    )
    missing_s = _elapsed(phase.timers.missing, now)
    is_probe_due = missing_s > grace_s * (phase.failed_probes + 1) / FINISHING_PROBES
    if record.phase == FINISHING and is_probe_due and phase.failed_probes < FINISHING_PROBES:
        others = tuple(rank for rank in call.missing if rank != me.rank)
        probing = Probing(phase, me.round_id, others, node.limits.finishing_probe_s)
        return enter(probing, node, "a round with finished nodes cannot regroup")
    is_grace_over = missing_s > grace_s and not (me.workers == RUNNING and phase.is_independent)
    if is_suspected:
        stop_s = max((call.members[rank].stop_timeout for rank in call.silent), default=0.0)
        is_grace_over = _elapsed(phase.timers.suspected, now) > silence_s(stop_s)
    seen = phase.seen._replace(call=call, grace_over=is_grace_over)
    decision = decide(node.rules, me, seen)
    ready = _act(phase, node, now, decision)
    goes_on_alone = decision.kind == WAIT and not is_suspected and not node.rules.can_form_round(call)
    if is_new_loss and goes_on_alone and me.rank not in call.missing and node.link.is_member:
        lost = messages.list_nodes([call.members[rank] for rank in call.missing])
        line = f"lost {lost}, and too few nodes remain for a new round; the workers go on for {grace_s:g} s"
        ready = ready.after(Log(line))
    return ready.after(Trace(Decided(me, seen, decision)))


def _count_probe(phase: Running, answer: SignOfLife, now: float) -> Running:
    """Note the result of asking the missing members for a sign of life.

    The grace period begins anew if all missing members have answered.
    """
    if answer is SignOfLife.GIVEN:
        return replace(_with_timers(phase, missing=now), failed_probes=0)
    return replace(phase, failed_probes=phase.failed_probes + 1) if answer is SignOfLife.MISSING else phase


def _act(phase: Running, node: NodeState, now: float, decision: Decision) -> Ready:
    if decision.kind == WAIT:
        return _end_look(phase, node, now)
    if decision.kind == WRITE:
        return perform(phase, node, ReplaceRecord(phase.seen.record, decision.record))
    if decision.kind == REPORT and decision.report == PRESENT:
        return perform(phase, node, ExamineWorkers(), reason="it answers the roll call")
    if decision.kind == REPORT:
        return perform(phase, node, WriteReport(node.member_ticket, decision.report))
    return end_outage(_leave_round(phase, node, now, decision.kind), now)


def _answer_roll_call(phase: Running, examined: WorkersExamined, node: NodeState, now: float) -> Ready:
    me, record, evidence = phase.round.me, phase.seen.record, examined.evidence
    may_fail_too = me.workers == RUNNING and not phase.seen.broken and evidence == Evidence()
    if may_fail_too and needs_more_evidence(record.root_cause, record.streak):
        since = _start(phase.timers.evidence_awaited, now)
        if now - since < node.limits.evidence_s:
            return _end_look(_with_timers(phase, evidence_awaited=since), node, now)
    if examined.was_killed and not phase.has_settled:
        until = now + node.limits.signal_settle_s
        return sleep(replace(phase, has_settled=True), node, until, "whoever has killed a worker may kill the agent")
    evidence = evidence._replace(failure=evidence.failure or me.failure)
    return perform(phase, node, WriteEvidence(node.member_ticket, evidence), WriteReport(node.member_ticket, PRESENT))


def _leave_round(phase: Running, node: NodeState, now: float, decision: str) -> Ready:
    round = phase.round
    if isinstance(phase, Departing):
        return _end_departure(phase, node)
    if decision == EXIT:
        return enter(Concluding(round), node, f"the job has {round.record.phase}")
    if decision == DEPART:
        return depart_finished(round, node)
    if decision == REGROUP and _is_lifetime_over(phase, node, now):
        return _cut_off(phase, node, now)
    if decision == REGROUP:
        regrouping = Regrouping(round.me.workers, watched_ticket=round.neighbour.member.ticket)
        return enter(regrouping, remember_round(node, round), "the rendezvous has broken")
    if round.neighbour_lost_at is not None:
        node = node._replace(down_since=min(round.neighbour_lost_at, node.down_since or now))
    return restart(Returning(round, stands_down=decision == STAND_DOWN), node, now, "the round is over")


def _end_look(phase: Running, node: NodeState, now: float) -> Ready:
    """Wait for the next look, but first read the record again if the workers' lifetime has run out.

    On a slow store, the requests of one look can outlast a short ``outage_timeout``. That is no outage.
    """
    if now >= node.stop_time:
        return perform(replace(phase, look=Look.RENEWING), node, ReadRecord())
    return end_outage(_wait(phase, node, now), now)


def _is_lifetime_over(phase: Running, node: NodeState, now: float) -> bool:
    return phase.round.me.workers == RUNNING and now >= node.stop_time


def _wait(phase: Running, node: NodeState, now: float) -> Ready:
    return _cut_off(phase, node, now) if _is_lifetime_over(phase, node, now) else _await_news(phase, node, now)


def _await_news(phase: Running, node: NodeState, now: float) -> Ready:
    round = phase.round
    seconds = poll_interval_s(round.size)
    if isinstance(phase, Departing):
        ready = perform(replace(phase, has_told=True), node, AwaitNews(seconds, has_workers=False))
        line = "the other nodes still need this node's store; send the signal again to exit now"
        return ready if phase.has_told else ready.after(Log(line))
    if _is_suspect(round):  # Nobody is notified of the answers to a roll call, so it looks often at first.
        seconds = min(seconds, max(MIN_ROLL_CALL_INTERVAL_S, (now - phase.changed_at) / 2))
    heeds_notifications = phase.false_alarms <= MAX_FALSE_ALARMS and round.record.phase in ACTIVE
    return perform(phase, node, AwaitNews(seconds, heeds_notifications, round.record.phase == FINISHING))


def _cut_off(phase: Running, node: NodeState, now: float) -> Ready:
    """Stop the workers, because the node has had no contact with the store for ``outage_timeout``.

    Outages that follow each other closely add up to one. A pending request can delay the workers' signal by some
    seconds, which count against ``--shutdown-timeout``.

    A machine that was suspended for longer than ``outage_timeout`` reports such an outage when it wakes. If it was a
    standby, its first workers are killed. All workers then restart, which does not count against ``--max-restarts``.
    """
    line = (
        f"no contact with {node.setup.store_name} for {node.limits.outage_s:g} s (outage_timeout), "
        "so the job may go on elsewhere: the workers of this node stop, and it joins again when the store is back"
    )
    ready = restart(Returning(phase.round, withdraws=True), node, now, "the workers' lifetime is over")
    return ready.after(Log(line, "WARNING"))


def _may_peers_be_cut_off(round: Round, node: NodeState, now: float) -> bool:
    """Return whether the outage has lasted so long that other members may have stopped their workers.

    Members reach their ``outage_timeout`` one after the other, and the first one breaks all collectives.
    """
    return round.size > 1 and node.outage_since is not None and now >= node.stop_time - node.limits.outage_spread_s()


def _follow_cut_off_peers(phase: Running, node: NodeState, now: float) -> Ready:
    """Leave the round because of the outage, and join again when the store is back.

    A node with a restart left leaves this to the roll call. One without would give up before the store is back.
    """
    line = (
        f"no contact with {node.setup.store_name} for {now - node.renewed_at:.0f} s, so the workers may have failed "
        "because another node has reached its outage_timeout: this node joins again when the store is back"
    )
    ready = restart(Returning(phase.round, withdraws=True), node, now, "the lifetime of its peers may be over")
    return ready.after(Log(line, "WARNING"))


def _go_on_without_store(phase: Running, failed: Failed, node: NodeState, now: float) -> Ready | None:
    round, me = phase.round, phase.round.me
    limit_s = node.limits.max_outage_s if me.workers == RUNNING else node.limits.join_s
    restarts_left, is_only_node = node.setup.max_restarts - round.record.restarts, _is_only_node(round, node)
    if gives_up_without_store(me, restarts_left, _is_barrier_over(phase, node, now), is_only_node=is_only_node):
        is_needed = me.serves and me.workers == SUCCEEDED
        limit_s = 0.0 if me.leaving and not is_needed else node.limits.store_grace_s
    ready = ride_out(failed, _wait(phase, node, now), now, limit_s)
    if ready is None and succeeds_without_store(me, round.record):
        if is_only_node:
            line = f"the job has succeeded, but {node.setup.store_name} cannot record that: {failed.problem.text}"
            return end_work(round, node, "it is the run's only node").after(Log(line, "WARNING"))
        line = f"the workers of this node have succeeded, but the job's outcome is unknown: {failed.problem.text}"
        return depart_finished(round, node).after(Log(line, "WARNING"))
    return ready
