"""What a move may use of the job that it acts on. ``JobGenerator`` provides it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import ClassVar, Protocol, TypeVar

from rallypoint.testing.agent.run import JobRun
from rallypoint.testing.agent.simulation.program import Program
from rallypoint.testing.cluster import Cluster, FaultKind, NodeSpec
from rallypoint.testing.schedule import Step

_T = TypeVar("_T")


class RandomJob(Protocol):
    backend: ClassVar[str]
    program: ClassVar[Program | None]
    max_nodes: ClassVar[int]
    idle_s: ClassVar[float]
    cluster: Cluster
    run: JobRun

    @property
    def is_running(self) -> bool: ...

    def pick(self, options: Mapping[_T, int] | Iterable[_T]) -> _T: ...

    def one_in(self, count: int) -> bool: ...

    def pick_kind(self, kinds: Mapping[FaultKind, int]) -> FaultKind: ...

    def draw_node(self) -> NodeSpec: ...

    def can_inject(self, kind: FaultKind) -> bool: ...

    def perform(self, *steps: Step) -> None: ...

    def start_node(self, spec: NodeSpec) -> None: ...
