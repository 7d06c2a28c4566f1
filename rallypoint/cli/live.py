"""``rallypoint live``: the live property tests of a profile, one part after the other.

May live here: which parts a profile has, and how large. Must not live here: playing and judging (``rallypoint.live``).
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import click

from rallypoint.cli.shared.console import table, wide_console
from rallypoint.cli.shared.options import file_option
from rallypoint.live.jobs import search
from rallypoint.live.machine import find
from rallypoint.live.machine.draw import JobSpace
from rallypoint.live.machine.registry import backends
from rallypoint.live.machine.script import KINDS, UPSTREAM
from rallypoint.live.model_walks import walks
from rallypoint.live.model_walks.coverage import Coverage
from rallypoint.live.model_walks.paths import UNPLAYABLE
from rallypoint.live.mutants import kills
from rallypoint.live.mutants.faults import FAULTS
from rallypoint.live.processes import network
from rallypoint.model.errors import UnusableError
from rallypoint.model.text import printable
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED


class Part(NamedTuple):
    """``sizes``: by profile, for ``play(size, seed, table, tell)``, which gives a verdict; a profile without is without
    this part. ``listens``: it needs a network of its own."""

    about: str
    sizes: Mapping[str, Any]
    play: Callable[[Any, int, Coverage, Callable[[str], object]], str]
    listens: bool = False


def _drawn(about: str, sizes: Mapping[str, Any], jobs: JobSpace) -> Part:
    play = find.play_upstream if jobs.kinds == (UPSTREAM,) else find.play_profile
    return Part(f"{jobs.backend}: {about}", sizes, functools.partial(play, jobs), jobs.on.listens)


PROFILES = ("ci", "nightly", "deep")
OWN = dict(zip(PROFILES, PROFILES, strict=True))
SMALLER = {"nightly": "ci", "deep": "nightly"}
HUNT = {"nightly": 600.0, "deep": 1800.0}
EVERY_FAULT = "random jobs of rallypoint nodes, with every kind of fault"
MIXED = "PyTorch's nodes and rallypoint's in one job"
ALONE = "PyTorch's nodes alone: their known defects must appear"
PARTS: Mapping[str, Part] = {
    "ours": _drawn(EVERY_FAULT, OWN, JobSpace()),
    **{name.removeprefix("rallypoint-"): _drawn(EVERY_FAULT, OWN, JobSpace(name)) for name in list(backends())[1:]},
    "jobs": Part(
        "whole torchrun jobs on all backends, with faults at every step of the agent",
        {"ci": 12, "nightly": 300, "deep": 2000},
        lambda examples, seed, _, tell: search.play_profile(examples, seed, tell),
        listens=True,
    ),
    "mixed": _drawn(MIXED, OWN, JobSpace(kinds=KINDS)),
    "mixed-dynamic": _drawn(MIXED, SMALLER, JobSpace("rallypoint-c10d", KINDS)),
    "cluster": _drawn("on an etcd of three members, whose leader is killed", SMALLER, JobSpace(members=3)),
    "upstream": _drawn(ALONE, HUNT, JobSpace(kinds=(UPSTREAM,))),
    "upstream-dynamic": _drawn(ALONE, HUNT, JobSpace("rallypoint-etcd-v2", (UPSTREAM,))),
    "walks": Part("the model's own runs, step by step", OWN, walks.play_profile),
    "mutants": Part(
        "mutants: the checks must catch each",
        dict.fromkeys(("nightly", "deep"), tuple(FAULTS)),
        lambda names, *_: kills.play_faults(names, wide_console()),
    ),
}


@click.command("live")
@click.argument("parts", nargs=-1, metavar="[PART]...", type=click.Choice(list(PARTS)))
@click.option("--profile", type=click.Choice(PROFILES), default="ci", show_default=True, help="How many jobs to run.")
@click.option("--seed", default=1, show_default=True, help="The same seed gives the same jobs and walks.")
@file_option("--coverage", "coverage", "Add the model coverage of this run to the table in this file.", read=True)
def command(parts: tuple[str, ...], profile: str, seed: int, coverage: Path | None) -> int:
    """Run jobs on a real etcd or TCPStore with real processes, inject faults, and check the invariants.

    A PART is ours, etcd3, c10d, etcd-v2, jobs, mixed, mixed-dynamic, cluster, upstream, upstream-dynamic, walks or
    mutants. The default is all parts of the profile. Each reports what it did, and fails if that was too little.
    The exit code is 0 if all parts hold, else 1. docs/verification/tests.md says how to reproduce a failure.
    """
    started = time.monotonic()
    seen = Coverage() if coverage is None else Coverage.load(coverage)
    rows, verdicts = [], []
    for name, part in PARTS.items():
        if name in parts or (not parts and profile in part.sizes):
            click.echo(f"{name}: {part.about}")
            if not parts and part.listens and (why := network.why_unavailable()):
                click.echo(f"  {NOT_CHECKED}: {why}")
                rows.append((name, part.about, 0, NOT_CHECKED))
                continue
            begun = time.monotonic()
            verdicts.append(_played(part, profile, seed, seen))
            rows.append((name, part.about, round(time.monotonic() - begun), verdicts[-1]))
            if coverage is not None:
                seen.save(coverage)
    if seen.possible:
        click.echo("\n".join(["model coverage:", *seen.report(UNPLAYABLE)]))
    wide_console().print(table("", ("part", "what was run", "seconds", "verdict"), rows))
    click.echo(f"{verdicts.count(HOLDS)} of {len(rows)} parts hold, {time.monotonic() - started:.0f} s")
    return int(any(verdict != HOLDS for verdict in verdicts))


def _played(part: Part, profile: str, seed: int, seen: Coverage) -> str:
    """The verdict. A part that the profile lacks is played in its smallest size."""
    size = part.sizes.get(profile, next(iter(part.sizes.values())))
    try:
        return part.play(size, seed, seen, lambda text: click.echo("  " + printable(text, "\n")))
    except UnusableError as error:
        click.echo(f"  {printable(str(error))}")
        return NOT_CHECKED
