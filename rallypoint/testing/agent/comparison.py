"""Runs the same jobs on several backends, and makes a table of the properties that each of them keeps."""

from __future__ import annotations

import os
import platform
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from importlib.metadata import PackageNotFoundError, version

from rallypoint.model.verdicts import HOLDS, VIOLATED
from rallypoint.testing.agent.campaign import search
from rallypoint.testing.agent.invariants.catalog import POLICIES
from rallypoint.testing.agent.invariants.promises.any_rendezvous import INVARIANTS
from rallypoint.testing.agent.simulation.cluster import BACKENDS
from rallypoint.testing.agent.target import Target
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec
from rallypoint.testing.results import Result
from rallypoint.testing.schedule import Schedule, Settle, Start, Step, Wait

DEFAULT_BACKENDS = ("c10d", "etcd", "etcd-v2", "ft_launcher", *BACKENDS)
COMPARED_POLICIES = (
    "JobGrows",
    "RoundAgrees",
    "RoleRanksDense",
    "RanksStable",
    "OneRoundAtATime",
    "OnlyFailuresCost",
    "HealthyNodesGoOn",
    "WorkersEndWithAgent",
    "JobEnds",
)
"""The other policies need the simulation, or variables that only rallypoint gives to the workers."""
SECTIONS = {
    "What every rendezvous must do": INVARIANTS,
    "What rallypoint promises beyond that": {name: POLICIES[name] for name in COMPARED_POLICIES},
}
NEEDS_EQUAL_NODES = ("ft_launcher",)
"""These compute the ranks as if every node had the same number of workers."""
NOTES = {
    "c10d": "One of these jobs kills only an agent, and `c10d` leaves that agent's workers running. "
    "rallypoint's benchmarks tune `c10d` and kill all processes of a node, so `c10d` recovers there. "
    "`c10d` can also run two groups at once, but only after the rarer faults of `rallypoint defects C-F`.",
}
"""What a reader needs to reconcile a backend's column with the other pages of the manual."""


def scenarios(target: Target) -> Iterator[Schedule]:
    """Yield the everyday events of a job, one in each schedule."""

    def job(min_nodes: int, max_restarts: int, *steps: Step) -> Schedule:
        spec = JobSpec(target.backend, min_nodes, 2, max_restarts, {"last_call_timeout": "1", "outage_timeout": "20"})
        return Schedule(spec, (Start("N1"), *steps), is_simulated=False)

    second = (Start("N2"), Settle())
    yield job(2, 0, *second, Start("N3"), Wait(5))
    yield job(1, 0, Settle(), Start("N2"))
    yield job(2, 1, *second, Fault(FaultKind.FAIL_WORKER, "N2"))
    yield job(1, 0, *second, Fault(FaultKind.KILL, "N2"))
    yield job(2, 3, *second, Fault(FaultKind.KILL, "N2"))
    yield job(1, 3, *second, Fault(FaultKind.TERMINATE, "N2"))
    yield job(1, 3, *second, Fault(FaultKind.KILL_AGENT, "N2"))


def compare(backends: Sequence[str], examples: int, seed: int, tell: Callable[[str], object]) -> dict[str, Result]:
    """Play the scenarios and so many random jobs on each backend."""
    return search([Target(backend, policies=True) for backend in backends], examples, seed, tell, scenarios)


def schedule_files(results: Mapping[str, Result]) -> dict[str, str]:
    """Return the name and the text of one file for each violation in the table. It checks only that property."""
    return {
        _file_name(backend, name): replace(result.findings[name].schedule, only=(name,)).dumps() + "\n"
        for backend, result in results.items()
        for properties in SECTIONS.values()
        for name in properties
        if name in result.findings
    }


def as_markdown(results: Mapping[str, Result], command: str) -> str:
    """Return a page whose links lead to the ``schedule_files`` beside it."""
    lines = [
        "# Backends compared",
        "",
        f"`{command}` makes this page, here with {_versions()}, on {os.cpu_count()} cores of {platform.machine()}.",
        "Real agents ran fixed and random jobs with a last call of 1 s, and workers that fail when a peer dies.",
        '"holds" means that none of these few jobs violated the invariant, which is no proof.',
        '"unequal nodes" means that the smallest violating job has nodes with different numbers of workers, '
        "which that launcher does not expect.",
        "The other backends do not make rallypoint's promises, so there a violation is only a difference.",
    ]
    lines += [line for backend in results if backend in NOTES for line in ("", NOTES[backend])]
    for title, properties in SECTIONS.items():
        kept = [name for name in properties if all(result.verdict_of(name) == HOLDS for result in results.values())]
        lines += ["", f"## {title}"]
        if kept:
            lines += ["", f"In these jobs, no backend violated {', '.join(kept)}."]
        if others := [name for name in properties if name not in kept]:
            lines += ["", _row("property", *(f"`{name}`" for name in results)), "|---" * (len(results) + 1) + "|"]
            lines += [_row(name, *(_cell(backend, results[backend], name) for backend in results)) for name in others]
    lines += [
        "",
        "## What was seen",
        "",
        "`rallypoint replay FILE` repeats a linked schedule; real timing may need several tries.",
        "N1 and N2 are nodes, R1 and R2 replace lost ones, and `N1:0/2` is N1's worker with rank 0 of 2.",
        "Workers train if they are in a process group.",
        "",
    ]
    for backend, result in results.items():
        without_verdict = f"; {len(result.errors)} more gave no verdict" if result.errors else ""
        lines.append(f"* `{backend}`: " + (result.unusable or f"{result.counts['jobs']} jobs{without_verdict}"))
        names = [name for properties in SECTIONS.values() for name in properties if name in result.findings]
        lines += [f"  * [{name}]({_file_name(backend, name)}): {result.findings[name].evidence}" for name in names]
    return "\n".join([*lines, ""])


def _file_name(backend: str, invariant: str) -> str:
    return f"{backend}-{invariant}.json"


def _cell(backend: str, result: Result, invariant: str) -> str:
    verdict = result.verdict_of(invariant)
    if verdict != VIOLATED:
        return verdict
    return f"[{label_violation(result.findings[invariant].schedule)}]({_file_name(backend, invariant)})"


def label_violation(schedule: Schedule) -> str:
    """A job that a launcher does not support shows no fault of that launcher."""
    sizes = [step.spec.workers for step in schedule.steps if isinstance(step, Start)]
    sizes += [NodeSpec().workers] * (schedule.job.min_nodes - len(sizes))  # The test adds the nodes that are missing.
    is_unsupported = schedule.job.backend in NEEDS_EQUAL_NODES and len(set(sizes)) > 1
    return "unequal nodes" if is_unsupported else f"**{VIOLATED}**"


def _row(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


def _versions() -> str:
    found = []
    for package in ("torch", "nvidia-resiliency-ext"):
        with suppress(PackageNotFoundError):
            found.append(f"{package} {version(package)}")
    return " and ".join(found)
