"""What an operator's commands share: their values, the inquiry that asks the nodes, and the parts of an order."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from typing import NamedTuple

from rallypoint.model.agent.job.holders import NOTHING, Holding
from rallypoint.model.agent.job.limits import DEFAULT_LIMITS
from rallypoint.model.agent.job.record import ENDED, RUNNING, STOPPED_BY_OPERATOR, Order, Record
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.core.labels import Label
from rallypoint.model.core.node_ids import natural_key, process_of
from rallypoint.model.text import list_names

SIGTERM = 15
ANSWER_S = 20.0  # It is longer than a dead node keeps its heartbeat by default.
REPEAT_S = 6.0  # An inquiry is repeated after this time, because a node tries only once to answer it.
ASK_AGAIN_S = 1.0
_NOBODY = ""  # It stands among the silent nodes while no node lives.


class Command(NamedTuple):
    """What the operator has asked for. ``kind`` is DRAIN, RESTART or STOP, and the last two fields are for DRAIN."""

    kind: str
    timeout_s: float
    """The command waits this long for its effect. It may spend half of that on a checkpoint or a hand-over."""
    host: str = ""
    is_forced: bool = False

    # TLA+: none
    def names(self, label: Label) -> bool:
        """Return whether ``host`` stands for the node with this label."""
        return self.host in (label.hostname, label.encode())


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
    holding: Holding = NOTHING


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
    asked_because: str = ""
    """What the command waits for, while it asks the nodes again and again."""
    targets: tuple[Answer, ...] = ()
    """The agents that are to be drained."""
    left: tuple[Answer, ...] = ()
    """What those of them have answered that obey."""
    ends_round: int = 0
    """The round that this command may have ended, if it expects another one."""
    stopped_at: float | None = None
    """When the job was first known to be stopped."""
    keeps_state: bool = False
    """Whether the order counts on workers that carry the state into the next round."""
    warning: str = ""
    """What the order does to the workers' state, unless that state is safe."""
    membership: tuple[int, frozenset[str]] | None = None
    """The round and the living nodes that a drain has seen last."""
    changed_at: float = 0.0
    """When they last changed."""


class Verdict(Enum):
    WAIT = "wait"
    DONE = "done"
    FAILED = "failed"


class Step(NamedTuple):
    """A command's next step.

    ``text`` says what the command waits for, or how it has ended. ``record`` is to replace the observed one.
    """

    verdict: Verdict
    text: str
    progress: Progress
    record: Record | None = None


def wait(progress: Progress, text: str, record: Record | None = None) -> Step:
    return Step(Verdict.WAIT, text, progress, record)


# TLA+: none
def fail(progress: Progress, text: str) -> Step:
    return Step(Verdict.FAILED, text, progress)


def find_answer(seen: Observation, rendezvous_id: str) -> Answer | None:
    answer = seen.answers.get(process_of(rendezvous_id))
    return answer if answer is not None and answer.inquiry == seen.record.inquiry != "" else None


# TLA+: none
def is_calm(record: Record) -> bool:
    return record.phase == RUNNING and not (record.signal_time or record.doubt)


def has_time(command: Command, first: Observation, seen: Observation) -> bool:
    return seen.now - first.now < command.timeout_s / 2


def longest_stop_s(roster: Roster) -> float:
    return max((member.stop_timeout for member in roster.members), default=0.0)


def inquire(progress: Progress, seen: Observation, token: str) -> Step:
    record, now = seen.record, seen.now
    silent = {process_of(name) for name in seen.living if not find_answer(seen, name)} or {_NOBODY}
    keys = [(record.round_id, process) for process in sorted(silent)]
    progress = progress._replace(silent_since={key: progress.silent_since.get(key, now) for key in keys})
    patience_s = ANSWER_S + (0.0 if is_calm(record) else longest_stop_s(seen.roster))
    overdue = [process for (_, process), since in progress.silent_since.items() if now - since > patience_s]
    if not seen.living:
        return (fail if overdue else wait)(progress, "no node of the job is alive")
    labels = {process_of(member.rendezvous_id): member.label for member in seen.roster.members}
    names = list_sorted(labels.get(process, process) for process in overdue or silent)
    if overdue:
        why = "Nodes of PyTorch cannot obey, and neither can an agent that is blocked"
        return fail(progress, f"{names} gave no answer within {patience_s:g} s. {why}. Send SIGTERM to agents instead")
    text = f"{names} must answer"
    if record.inquiry and now - max(progress.asked_at, min(progress.silent_since.values())) < REPEAT_S:
        return wait(progress, progress.asked_because or text)
    return wait(progress._replace(asked_at=now, asked_because=""), text, record._replace(inquiry=token))


def ask_again(progress: Progress, seen: Observation, token: str, text: str) -> Step:
    if seen.now - progress.asked_at < ASK_AGAIN_S:
        return wait(progress, text)
    return wait(progress._replace(asked_at=seen.now, asked_because=text), text, seen.record._replace(inquiry=token))


def find_members(roster: Roster, answers: Sequence[Answer]) -> list[Answer]:
    """Return the members' answers in the order of their ranks."""
    by_node = {answer.node: answer for answer in answers}
    return [by_node[member.node] for member in roster.members if member.node in by_node]


def list_holdings(answers: Iterable[Answer]) -> list[Holding]:
    return [answer.holding for answer in answers]


def describe_discard(ending: Sequence[Answer]) -> str:
    """Say what becomes of the state when the workers of these nodes end. Return "" if they hold none."""
    if not (holders := [it for it in list_holdings(ending) if it.has_any]):
        return ""
    if any(it.can_save for it in holders):
        return "this discards the workers' state, except for what the script saves on SIGTERM"
    why = "the script has no handler for SIGTERM"
    if not any(it.has_current for it in holders):
        why = "workers cannot save between two rounds"
    return f"this discards the workers' state, and with it all steps since the last checkpoint, because {why}"


def rules_of(roster: Roster) -> Rules:
    return Rules(roster.min_nodes, roster.max_nodes, roster.node_unit or 1)


def with_order(record: Record, order: Order) -> Record:
    return record._replace(inquiry="", orders=(*record.orders, order))


def with_signal(record: Record, seen: Observation, answers: Sequence[Answer]) -> Record:
    """Have all workers get SIGTERM at one moment, so that they can save the same step."""
    if record.signal_time:
        return record
    lead_s = DEFAULT_LIMITS.signal_lead_s(len(seen.roster.members), is_notified=answers[0].is_notified)
    return record._replace(stop_signal=SIGTERM, signal_time=seen.wall_time + lead_s)


def describe_end(record: Record) -> str:
    if record.cause == STOPPED_BY_OPERATOR:
        return "the job was stopped"
    return f"the job has {record.phase}" if record.phase in ENDED else "the run is closed"


def describe_round(seen: Observation) -> str:
    return "".join(f"; {summary}" for summary in seen.roster.history[-1:])


def list_sorted(names: Iterable[str]) -> str:
    return list_names(sorted(set(names), key=natural_key))


def list_labels(answers: Sequence[Answer]) -> str:
    """Name the nodes as the log does: with their process id only if they share a host."""
    hosts = Counter(answer.label.hostname for answer in answers)
    return list_sorted(it.label.encode() if hosts[it.label.hostname] > 1 else it.label.hostname for it in answers)
