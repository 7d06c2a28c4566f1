"""What bare handlers must do.

Most of it depends on what the store holds at one moment. So ``handlers/monitor.py`` compares at that moment and records
an ``Observation``, and the invariants are about those.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from rallypoint.testing.cluster import NodeKind
from rallypoint.testing.invariants.definition import Ledger, Promises, excuse

DEFINITIONS = {
    "RankUnique": "No two members of a round have the same rank.",
    "RanksDense": "Every rank lies below the world size.",
    "WorldAgree": "The members of a round have the same world size.",
    "WorldBounds": "A round has between MIN and MAX members, and the first one waits for its last call.",
    "OneAddress": "The members of a round get the same master address.",
    "Group": "A complete round gathers each of its ranks once, and has a store of its own.",
    "Told": "``num_nodes_waiting`` is positive once the member's round is broken or replaced.",
    "ToldForNothing": "``num_nodes_waiting`` is 0 while nothing has changed, or without a store. A whole round lasts.",
    "EventuallyTold": "Members learn of a waiting node, and of a dead member soon after its lease ends.",
    "ClosingCloses": "``set_closed``, ``shutdown`` and ``end_job`` close the run exactly if their node may do so.",
    "ClosedIsTold": "``is_closed`` agrees with the store, and members must stop only if the job has failed.",
    "ClosedIsFinal": "A run is closed only on request, and then for ``closed_ttl``.",
    "ClosedExpires": "After ``closed_ttl``, the run id is free again.",
    "OnlyDocumented": "A call raises only a ``RendezvousError`` and never ends the process; a getter is right.",
    "NoFatalRace": "No order of requests makes a call fail.",
    "BoundedCalls": "Every call ends in time, and none times out early.",
    "EventuallyFinal": "Once the faults have ended, the living nodes complete a round.",
    "LeavingLeaves": "A node that has left gives up its lease.",
    "LeaseKept": "A PyTorch member that reaches etcd keeps its lease.",
    "JoinOnce": "No node has two places in a round.",
    "FinalAllConfirmed": "A round is final only when all participants have confirmed.",
    "CountMatchesWaiters": "Each waiting node is counted once, while it lives.",
    "VersionNeverReused": "No round's number is published twice, and a node's rounds count up.",
    "Model": "The model accepts every request and reply.",
}


@dataclass(frozen=True, eq=False)
class Observation:
    """One situation in which an invariant applies."""

    invariant: str
    problem: str
    """What is wrong, or nothing."""
    blames_pytorch: bool
    """Whether the write or the call in question was that of a PyTorch node."""
    is_round_corrupted: bool
    defect: str
    """The known defect of PyTorch that explains the problem, if there is one."""


@dataclass
class Observations:
    kind_under_test: NodeKind
    by_invariant: defaultdict[str, list[Observation]] = field(default_factory=lambda: defaultdict(list))
    ledger: Ledger = field(default_factory=Ledger)


@excuse("docs/guides/migration.md#mixed-jobs")
def pytorch_node_is_responsible(history: Observations, observation: Observation) -> bool:
    """In a test of rallypoint's handlers, a call or a write of a PyTorch node may break an invariant, because those
    nodes keep their defects.
    """
    return observation.blames_pytorch and history.kind_under_test is NodeKind.HANDLER


@excuse("docs/guides/migration.md#mixed-jobs")
def pytorch_node_corrupted_the_round(history: Observations, observation: Observation) -> bool:
    """A handler of rallypoint may show a wrong result in a round that a PyTorch node has corrupted, because it cannot
    undo that node's write.
    """
    return observation.is_round_corrupted and not observation.blames_pytorch


EXCUSES = (pytorch_node_is_responsible, pytorch_node_corrupted_the_round)
HANDLER_INVARIANTS = Promises()


def _add_invariant(name: str) -> None:
    def find_violations(history: Observations, observation: Observation) -> Iterator[str]:
        if observation.problem:
            yield f"{observation.problem} [{observation.defect}]" if observation.defect else observation.problem

    def situations(history: Observations) -> list[Observation]:
        return history.by_invariant[name]

    find_violations.__doc__ = DEFINITIONS[name]
    HANDLER_INVARIANTS.add(name, about=situations, unless=EXCUSES, once=True)(find_violations)


for _name in DEFINITIONS:
    _add_invariant(_name)
