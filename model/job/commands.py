"""Every decision of the commands ``drain``, ``restart`` and ``stop``. ``machine/obeying.py`` is the nodes' side.

A command first writes an *inquiry* into the job's record, which every node reads anyway. Each node answers under a key
of its own, and so shows who it is and that it can obey. Then the command replaces the inquiry by an *order*, with a
compare-and-set. So an order rests on answers that were given after all earlier orders, and two commands need no lock.

An order changes the record only as a member could: it announces a signal, and ends the round or the job. It names
agents and not hosts, and the next round's record does not inherit it.

The command looks at the job, calls ``step``, writes the record if the step has one, and looks again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum
from typing import NamedTuple

from rallypoint.model.job import FAILED
from rallypoint.model.job.fates import find_missing
from rallypoint.model.job.limits import DEFAULT_LIMITS, STOP_MARGIN_S
from rallypoint.model.job.node_ids import process_of
from rallypoint.model.job.ranks import natural_key
from rallypoint.model.job.record import (
    ACTIVE,
    DRAIN,
    ENDED,
    FINISHING,
    RESTART,
    RUNNING,
    STOP,
    STOPPED_BY_OPERATOR,
    Label,
    Order,
    Record,
    interrupted,
    roll_call,
)
from rallypoint.model.job.roster import Roster
from rallypoint.model.job.rules import Rules
from rallypoint.model.text import count_nodes, list_names

SIGTERM = 15
ANSWER_S = 20.0  # It is longer than a dead node keeps its heartbeat by default.
REPEAT_S = 6.0  # An inquiry is repeated after this time, because a node tries only once to answer it.
SAVE_POLL_INTERVAL_S = 1.0
_NOBODY = ""  # It stands among the silent nodes while no node lives.


class Command(NamedTuple):
    """What the operator has asked for. ``kind`` is DRAIN, RESTART or STOP, and the last two fields are for DRAIN."""

    kind: str
    timeout_s: float
    """The command waits this long for its effect. It may spend half of that on a checkpoint that is being written."""
    host: str = ""
    is_forced: bool = False


class Answer(NamedTuple):
    """What a node stores in reply to an ``inquiry``, or when it ``is_leaving`` because of an order."""

    inquiry: str
    node: str
    rendezvous_id: str
    label: Label
    hosts_store: bool = False
    is_notified: bool = False
    predecessor: str = ""
    """The id of a job that was already over when the node started."""
    is_saving: bool = False
    can_leave: bool = True
    """Only a signal can end the wait of a standby, so its agent must be the one that handles SIGTERM."""
    is_leaving: bool = False


class Observation(NamedTuple):
    """What a command has read. ``answers`` are by process, and may belong to any inquiry."""

    record: Record
    roster: Roster
    living: frozenset[str]
    """The rendezvous ids of all nodes, standbys included."""
    is_closed: bool
    answers: Mapping[str, Answer]
    stopped: frozenset[str]
    """In a stopped job: the tickets of the members whose workers are known to have ended."""
    now: float
    wall_time: float


class Progress(NamedTuple):
    """What a command remembers between two looks."""

    first: Observation | None = None
    """It defines the job and the agents that the command is meant for."""
    silent_since: Mapping[tuple[str, str], float] = {}
    """By round and process: since when a node has not answered."""
    asked_at: float = 0.0
    targets: tuple[Answer, ...] = ()
    """The agents that are to be drained."""
    left: tuple[Answer, ...] = ()
    """What those of them have answered that obey."""
    ends_round: int = 0
    """The round that this command may have ended, if it expects another one."""
    stopped_at: float | None = None
    """When the job was first known to be stopped."""


class Verdict(Enum):
    WAIT = "wait"
    DONE = "done"
    FAILED = "failed"


class Step(NamedTuple):
    """``text`` says what the command waits for, or how it has ended. ``record`` is to replace the observed one."""

    verdict: Verdict
    text: str
    progress: Progress
    record: Record | None = None


def find_awaited_answers(progress: Progress, record: Record, living: Collection[str]) -> set[str]:
    """Return the processes whose answers the next step needs."""
    ids = [*(living if record.inquiry else ()), *(target.rendezvous_id for target in progress.targets)]
    return set(map(process_of, ids))


def step(command: Command, progress: Progress, seen: Observation, token: str) -> Step:
    """Return the next step of a command. ``token`` has never been used."""
    record = seen.record
    first = progress.first or seen
    progress = _note_leaving(progress._replace(first=first), seen)
    if not first.record.job_id:
        why = "no round has started yet, or the job has nodes of PyTorch or of an early release"
        return _fail(progress, f"the run takes no commands: {why}. Send SIGTERM to its agents instead")
    if not record.job_id:
        return _wait(progress, "the store has lost the job's record")
    if record.job_id != first.record.job_id:
        return _fail(progress, "the job has ended, and another one has taken its id")
    if command.kind == STOP and record.cause == STOPPED_BY_OPERATOR:
        return _await_stop(progress, seen)
    if _have_all_left(progress):
        return _await_departure(progress, seen)
    if record.phase in ENDED or seen.is_closed:
        return _fail(progress, _describe_end(record))
    if command.kind == RESTART and 0 < progress.ends_round < record.round:
        return Step(Verdict.DONE, f"the workers are restarted{_describe_round(seen)}", progress)
    if command.kind != STOP and record.phase == FINISHING:
        return _fail(progress, "the workers of some nodes have finished, and another round would repeat their work")
    if awaited := _describe_pending_order(command, progress, seen):
        return _wait(progress, awaited)
    if record.inquiry == first.record.inquiry != "":  # A killed command may have left it long ago, with its answers.
        return _wait(progress._replace(asked_at=seen.now), "the nodes must answer", record._replace(inquiry=token))
    answers = [it for name in sorted(seen.living) if (it := _find_answer(seen, name))]
    if not answers or len(answers) < len(seen.living):
        return _inquire(progress, seen, token)
    progress = progress._replace(silent_since={})
    order = _judge(command, progress, first, seen, answers)
    savers = [answer for answer in answers if answer.is_saving]
    if savers and _signals_workers(order, record) and seen.now - first.now < command.timeout_s / 2:
        return _await_save(progress._replace(targets=order.progress.targets), seen, savers, token)
    return order


def step_without_store(command: Command, progress: Progress) -> Step:
    """The job's TCPStore has ended. Its host keeps it until the workers of a stopped job have ended."""
    if progress.stopped_at is not None:
        return Step(Verdict.DONE, "the job is stopped, and its store has ended", progress)
    if _have_all_left(progress):
        return Step(Verdict.DONE, f"{command.host} is drained, and the job's store has ended", progress)
    return _fail(progress, "the job's store has ended")


