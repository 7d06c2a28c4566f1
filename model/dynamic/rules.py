"""The parameters of a run, and the rules in which our node differs from PyTorch's."""

from __future__ import annotations

from dataclasses import dataclass, replace

from rallypoint.model.core.run import check_bounds
from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.participant import REJOIN, Worker, is_broken


@dataclass(frozen=True)
class Rules:
    """The parameters of a run, and one method for each rule that safety or progress depends on.

    ``variants.py`` overrides one method at a time, to show what its rule prevents. In all of them, ``now`` is the
    shared state as the node has just read it.
    """

    min_workers: int
    """The smallest number of nodes in a round: MIN of ``--nnodes=MIN:MAX``."""
    max_workers: int
    """The largest number of nodes in a round."""
    keep_alive_ttl: float = 10
    """A node is lost if its heartbeat has not changed for this many seconds."""

    def __post_init__(self) -> None:
        check_bounds(self.min_workers, self.max_workers)

    def bounds_agreed(self, worker: Worker, now: Document) -> bool:
        """Return whether this node has the same ``--nnodes`` as our other nodes. PyTorch's do not state theirs."""
        is_our_only_node = all(node == worker.id or docs.is_pytorch_node(node) for node in now.beating)
        return is_our_only_node or now.bounds in ((), (self.min_workers, self.max_workers))

    # TLA+: Roster
    def has_all_participants(self, now: Document) -> bool:
        """Return whether a complete round still has everyone with whom it was completed.

        A node must not take its rank otherwise: the ranks would have a gap, or the members different world sizes.
        """
        ranks = sorted(rank for _, rank in now.participants)
        if now.size:
            return len(ranks) == now.size
        # PyTorch's nodes record no size. If one has also removed a participant, only a gap or too few ranks show that.
        return ranks == list(range(max(len(ranks), self.min_workers)))

    # TLA+: Confirmed
    def ranks_to_confirm(self, worker: Worker) -> tuple[int, ...]:
        """Return the ranks whose confirmation rank 0 waits for: all others of ours. PyTorch's nodes never confirm."""
        return tuple(rank for rank, node in enumerate(worker.roster) if rank != 0 and not docs.is_pytorch_node(node))

    def address_per_round(self, worker: Worker) -> str:
        """Return the address that a member takes into its next round: none.

        Each round gets a new store for its workers. In the old one, they would find the addresses of dead workers.
        """
        return ""

    # TLA+: Watch
    def should_stop_waiting(self, worker: Worker, now: Document) -> bool:
        """Return whether a node must stop waiting for the other nodes of its round, because the round is broken."""
        return is_broken(worker, now)

    # TLA+: TellLoss
    def must_rejoin(self, worker: Worker, now: Document) -> bool:
        """Return whether a member must join again, because its round is broken."""
        return is_broken(worker, now)

    # TLA+: LetGo
    def mark_for_rejoin(self, worker: Worker) -> Worker:
        """Make a member join again after its exchange of ranks was interrupted, even if its round is intact."""
        return replace(worker, then=REJOIN)

    # TLA+: Spares
    def count_admissible(self, now: Document) -> int:
        """Return for how many waiting nodes the members join again. That is none if the round is full."""
        return len(now.waiting) if len(now.participants) < self.max_workers else 0

    def all_expected(self, worker: Worker, now: Document) -> bool:
        """Return whether the last call can end early, because every node that this one knows of has joined."""
        if not worker.expected or now.waiting or now.spares:
            return False
        return set(worker.expected) <= set(docs.participant_names(now))

    # TLA+: BatchRoom
    def batch_room(self, now: Document) -> int:
        """Return how many nodes of a batch may enter a round that is not complete."""
        return max(0, self.max_workers - len(now.participants))

    # TLA+: Leaves
    def leave(self, worker: Worker) -> Worker:
        """Return what a node does after it has given up: nothing. PyTorch's launcher would close the run for all."""
        return worker

    # These two rules are also public under their names in TLA+.
    confirmed = ranks_to_confirm
    watch = should_stop_waiting
