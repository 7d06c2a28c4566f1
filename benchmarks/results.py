"""The result file of the benchmarks: one record for each run, with the machine and the versions."""

from __future__ import annotations

import json
import os
import platform
from dataclasses import asdict, dataclass, field
from datetime import datetime, timezone
from importlib.metadata import distributions, version
from pathlib import Path

from rallypoint.impl.etcd_server import find_etcd

RESULTS = Path(__file__).parent / "results" / "rendezvous.json"
RUNS = 5
ALONE, OWN_CORE, STAGGERED, SIDE_BY_SIDE = "alone", "on a core of its own", "staggered", "side by side"
Values = dict[str, float]


class NotReachedError(Exception):
    """The job did not get to what was to be measured. That is a result, and ``values`` were measured before."""

    def __init__(self, problem: str, values: Values | None = None) -> None:
        super().__init__(problem)
        self.values = values or {}


def today() -> str:
    return datetime.now(timezone.utc).date().isoformat()


@dataclass(frozen=True, slots=True)
class Record:
    """One run on ``size`` nodes. ``took`` is its whole time in seconds, and ``problem`` says why values are missing."""

    part: str
    backend: str
    size: int
    repetition: int
    took: float
    values: Values
    date: str = field(default_factory=today)
    problem: str = ""
    mode: str = ALONE

    @property
    def key(self) -> tuple[str, str, int, int]:
        return self.part, self.backend, self.size, self.repetition


def surroundings() -> dict[str, dict[str, str | int]]:
    """Return what a figure depends on, besides the code."""
    packages = ("torch", "python-etcd", "urllib3", "rallypoint")
    peer = next(iter(distributions(name="nvidia-resiliency-ext")), None)
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return {
        "machine": {"cores": cores, "architecture": platform.machine(), "system": platform.system()},
        "versions": {
            "python": platform.python_version(),
            "etcd": find_etcd().version,
            **{package: version(package) for package in packages},
            **({"ft_launcher": peer.version} if peer else {}),
        },
    }


@dataclass(slots=True)
class Results:
    """The records of one machine with one set of versions. ``date`` is that of the last one."""

    machine: dict[str, str | int]
    versions: dict[str, str | int]
    date: str = ""
    records: list[Record] = field(default_factory=list)

    @classmethod
    def load(cls, file: Path) -> Results:
        """Raises OSError, and ValueError for a file of another kind."""
        try:
            data = json.loads(file.read_text(encoding="utf-8"))
            return cls(**{**data, "records": [Record(**{"date": data["date"], **one}) for one in data["records"]]})
        except (KeyError, TypeError, json.JSONDecodeError) as error:
            raise ValueError(f"{file}: not a result file of these benchmarks: {error}") from error

    def save(self, file: Path) -> None:
        """Write one line for each record, atomically."""
        self.date = today()
        head = [f'  "{name}": {json.dumps(getattr(self, name))},' for name in ("machine", "versions", "date")]
        lines = ",\n".join(f"    {json.dumps(asdict(record))}" for record in self.records)
        text = "\n".join(["{", *head, '  "records": [', lines, "  ]", "}", ""])
        file.parent.mkdir(parents=True, exist_ok=True)
        unfinished = file.with_suffix(".part")
        unfinished.write_text(text, encoding="utf-8")
        unfinished.replace(file)

    def runs(self, part: str, backend: str, size: int) -> list[Record]:
        return [record for record in self.records if record.key[:3] == (part, backend, size)]