def note_write(before: Progress, written: Step, now: float, *, is_written: bool) -> Progress:
    """Return the progress after a definite reply to the write of this step."""
    assert written.record is not None
    if not is_written:
        return written.progress._replace(ends_round=before.ends_round)
    return written.progress._replace(stopped_at=now if written.record.phase == FAILED else None)


def withdraw_inquiry(record: Record) -> Record:
    """A command that gives up leaves no question behind. The record of an ended job never changes."""
    return record if record.phase in ENDED else record._replace(inquiry="")


def _wait(progress: Progress, text: str, record: Record | None = None) -> Step:
    return Step(Verdict.WAIT, text, progress, record)


def _fail(progress: Progress, text: str) -> Step:
    return Step(Verdict.FAILED, text, progress)


def _find_answer(seen: Observation, rendezvous_id: str) -> Answer | None:
    answer = seen.answers.get(process_of(rendezvous_id))
    return answer if answer is not None and answer.inquiry == seen.record.inquiry != "" else None


def _is_calm(record: Record) -> bool:
    return record.phase == RUNNING and not (record.signal_time or record.doubt)


def _longest_stop_s(roster: Roster) -> float:
    return max((member.stop_timeout for member in roster.members), default=0.0)


def _inquire(progress: Progress, seen: Observation, token: str) -> Step:
    record, now = seen.record, seen.now
    silent = {process_of(name) for name in seen.living if not _find_answer(seen, name)} or {_NOBODY}
    keys = [(record.round_id, process) for process in sorted(silent)]
    progress = progress._replace(silent_since={key: progress.silent_since.get(key, now) for key in keys})
    patience_s = ANSWER_S + (0.0 if _is_calm(record) else _longest_stop_s(seen.roster))
    overdue = [process for (_, process), since in progress.silent_since.items() if now - since > patience_s]
    if not seen.living:
        return (_fail if overdue else _wait)(progress, "no node of the job is alive")
    labels = {process_of(member.rendezvous_id): member.label for member in seen.roster.members}
    names = _list(labels.get(process, process) for process in overdue or silent)
    if overdue:
        why = "Nodes of PyTorch or of an earlier release cannot obey, and neither can an agent that is blocked"
        return _fail(progress, f"{names} gave no answer within {patience_s:g} s. {why}. Send SIGTERM to agents instead")
    text = f"{names} must answer"
    if record.inquiry and now - max(progress.asked_at, min(progress.silent_since.values())) < REPEAT_S:
        return _wait(progress, text)
    return _wait(progress._replace(asked_at=now), text, record._replace(inquiry=token))


