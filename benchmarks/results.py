"""The result file of the benchmarks: what was measured, on which machine, with which versions, when.

May live here: reading, writing and summing up records. Must not live here: measuring (``rendezvous.py``).
"""

from __future__ import annotations

import json
import math
import os
import platform
import statistics
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from datetime import datetime, timezone
from importlib.metadata import distributions, version
from pathlib import Path

from rallypoint.impl.etcd_server import find_etcd

RESULTS = Path(__file__).parent / "results" / "rendezvous.json"
FT_LAUNCHER = "ft_launcher"
ON_TCPSTORE = ("c10d", FT_LAUNCHER, "rallypoint-c10d")
OURS = ("rallypoint-c10d", "rallypoint-etcd-v2", "rallypoint-etcd", "rallypoint-etcd3")
EVENTS = {
    "scale-up": "a node joins",
    "restart": "a worker fails",
    "spare": "a spare steps in",
    "replacement": "a killed node is replaced",
}
"""The parts that are about a running job of two nodes."""


def today() -> str:
    return datetime.now(timezone.utc).date().isoformat()


@dataclass(frozen=True, slots=True)
class Record:
    """One measurement. ``size``: workers, or keys of a store; ``took``: seconds with everything around it."""

    part: str
    backend: str
    size: int
    repetition: int
    took: float
    values: dict[str, float]
    date: str = field(default_factory=today)

    @property
    def key(self) -> tuple[str, str, int, int]:
        return self.part, self.backend, self.size, self.repetition


def surroundings() -> dict[str, dict[str, str | int]]:
    """What a figure depends on, besides the code."""
    packages = ("torch", "python-etcd", "urllib3", "rallypoint")
    rival = next(iter(distributions(name="nvidia-resiliency-ext")), None)
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return {
        "machine": {"cores": cores, "architecture": platform.machine(), "system": platform.system()},
        "versions": {
            "python": platform.python_version(),
            "etcd": find_etcd().version,
            **{package: version(package) for package in packages},
            **({FT_LAUNCHER: rival.version} if rival else {}),
        },
    }


@dataclass(slots=True)
class Results:
    """The records of one machine with one set of versions. ``date``: of the last one."""

    machine: dict[str, str | int]
    versions: dict[str, str | int]
    date: str = ""
    records: list[Record] = field(default_factory=list)

    @classmethod
    def load(cls, file: Path) -> Results:
        """Raises OSError, and ValueError for what is no result file."""
        try:
            data = json.loads(file.read_text(encoding="utf-8"))
            return cls(**{**data, "records": [Record(**{"date": data["date"], **one}) for one in data["records"]]})
        except (KeyError, TypeError, json.JSONDecodeError) as error:
            raise ValueError(f"{file}: not a result file of these benchmarks: {error}") from error

    def save(self, file: Path) -> None:
        """One line for each record; an interrupted run leaves the file whole."""
        self.date = today()
        head = [f'  "{name}": {json.dumps(getattr(self, name))},' for name in ("machine", "versions", "date")]
        lines = ",\n".join(f"    {json.dumps(asdict(record))}" for record in self.records)
        text = "\n".join(["{", *head, '  "records": [', lines, "  ]", "}", ""])
        file.parent.mkdir(parents=True, exist_ok=True)
        unfinished = file.with_suffix(".part")
        unfinished.write_text(text, encoding="utf-8")
        unfinished.replace(file)

    def values(self, part: str, backend: str, size: int, name: str) -> dict[int, float]:
        """One value by repetition."""
        return {
            one.repetition: one.values[name]
            for one in self.records
            if (one.part, one.backend, one.size) == (part, backend, size) and name in one.values
        }

    def median(self, part: str, backend: str, size: int, name: str) -> float | None:
        found = self.values(part, backend, size, name)
        return statistics.median(found.values()) if found else None

    def ratios(self, part: str, backend: str, base: str, size: int, name: str) -> list[float]:
        """How many times the value of ``backend`` goes into that of ``base``, for each repetition that has both."""
        ours, theirs = (self.values(part, one, size, name) for one in (backend, base))
        return [theirs[repetition] / ours[repetition] for repetition in ours if repetition in theirs]

    def over_floor(self, backend: str, size: int, kind: str = "") -> list[float]:
        """How many times its floor a meeting of processes took, for each repetition. "warm_": their second."""
        seconds, floors = (self.values("processes", backend, size, kind + name) for name in ("seconds", "floor"))
        return [seconds[repetition] / floor for repetition, floor in floors.items()]

    def sizes(self, part: str, backend: str) -> list[int]:
        return sorted({one.size for one in self.records if (one.part, one.backend) == (part, backend)})

    def exponent(self, part: str, backend: str, name: str, smallest: int = 16) -> float | None:
        """The k with which the value grows as size^k, from ``smallest`` on; None with fewer than three sizes."""
        points = [
            (math.log(size), math.log(value))
            for size in self.sizes(part, backend)
            if size >= smallest and (value := self.median(part, backend, size, name))
        ]
        return statistics.linear_regression(*zip(*points, strict=True)).slope if len(points) >= 3 else None


def digits(value: float) -> str:
    """Three of them."""
    return f"{value:,.0f}" if value >= 1000 else f"{value:.3g}"


def spread(values: Iterable[float]) -> str:
    """The median, and the lowest and the highest if they differ."""
    found = sorted(values)
    middle, lowest, highest = (digits(one) for one in (statistics.median(found), found[0], found[-1]))
    return middle if lowest == highest else f"{middle} ({lowest}..{highest})"
