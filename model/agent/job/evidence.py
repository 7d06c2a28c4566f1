"""What the nodes know about a failure of their workers, and what follows from it for the whole job.

When one worker fails or hangs, the collectives of all others fail, too, and a victim can be the first to exit. So the
order of the failures says little. Each node therefore reports *how* its workers ended, and how far they had come.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from rallypoint.model.text import printable

OWN: Final = "own"  # The worker was killed, or it has raised an error that no collective raises.
SUDDEN: Final = "sudden"  # The worker has failed while it was not waiting for another one.
UNKNOWN: Final = "unknown"  # The worker has failed, and nothing tells why.
PEER: Final = "peer"  # The worker's connection to a peer broke.
WAITED: Final = "waited"  # The worker has failed after a wait for a collective, or waits beyond ``hang_timeout``.
HUNG: Final = "hung"  # The others waited for this worker. No node reports this; it is a conclusion.

# The posture of a worker.
WAITING: Final = "waiting"  # It has a collective pending, or has failed in one.
IDLE: Final = "idle"  # It has completed all that it has enqueued, and does nothing.
BUSY: Final = "busy"  # It has completed all that it has enqueued, and works or spins.
LEFT: Final = "left"  # It has closed its groups or is about to, so the devices of the others may fail before it exits.
UNCLEAR: Final = "unclear"

MAX_MESSAGE_LENGTH = 200
CRASH_CODES = (-9, -11)
ABORT_CODES = (-6, 134)  # A watchdog ends a worker by SIGABRT, and so does a failed assertion.


class Failure(NamedTuple):
    """How one worker has failed."""

    kind: str = UNKNOWN
    rank: int | None = None
    """The worker's RANK, if it is known."""
    exit_code: int | None = None
    """It is negative if a signal ended the worker, and None if the worker has not ended."""
    message: str = ""
    """The last line of the worker's exception, if it is known. The store gets only the exception's class."""
    host: str = ""
    """The label of the worker's node. The roll call adds it."""
    round: int = 0
    """The round in which it happened. The roll call adds it."""
    is_only_noticed: bool = False
    """Whether the roll call has found that this worker may be a victim of an unknown cause."""

    @property
    def is_explicit(self) -> bool:
        """Whether the worker has raised an exception, or has waited beyond ``hang_timeout``. A mere exit says less."""
        return (self.kind == WAITED and self.exit_code is None) or bool(self.message)

    def without_text(self) -> Failure:
        """Keep only the exception's class. Its text may hold a secret, so it stays on the worker's node."""
        return self._replace(message=self.message.partition(":")[0])

    @property
    def is_hang(self) -> bool:
        return self.kind in (HUNG, WAITED)

    def describe(self, remark: str = "") -> str:
        """Say what has happened. ``remark`` follows the host's name."""
        details = []
        if self.rank is not None:
            details.append(f"rank {self.rank}")
        if self.exit_code is not None:
            details.append(f"exit code {self.exit_code}")
        if self.message:
            details.append(printable(self.message[:MAX_MESSAGE_LENGTH]))
        headline = f"a worker {'hung' if self.kind == HUNG else 'failed'} on {self.host}{remark}"
        if self.is_only_noticed:
            details.append("and the log of each node has the stacks of its remaining workers")
            headline = f"the cause is unknown, but a worker on {self.host} has noticed a failure{remark}"
        return f"{headline}: {', '.join(details)}" if details else headline

    def __str__(self) -> str:
        return self.describe()


class Progress(NamedTuple):
    """How many collectives the worker with this RANK has enqueued in one process group."""

    group: str
    rank: int
    collectives: int
    posture: str = UNCLEAR
    is_asleep: bool = False
    """Whether it sleeps on gloo, and so is not in a ``send`` or ``recv``. Those make the counts of ranks differ."""


class Evidence(NamedTuple):
    """What one node reports at a roll call."""

    failure: Failure | None = None
    """The most telling failure among the node's workers, or None if none has failed."""
    collectives: tuple[Progress, ...] = ()
    """How far the node's workers have come, if that is known."""


class Finding(NamedTuple):
    """The result of weighing the evidence of a round."""

    failure: Failure
    """The root cause, or the most telling failure if the root cause is unknown."""
    node: int
    """The group rank of the node to which ``failure`` belongs."""
    is_certain: bool
    """Whether the evidence shows that this node is at fault. Only then may it lose its place."""


