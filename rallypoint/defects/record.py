"""What a scenario is and what it returns.

May live here: the shape of a row of the track record. Must not live here: how one is run.
"""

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
    """``ok``: the required property held. ``seen``: the fact that says so, in one short line."""

    ok: bool
    seen: str


Scenario: TypeAlias = "Callable[[Stage], Observation]"


@dataclass(frozen=True, slots=True)
class Defect:
    """One row. ``title``: what upstream does; ``required``: the property that it breaks.

    ``seconds``: what the scenario takes on our side. ``bound``: when it is ended, on either side. ``reports``: the
    public reports of the same thing. ``repaired``: the first version of torch without it, as "2.15". ``same_as``: the
    row that shows the same defect on another backend.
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
        """Whether this version of torch, such as "2.16.0+cpu", is one without it."""
        return bool(self.repaired) and _release(torch) >= _release(self.repaired)


def _release(version: str) -> list[int]:
    return [int(part) for part in version.split(".")[:2]]


def _row(area: str, name: str, title: str, required: str, seconds: float, **more: Any) -> Callable[[Scenario], Defect]:
    """A decorator that makes a row of a scenario."""
    return partial(Defect, name, title, area, required, seconds, **more)


of_c10d = partial(_row, C10D, bound=100)
of_legacy, of_etcd_v2, of_store, of_server = (partial(_row, area) for area in AREAS[1:])
