"""The result file of the benchmarks: one record for each run, with the machine and the versions."""

from __future__ import annotations

import json
import os
import platform
import re
import subprocess
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, fields
from datetime import datetime, timezone
from importlib.metadata import distributions, version
from pathlib import Path
from typing import NamedTuple

from rallypoint.impl.etcd_server import find_etcd

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "benchmarks/results/rendezvous.json"
TIME_LOST_RESULTS = RESULTS.with_name("time_lost.json")
Values = dict[str, float]


class NotReachedError(Exception):
    """The job did not get to what was to be measured. That is a result."""


def today() -> str:
    return datetime.now(timezone.utc).date().isoformat()


class Origin(NamedTuple):
    """All figures that are shown together agree in this."""

    commit: str
    cpu: str


def current_origin() -> Origin:
    command = ["git", "log", "-1", "--format=%H", "--", "impl", "model"]
    try:
        commit = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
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
    problem: str = ""
    commit: str = ""
    cpu: str = ""

    @property
    def origin(self) -> Origin:
        return Origin(self.commit, self.cpu)

    @property
    def key(self) -> tuple[str, str, int]:
        return self.part, self.backend, self.size


def surroundings() -> dict[str, dict[str, str | int]]:
    """Return what a figure depends on, besides the code."""
    packages = ("torch", "python-etcd", "urllib3")
    ours = re.findall(r'(?m)^version = "(.*)"', (ROOT / "pyproject.toml").read_text(encoding="utf-8"))[0]
    peers = {"ft_launcher": "nvidia-resiliency-ext", "torchft": "torchft"}
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return {
        "machine": {"cores": cores, "architecture": platform.machine(), "system": platform.system()},
        "versions": {
            "python": platform.python_version(),
            "etcd": find_etcd().version,
            **{package: version(package) for package in packages},
            "rallypoint": ours,  # An editable installation keeps the number that it was made with.
            **{name: found.version for name, package in peers.items() for found in distributions(name=package)},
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
            names = {known.name for known in fields(Record)}  # A stored result may have more.
            records = [Record(**{name: one[name] for name in names if name in one}) for one in data["records"]]
            return cls(**{**data, "records": records})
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
        return [record for record in self.records if record.key == (part, backend, size)]

    def add(self, records: Sequence[Record]) -> None:
        """The records of a run replace those of its predecessor."""
        keys = {record.key for record in records}
        self.records = [*(record for record in self.records if record.key not in keys), *records]

    def origin(self) -> Origin:
        """Raises ValueError unless all records have the same one."""
        origins = {record.origin for record in self.records}
        if len(origins) != 1 or not self.records[0].commit:
            raise ValueError("the results are not all of one commit and one processor")
        return origins.pop()