def _signals_workers(order: Step, record: Record) -> bool:
    return order.record is not None and order.record.signal_time != record.signal_time


def _await_save(progress: Progress, seen: Observation, savers: Sequence[Answer], token: str) -> Step:
    text = f"workers on {_list_labels(savers)} write a checkpoint"
    if seen.now - progress.asked_at < SAVE_POLL_INTERVAL_S:
        return _wait(progress, text)
    return _wait(progress._replace(asked_at=seen.now), text, seen.record._replace(inquiry=token))


def _judge(command: Command, progress: Progress, first: Observation, seen: Observation, answers: list[Answer]) -> Step:
    """All living nodes have answered."""
    record, here = seen.record, {answer.node for answer in answers}
    absent = [rank for rank, member in enumerate(seen.roster.members) if member.node not in here]
    known = _find_known(first, answers)
    if not known or (len(absent) == len(seen.roster.members) and any(it.predecessor == record.job_id for it in known)):
        return _fail(progress, "all nodes of the job are gone, and those under its id may belong to the next one")
    if command.kind == STOP:
        missing = tuple(absent) if record.phase in ACTIVE else record.missing
        stopped = record._replace(phase=FAILED, cause=STOPPED_BY_OPERATOR, missing=missing, root_cause=None)
        return _wait(progress, "the workers must stop", _with_signal(_ordered(stopped, Order(STOP)), seen, answers))
    if command.kind == DRAIN and not progress.targets:
        targets = (it for it in known if command.host in (it.label.hostname, it.label.encode()))
        progress = progress._replace(targets=tuple(targets))
        if not progress.targets:
            return _fail(progress, f"the job has no node on {command.host}; it has {_list_labels(known)}")
    if not _is_calm(record) or not seen.roster.members:
        return _wait(progress, "the job is between two rounds")
    if absent:
        return _wait(progress, f"the job has lost {_list(seen.roster.members[rank].label for rank in absent)}")
    if command.kind == DRAIN:
        return _order_drain(command, progress, seen, answers)
    call = roll_call(seen.roster.members, seen.living, {})
    ended = _ordered(_rules_of(seen.roster).reserve_places(interrupted(record), call), Order(RESTART))
    return _wait(
        progress._replace(ends_round=record.round), "the workers must stop", _with_signal(ended, seen, answers)
    )


def _rules_of(roster: Roster) -> Rules:
    return Rules(roster.min_nodes, roster.max_nodes, roster.node_unit or 1)


def _ordered(record: Record, order: Order) -> Record:
    return record._replace(inquiry="", orders=(*record.orders, order))


def _with_signal(record: Record, seen: Observation, answers: Sequence[Answer]) -> Record:
    """Have all workers get SIGTERM at one moment, so that they can save the same step."""
    if record.signal_time:
        return record
    lead_s = DEFAULT_LIMITS.signal_lead_s(len(seen.roster.members), is_notified=answers[0].is_notified)
    return record._replace(stop_signal=SIGTERM, signal_time=seen.wall_time + lead_s)


def _find_known(first: Observation, answers: Sequence[Answer]) -> list[Answer]:
    """Return the agents that were there when the command began. In a container, a new one may have the same pid."""
    members = {member.node for member in first.roster.members}
    standbys = set(map(process_of, first.living)) - {process_of(it.rendezvous_id) for it in first.roster.members}
    return [it for it in answers if it.node in members or process_of(it.rendezvous_id) in standbys]


def _order_drain(command: Command, progress: Progress, seen: Observation, answers: Sequence[Answer]) -> Step:
    """Standbys go first, because they would otherwise take the places of the members that leave."""
    record, roster, here = seen.record, seen.roster, {answer.node for answer in answers}
    due = _find_due(progress)
    if not (present := [target for target in due if target.node in here]):
        return _fail(progress, f"{command.host} was lost before it could obey. If it comes back, drain it again")
    if any(not answer.can_leave and answer.node in {target.node for target in due} for answer in answers):
        why = "because its program ignores or handles SIGTERM, or runs the agent outside of the main thread"
        return _fail(progress, f"the standby on {command.host} cannot obey, {why}. End that program instead")
    remaining = len(answers) - len(present)
    if not command.is_forced and (why := _why_job_would_end(command.host, present, remaining, roster)):
        return _fail(progress, f"{why}. Use --force to drain it all the same")
    members = {member.node for member in roster.members}
    standbys = [target for target in present if target.node not in members]
    ordered = _ordered(record, Order(DRAIN, tuple(target.node for target in standbys or present), command.host))
    if standbys:
        return _wait(progress, f"{command.host} must leave", ordered)
    progress = progress._replace(ends_round=record.round if remaining >= roster.min_nodes else 0)
    return _wait(progress, f"{command.host} must leave", _with_signal(ordered, seen, answers))