def find_root_cause(evidence: Sequence[Evidence | None], first: int) -> Finding:
    """Weigh the evidence of all nodes, which is in the order of their ranks.

    ``first`` is the node whose workers were the first to fail. The entry of a node that gives no evidence is None.
    """
    order = [first, *(node for node in range(len(evidence)) if node != first)]
    known = {node: report for node in order if (report := evidence[node]) is not None}
    failures = {node: report.failure for node, report in known.items() if report.failure is not None}

    def nodes_with(*kinds: str) -> list[int]:
        return [node for node, failure in failures.items() if failure.kind in kinds]

    if own := nodes_with(OWN):  # An error that several nodes have, such as a loss of NaN, says nothing against one.
        suspects = [node for node in own if _was_killed(failures[node])] or own
        node, failure = suspects[0], failures[suspects[0]]
        if failure.exit_code not in CRASH_CODES and _is_another_node_awaited(known, node):  # It may have its own timer.
            return Finding(failure._replace(is_only_noticed=True), node, is_certain=False)
        return Finding(failure, node, is_certain=len(suspects) == 1)
    is_complete, unexplained = len(known) == len(evidence), nodes_with(SUDDEN) + nodes_with(UNKNOWN)
    left = {node for node, report in known.items() if any(it.posture == LEFT for it in report.collectives)}
    if is_complete and nodes_with(WAITED) and not nodes_with(SUDDEN) and not left:
        is_explicit = any(failures[node].is_explicit for node in nodes_with(WAITED))
        if (awaited := _find_awaited_worker(known, (IDLE, BUSY) if is_explicit else (IDLE,))) is not None:
            return Finding(Failure(HUNG, awaited[1]), awaited[0], is_certain=True)
    node = next(iter(unexplained or nodes_with(WAITED) or failures), first)
    failure = failures.get(node, Failure())
    if left - {node} and (failure.is_explicit or failure.exit_code in ABORT_CODES):
        return Finding(failure._replace(is_only_noticed=True), node, is_certain=False)
    if is_complete and unexplained == [node] and not _is_another_node_awaited(known, node):
        has_broken_all = len(nodes_with(PEER)) == len(evidence) - 1 and not failure.is_explicit
        if failure.kind == SUDDEN or (has_broken_all and failure.exit_code not in ABORT_CODES):
            return Finding(failure, node, is_certain=True)
    is_plain_exit = failure.kind in (SUDDEN, UNKNOWN) and failure.exit_code not in ABORT_CODES
    may_be_victim = not is_plain_exit or (failure.is_explicit and (failure.kind == UNKNOWN or len(unexplained) > 1))
    return Finding(failure._replace(is_only_noticed=may_be_victim and len(evidence) > 1), node, is_certain=False)


def needs_more_evidence(first: Failure | None, streak: int) -> bool:
    """Should a node whose workers still run wait a moment before it answers the roll call, to see whether they fail?

    That is so if the ``first`` failure is a victim's, or if it is unexplained and a node's place is at stake.
    """
    return first is not None and (first.kind in (WAITED, PEER) or (first.kind == UNKNOWN and streak > 0))


def _was_killed(failure: Failure) -> bool:
    return failure.exit_code is not None and failure.exit_code < 0


def _is_another_node_awaited(evidence: dict[int, Evidence], node: int) -> bool:
    """Has this node entered a collective that an idle worker of another node has not?"""
    entered = {it.group: it.collectives for it in sorted(evidence[node].collectives, key=lambda it: it.collectives)}
    others = (progress for other, report in evidence.items() if other != node for progress in report.collectives)
    return any(it.posture == IDLE and it.collectives < entered.get(it.group, 0) for it in others)


def _ranks_ahead(worker: Progress, evidence: dict[int, Evidence]) -> set[int]:
    everyone = (progress for report in evidence.values() for progress in report.collectives)
    return {it.rank for it in everyone if it.group == worker.group and it.collectives > worker.collectives}


def _find_sleepers_behind(evidence: dict[int, Evidence]) -> list[tuple[int, Progress]]:
    """Return the sleeping workers that are behind another and ahead of none. They are idle, whatever gloo records."""
    everyone = [(node, progress) for node, report in evidence.items() for progress in report.collectives]
    leading = {rank for _, progress in everyone for rank in _ranks_ahead(progress, evidence)}
    sleepers = ((node, it) for node, it in everyone if it.is_asleep and it.rank not in leading)
    return [(node, it._replace(posture=IDLE)) for node, it in sleepers if _ranks_ahead(it, evidence)]


def _find_awaited_worker(evidence: dict[int, Evidence], postures: tuple[str, ...]) -> tuple[int, int] | None:
    """Return the node and the rank of a worker that waits for nobody, while all workers of other nodes wait.

    A stalled device leaves no such worker, and neither does a backend without a flight recorder.
    """
    everyone = [(node, progress) for node, report in evidence.items() for progress in report.collectives]
    free = [(node, it) for node, it in everyone if it.posture in (IDLE, BUSY)] or _find_sleepers_behind(evidence)
    if len({node for node, _ in free}) != 1:
        return None
    if any(not report.collectives and report.failure is None for report in evidence.values()):
        return None
    for node, worker in free:
        ahead = _ranks_ahead(worker, evidence)
        unclear = {progress.rank for other, progress in everyone if progress.posture == UNCLEAR and other != node}
        if worker.posture in postures and (ahead or worker.is_asleep) and unclear <= ahead:
            return node, worker.rank
    return None
