"""What a part of ``rallypoint check`` consists of."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import IntEnum, auto

from rallypoint.cli.check.devices import Devices
from rallypoint.cli.check.rows import Checked, Row
from rallypoint.impl.etcd_server import find_etcd
from rallypoint.model.verdicts import NOT_CHECKED
from rallypoint.spec.protocols import of_module
from rallypoint.tla.tools.toolchain import find_jar, find_java


@dataclass(frozen=True, slots=True)
class Options:
    """What the user has asked for on the command line."""

    examples: int
    seed: int
    devices: Devices

    @property
    def machine_examples(self) -> int:
        return max(1, self.examples // 10)


class Priority(IntEnum):
    """Tasks start in this order.

    The etcd rendezvous comes first, because the project is its reference. Short tasks come last, so that no processor
    is idle for long at the end. Tasks of the kind "live" mostly wait, so they have a queue of their own.
    """

    ETCD_SPECIFICATION = auto()
    STATE_MACHINE = auto()
    LONG = auto()
    SHORT = auto()


@dataclass(frozen=True, slots=True)
class Task:
    """A piece of a part. It runs in a fork of the command, and its verdict is printed as soon as it ends."""

    name: str
    run: Callable[[], Checked]
    kind: str
    """The kind of the row that stands in for its results if its process dies."""
    subject: str = ""
    """The protocol that it is about, or "" if there are several."""
    priority: Priority = Priority.SHORT


@dataclass(frozen=True, slots=True)
class Part:
    """What one name of ``--only`` stands for."""

    plan: Callable[[Options], Iterable[Task | Row]]
    """Yields the tasks, and a "not checked" row for each thing that this machine cannot run."""
    find_tools: Callable[[], dict[str, str]] = dict
    """Returns the versions of the programs that the part needs. Raises UnusableError if one is missing."""
    uses_devices: bool = False


def not_checked(kind: str, what: str, reason: str, subject: str = "") -> Row:
    """Return the row of a check that cannot run on this machine."""
    return Row(kind, what, "", NOT_CHECKED, detail=reason, subject=subject)


def subject_of_backend(backend: str) -> str:
    """Return the title of the protocol that a backend implements."""
    modules = {"c10d": "Dynamic", "etcd-v2": "Dynamic", "etcd3": "Rendezvous3"}
    return of_module(modules.get(backend.removeprefix("rallypoint-"), "Rendezvous")).title


def find_tlc_versions() -> dict[str, str]:
    return {"java": find_java().version, "jar": find_jar().sha256}


def find_etcd_version() -> dict[str, str]:
    return {"etcd": find_etcd().version}


def find_etcd_and_tlc_versions() -> dict[str, str]:
    return {**find_etcd_version(), **find_tlc_versions()}
