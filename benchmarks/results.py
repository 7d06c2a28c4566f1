"""The result file of the benchmarks: one record for each run, with the machine and the versions."""

from __future__ import annotations

import json
import os
import platform
import re
import subprocess
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from datetime import datetime, timezone
from importlib.metadata import distributions, version
from pathlib import Path
from typing import NamedTuple

from rallypoint.impl.etcd_server import find_etcd

RESULTS = Path(__file__).parent / "results" / "rendezvous.json"
RUNS = 5
RECIPE_FAULTS = {"trainer": 3, "accelerate": 1, "lightning": 1}
"""The recipes of examples/ that are measured. They take long to import, so they suffer fewer faults."""
ALONE, OWN_CORE, STAGGERED, SIDE_BY_SIDE = "alone", "on a core of its own", "staggered", "side by side"
Values = dict[str, float]


class NotReachedError(Exception):
    """The job did not get to what was to be measured. That is a result, and ``values`` were measured before."""

    def __init__(self, problem: str, values: Values | None = None) -> None:
        super().__init__(problem)
        self.values = values or {}


def today() -> str:
    return datetime.now(timezone.utc).date().isoformat()


class Origin(NamedTuple):
    """Runs are summed up in one figure only if they agree in this."""

    commit: str
    cpu: str


def current_origin() -> Origin:
    command = ["git", "log", "-1", "--format=%H", "--", "impl", "model"]
    try:
        commit = subprocess.run(command, cwd=RESULTS.parents[2], capture_output=True, text=True, check=False).stdout
    except OSError:
        commit = ""
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return Origin(commit[:7] or "unknown", model[1] if model else platform.machine())


@dataclass(frozen=True, slots=True)
class Record:
    """One run on ``size`` nodes. ``took`` is its whole time in seconds, and ``problem`` says why values are missing.

    ``commit`` is the last one that had changed the measured code, and ``cpu`` is the processor's model.
    """

    part: str
    backend: str
    size: int
    repetition: int
    took: float
    values: Values
    date: str = field(default_factory=today)
    problem: str = ""
    mode: str = ALONE
    commit: str = ""
    cpu: str = ""

    @property
    def origin(self) -> Origin:
        return Origin(self.commit, self.cpu)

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
    """The records of one kind of machine with one set of versions, oldest first."""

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

    def add(self, records: Sequence[Record]) -> None:
        """A new run replaces its predecessor, and all runs of its kind that have another origin."""
        for new in records:
            rivals = self.runs(*new.key[:3])
            outdated = [old for old in rivals if old.key == new.key or old.origin != new.origin]
            self.records = [*(record for record in self.records if record not in outdated), new]

    @property
    def latest(self) -> Record | None:
        """The last run whose origin is known."""
        return next((record for record in reversed(self.records) if record.commit), None)

    def is_earlier(self, record: Record) -> bool:
        return self.latest is None or record.origin != self.latest.origin
