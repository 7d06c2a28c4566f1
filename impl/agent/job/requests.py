"""Performs the machine's actions on the job's keys and on the rendezvous. Each returns its answer, or None for Done."""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence

from rallypoint.impl.agent.job.record import JobStore
from rallypoint.impl.core.handler import EXIT_COUNT_KEY, AnyHandler
from rallypoint.impl.core.rendezvous import AnyRendezvous
from rallypoint.model.agent.job.assignments import LastRound, find_absent, needs_roll_call
from rallypoint.model.agent.job.fates import NO_FATES, find_missing
from rallypoint.model.agent.job.machine.actions import (
    AskAsPyTorch,
    AwaitNotification,
    CallRoll,
    CloseRun,
    CountMembers,
    DeleteRound,
    EndMixedJob,
    Expire,
    ForgetEarlierRounds,
    KeyAction,
    Leave,
    Listen,
    MarkDead,
    MarkStopped,
    PostRefusal,
    ProbeStore,
    ReadClosed,
    ReadEvidence,
    ReadExitBarrier,
    ReadLastRound,
    ReadLiving,
    ReadMarks,
    ReadMembership,
    ReadPorts,
    ReadRecord,
    ReadRivals,
    ReadRound,
    ReadSaveStatuses,
    ReplacePorts,
    ReplaceRecord,
    RunAction,
    UpdateRecord,
    WriteAnswer,
    WriteEvidence,
    WriteReport,
    WriteRoster,
    WriteSaveStatus,
)
from rallypoint.model.agent.job.machine.events import (
    ClosedRead,
    Event,
    ExitBarrierRead,
    HandlerAnswered,
    LastRoundRead,
    LivingRead,
    MarksRead,
    MembersCounted,
    MembershipRead,
    OutcomeRejected,
    PortsRead,
    PortsReplaced,
    RecordRead,
    RecordReplaced,
    RecordUpdated,
    RollCalled,
    RoundRead,
    SaveStatusesRead,
)
from rallypoint.model.agent.job.ranks import Offer
from rallypoint.model.agent.job.roster import Roster


def perform_on_keys(action: KeyAction, job: JobStore, rendezvous: AnyRendezvous) -> Event | None:
    match action:
        case Listen():
            job.watch_record()
        case ReadRecord():
            asked_at = time.monotonic()
            return RecordRead(job.read_record(), asked_at)
        case ProbeStore():
            job.probe()
        case AwaitNotification(seconds):
            job.await_change(seconds)
        case ReplaceRecord(before, after):
            return RecordReplaced(job.replace_record(before, after))
        case UpdateRecord(change):
            return RecordUpdated(job.update_record(change))
        case ReadRound():
            return read_round(action, job, rendezvous)
        case ReadLastRound(offers):
            return LastRoundRead(_read_last_round(offers, job, rendezvous), secrets.token_hex(6), time.time())
        case CountMembers():
            return MembersCounted(len(job.read_roster(job.read_record().round_id).members))
        case CallRoll(members, living):
            return RollCalled(job.call_roll(Roster(members), living), living)
        case ReadEvidence(call):
            return RollCalled(call._replace(evidence=job.read_evidence(call.members)))
        case WriteEvidence(ticket, evidence):
            job.write_evidence(ticket, evidence)
        case WriteReport(ticket, report):
            job.write_report(ticket, report)
        case WriteAnswer(answer):
            job.write_answer(answer)
        case WriteSaveStatus(ticket, status):
            job.write_save_status(ticket, status)
        case ReadSaveStatuses(call):
            return SaveStatusesRead(call, job.read_save_statuses(call.members))
        case MarkDead(ticket, is_proved):
            job.mark_dead(ticket, is_proved=is_proved)
        case MarkStopped(ticket):
            job.mark_stopped(ticket)
        case ReadMarks(tickets):
            return MarksRead(tuple(sorted(set(tickets) - job.find_marked(tickets))))
        case WriteRoster(round_id, roster):
            job.write_roster(round_id, roster)
        case DeleteRound(round_id, tickets):
            job.delete_roster(round_id)
            job.delete_reports(tickets)
        case ForgetEarlierRounds(tickets):
            job.delete_reports(tickets)
            rendezvous.forget_earlier_rounds()
        case ReadPorts():
            return PortsRead(job.read_ports())
        case ReplacePorts(ports):
            return PortsReplaced(ports, job.replace_ports(ports))
    return None


def read_round(read: ReadRound, job: JobStore, rendezvous: AnyRendezvous) -> RoundRead:
    roster = job.read_roster(read.record.round_id)
    read_living = rendezvous.living_rivals if isinstance(read, ReadRivals) else rendezvous.living_nodes
    return RoundRead(
        read.record,
        roster,
        read_living() if read.living else frozenset(),
        job.find_stopped(read.record, roster) if read.stopped else (),
        frozenset(job.find_marked([member.ticket for member in roster.members]) if read.marked else ()),
        job.read_fates(find_missing(read.record, roster)) if read.fates else NO_FATES,
    )


def _read_last_round(offers: Sequence[Offer], job: JobStore, rendezvous: AnyRendezvous) -> LastRound:
    record = job.read_record()
    roster, living = job.read_roster(record.round_id), rendezvous.living_nodes()
    call = job.call_roll(roster, living) if needs_roll_call(record) else None
    absent = find_absent(roster, offers)
    return LastRound(record, roster, living, call, job.find_stopped(record, roster, offers), job.read_fates(absent))


def perform_on_run(action: RunAction, handler: AnyHandler) -> Event | None:
    rendezvous = handler.rendezvous
    match action:
        case ReadMembership():
            status = handler.membership_status()
            return MembershipRead(status.stale, bool(status.waiting))
        case ReadLiving():
            return LivingRead(rendezvous.living_nodes())
        case ReadClosed():
            return ClosedRead(rendezvous.is_closed())
        case ReadExitBarrier():
            return ExitBarrierRead(rendezvous.has_round_key(EXIT_COUNT_KEY))
        case Leave():
            rendezvous.leave()
        case Expire(rendezvous_id):
            rendezvous.expire(rendezvous_id)
        case PostRefusal():
            rendezvous.post_refusal()
        case CloseRun(outcome):
            if not rendezvous.is_closed() and not handler.end_job(outcome) and action.can_be_rejected:
                return OutcomeRejected(outcome)
        case EndMixedJob(outcome):
            handler.end_job(outcome)
        case AskAsPyTorch(whether_closed):
            return HandlerAnswered(handler.num_nodes_waiting() > 0, whether_closed and handler.is_closed())
    return None
