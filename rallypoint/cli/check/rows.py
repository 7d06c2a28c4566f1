"""The results of the parts of ``rallypoint check``: a row for each claim, and further data for the HTML page."""

from __future__ import annotations

import gc
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import click

from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.testing.processes.etcd_runtime import economize_etcd

if TYPE_CHECKING:
    from rallypoint.cli.shared.spaces import Found
    from rallypoint.testing.traces.recorded import RecordedRun


@dataclass(frozen=True, slots=True)
class Kind:
    """How the reports present the rows that have one value of ``Row.part``."""

    column: str
    """The column of the summary table that counts them."""
    scope: str
    """How far their results reach: a word of ``command.BOUNDARY``."""
    about: str
    """What they check, for a new reader of the HTML page."""


KINDS = {
    "proof": Kind("proved", "proved", "z3 shows that no step of the specification breaks these properties"),
    "model": Kind("model-checked", "exhaustive", "every state that a few nodes can reach, with faults at every moment"),
    "TLC": Kind("model-checked", "exhaustive", "the same, found by another program in the TLA+ specification"),
    "TLC = model": Kind("TLA+ = model", "exhaustive", "both have found the same states and the same steps"),
    "simulation": Kind("simulated", "sampled", "the real agent on a simulated clock and network, with random faults"),
    "torchrun": Kind("tested live", "sampled", "real torchrun agents form a group, and their workers run a collective"),
    "live": Kind("tested live", "sampled", "real processes on a real store, some of them killed, paused or cut off"),
}
"""The reports show them in this order."""


@dataclass
class Row:
    """One claim of a check. If the verdict is not "holds", ``detail`` says why."""

    part: str
    what: str
    size: str
    verdict: str
    seconds: float = 0.0
    detail: str = ""
    subject: str = ""


@dataclass
class Seen:
    """The data for the HTML page.

    ``spaces`` has the results of the model's searches, and ``runs`` the recorded live jobs. ``kinds`` counts how often
    each kind of step has occurred in them.
    """

    spaces: list[Found] = field(default_factory=list)
    runs: list[RecordedRun] = field(default_factory=list)
    kinds: Counter[str] = field(default_factory=Counter)


@dataclass
class Checked:
    """The result of one part of a check. ``tools`` has the versions of the programs that it has run."""

    rows: list[Row]
    seen: Seen = field(default_factory=Seen)
    tools: dict[str, str] = field(default_factory=dict)


def join(parts: Sequence[Checked]) -> Checked:
    """Return all results as one, with the rows in the order of the columns of the summary."""
    whole = Checked(sorted((row for part in parts for row in part.rows), key=lambda row: list(KINDS).index(row.part)))
    for part in parts:
        whole.seen.spaces += part.seen.spaces
        whole.seen.runs += part.seen.runs
        whole.seen.kinds += part.seen.kinds
        whole.tools |= part.tools
    return whole


def run_part(part: Callable[[], Checked]) -> Checked | tuple[str, str, str]:
    """Run a part in its own process. An UnusableError comes back as its three texts, for the command to raise."""
    gc.set_threshold(100_000)  # At Python's default, the garbage collector takes up to a seventh of the time.
    economize_etcd()
    try:
        return part()
    except UnusableError as error:
        return error.what, error.where, error.todo


@contextmanager
def checking(subject: str, part: str, what: str, size: str = "") -> Iterator[Row]:
    """Yield a row, which is violated if the block gives it a detail. An error in the block means "harness failed"."""
    row, started = Row(part, what, size, NOT_CHECKED, subject=subject), time.monotonic()
    try:
        yield row
        row.verdict = VIOLATED if row.detail else HOLDS
    except (click.ClickException, UnusableError):
        raise
    except Exception as error:
        row.size, row.verdict, row.detail = "", HARNESS_FAILED, f"{type(error).__name__}: {error}"
    row.seconds = time.monotonic() - started
