"""What the nodes know about a failure of their workers, and what follows from it for the whole job.

When one worker fails or hangs, the collectives of all others fail, too, and a victim can be the first to exit. So the
order of the failures says little. Each node therefore reports *how* its workers ended, and how far they had come.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from rallypoint.model.text import printable

OWN: Final = "own"  # The worker was killed, or it had an error of its own.
UNKNOWN: Final = "unknown"  # The worker has failed, and nothing tells why.
PEER: Final = "peer"  # The worker's connection to a peer broke.
WAITED: Final = "waited"  # A collective of the worker timed out, or none has advanced for ``hang_timeout``.
HUNG: Final = "hung"  # The others waited for this worker. No node reports this; it is a conclusion.

MAX_MESSAGE_LENGTH = 200


class Failure(NamedTuple):
    """How one worker has failed."""

    kind: str = UNKNOWN
    rank: int | None = None
    """The worker's RANK, if it is known."""
    exit_code: int | None = None
    """It is negative if a signal ended the worker, and None if the worker has not ended."""
    message: str = ""
    """The last line of the worker's exception, if it is known."""
    host: str = ""
    """The label of the worker's node. The roll call adds it."""
    round: int = 0
    """The round in which it happened. The roll call adds it."""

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
        return f"{headline}: {', '.join(details)}" if details else headline

    def __str__(self) -> str:
        return self.describe()


class Progress(NamedTuple):
    """How many collectives the worker with this RANK has entered in one process group."""

    group: str
    rank: int
    collectives: int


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
    still_running = [node for node in known if node not in failures]

    if own := [node for node, failure in failures.items() if failure.kind == OWN]:
        node = next((node for node in own if _was_killed(failures[node])), own[0])
        return Finding(failures[node], node, is_certain=True)
    if any(failure.kind == WAITED for failure in failures.values()):
        if (awaited := _find_awaited_worker(known)) is not None:
            node, rank = awaited
            return Finding(Failure(HUNG, rank), node, is_certain=True)
        if len(still_running) == 1 and len(known) == len(evidence):
            return Finding(Failure(HUNG), still_running[0], is_certain=True)
    unexplained = [node for node, failure in failures.items() if failure.kind == UNKNOWN]
    node = next(iter(unexplained or failures), first)
    # If the workers of all nodes have ended, none was hanging, and the first unexplained failure is the cause.
    is_certain = bool(unexplained) and len(failures) == len(evidence)
    return Finding(failures.get(node, Failure()), node, is_certain)


def needs_more_evidence(first: Failure | None, streak: int) -> bool:
    """Should a node whose workers still run wait a moment before it answers the roll call, to see whether they fail?

    That is so if the ``first`` failure is a victim's, or if it is unexplained and a node's place is at stake.
    """
    return first is not None and (first.kind in (WAITED, PEER) or (first.kind == UNKNOWN and streak > 0))


def _was_killed(failure: Failure) -> bool:
    return failure.exit_code is not None and failure.exit_code < 0


def _find_awaited_worker(evidence: dict[int, Evidence]) -> tuple[int, int] | None:
    """Return the node and the rank of a worker that is behind in one of its groups, and that waits in no other."""
    groups: dict[str, list[tuple[int, Progress]]] = {}
    for node, report in evidence.items():
        for progress in report.collectives:
            groups.setdefault(progress.group, []).append((node, progress))
    behind, waiting = set(), set()
    for members in groups.values():
        counts = [progress.collectives for _, progress in members]
        for node, progress in members:
            if progress.collectives < max(counts):
                behind.add((node, progress.rank))
            elif progress.collectives > min(counts):
                waiting.add((node, progress.rank))
    return min(behind - waiting, default=None)
