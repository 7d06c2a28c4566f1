"""The types of a defect, of its scenario, and of the scenario's result."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

if TYPE_CHECKING:
    from rallypoint.defects.stage import Stage

C10D = "c10d"
AREAS = (C10D, "legacy", "etcd-v2", "store", "server")


@dataclass(frozen=True, slots=True)
class Observation:
    """Whether the required property has held, and one short line of evidence."""

    ok: bool
    seen: str


Scenario: TypeAlias = "Callable[[Stage], Observation]"


@dataclass(frozen=True, slots=True)
class Defect:
    """A defect of PyTorch. ``title`` says what PyTorch does, and ``required`` which property that violates.

    The scenario takes about ``seconds`` on our side, and is ended after ``bound`` on either side. ``reports`` has the
    ids of public reports of the defect. ``repaired`` is the first version of torch without it, such as "2.15".
    ``same_as`` is the id of the same defect on another backend.
    """

    id: str
    title: str
    area: str
    required: str
    seconds: float
    run: Scenario
    bound: float = 60.0
    reports: tuple[str, ...] = ()
    repaired: str = ""
    same_as: str = ""

    def repaired_in(self, torch: str) -> bool:
        """Return whether the defect is fixed in this version of torch, such as "2.16.0+cpu"."""
        return bool(self.repaired) and _release(torch) >= _release(self.repaired)


def _release(version: str) -> list[int]:
    return [int(part) for part in version.split(".")[:2]]


def _row(area: str, name: str, title: str, required: str, seconds: float, **more: Any) -> Callable[[Scenario], Defect]:
    """Return a decorator that turns a scenario into a Defect."""
    return partial(Defect, name, title, area, required, seconds, **more)


of_c10d = partial(_row, C10D, bound=100)
of_legacy, of_etcd_v2, of_store, of_server = (partial(_row, area) for area in AREAS[1:])