def _why_job_would_end(host: str, leaving: Sequence[Answer], remaining: int, roster: Roster) -> str:
    if any(target.hosts_store for target in leaving):
        return f"the agent on {host} hosts the job's store, so the job cannot outlive it"
    if remaining < roster.min_nodes:  # That is a whole number of units.
        bounds = f"--nnodes={roster.min_nodes}:{roster.max_nodes}"
        shortage = f"without {host}, the job has {count_nodes(remaining)}, which is too few for {bounds}"
        return f"{shortage}. Start a standby first"
    return ""


def _find_due(progress: Progress) -> list[Answer]:
    left = {answer.node for answer in progress.left}
    return [target for target in progress.targets if target.node not in left]


def _have_all_left(progress: Progress) -> bool:
    return bool(progress.targets) and not _find_due(progress)


def _note_leaving(progress: Progress, seen: Observation) -> Progress:
    due = {target.node for target in _find_due(progress)}
    leaving = (answer for answer in seen.answers.values() if answer.is_leaving and answer.node in due)
    return progress._replace(left=(*progress.left, *leaving))


def _describe_pending_order(command: Command, progress: Progress, seen: Observation) -> str:
    """Say what this command's order waits for. Return "" if the record has none that living nodes have yet to obey."""
    record = seen.record
    if command.kind == RESTART and progress.ends_round == record.round and Order(RESTART) in record.orders:
        return "the workers must stop, and the next round must form"
    living = set(map(process_of, seen.living))
    is_pending = any(
        record.is_drained(it.node) and process_of(it.rendezvous_id) in living for it in _find_due(progress)
    )
    return f"{command.host} must leave" if is_pending else ""


def _await_departure(progress: Progress, seen: Observation) -> Step:
    record, names = seen.record, _list_labels(progress.left)
    if record.phase in ENDED:
        return Step(Verdict.DONE, f"drained {names}, and {_describe_end(record)}", progress)
    if any(answer.rendezvous_id in seen.living for answer in progress.left):
        return _wait(progress, f"{names} must stop its workers and leave")
    if record.round <= progress.ends_round:
        return _wait(progress, f"{names} has left, and the next round must form")
    text = f"drained {names}{_describe_round(seen) if progress.ends_round else ''}"
    if any(answer.hosts_store for answer in progress.left):
        text += ". Its agent stays to host the store, and the job ends if you end that agent"
    return Step(Verdict.DONE, text, progress)


def _await_stop(progress: Progress, seen: Observation) -> Step:
    since = seen.now if progress.stopped_at is None else progress.stopped_at
    progress, missing = progress._replace(stopped_at=since), find_missing(seen.record, seen.roster)
    names = _list(it.label for it in seen.roster.members if it.ticket not in seen.stopped and it not in missing)
    if not names and seen.is_closed:
        return Step(Verdict.DONE, f"the job is stopped, in round {seen.record.round}", progress)
    awaited = f"the workers on {names} must stop" if names else "a node must close the run"
    if seen.now - since > _longest_stop_s(seen.roster) + STOP_MARGIN_S + ANSWER_S:
        return _fail(progress, f"the job is marked as stopped, but no confirmation has come from {names or 'any node'}")
    return _wait(progress, awaited)


def _describe_end(record: Record) -> str:
    if record.cause == STOPPED_BY_OPERATOR:
        return "the job was stopped"
    return f"the job has {record.phase}" if record.phase in ENDED else "the run is closed"


def _describe_round(seen: Observation) -> str:
    return "".join(f"; {summary}" for summary in seen.roster.history[-1:])


def _list(names: Iterable[str]) -> str:
    return list_names(sorted(set(names), key=natural_key))


def _list_labels(answers: Sequence[Answer]) -> str:
    """Name the nodes as the log does: with their process id only if they share a host."""
    hosts = Counter(answer.label.hostname for answer in answers)
    return _list(it.label.encode() if hosts[it.label.hostname] > 1 else it.label.hostname for it in answers)
