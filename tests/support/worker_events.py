"""The invariants of a job that can be checked from its workers' environment and its agents' exit codes alone."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations
from typing import NamedTuple

from rallypoint.testing.agent.jobs.torchrun_job import WorkerEvent

RESTARTS = "TORCHELASTIC_RESTART_COUNT"
AGREED = ("WORLD_SIZE", "GROUP_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", RESTARTS)


class Violation(NamedTuple):
    """A broken invariant, and what shows it."""

    invariant: str
    evidence: str


def find_violations(exit_codes: Mapping[str, int], events: Sequence[WorkerEvent], failures: int) -> Iterator[Violation]:
    """Check a job so far. ``failures`` counts the workers that were made to fail. Read the exit codes first."""
    started = _by_round(events, "started")
    for name, workers in started.items():
        shown = f"round {name}: " + " ".join(f"{w.node}:{w.number('RANK')}/{w.number('WORLD_SIZE')}" for w in workers)
        yield from (Violation(invariant, shown) for invariant in _broken_in_round(workers, failures))
        before = started.get(str(int(name) - 1))
        if before and "RALLYPOINT_ROUND" in before[0].environment and not _are_ranks_stable(before, workers):
            yield Violation("RanksStable", shown)
    if 0 in exit_codes.values() and not any(map(_is_complete, _by_round(events, "finished").values())):
        yield Violation("SuccessIsComplete", f"exit codes {exit_codes}, but in no round have all workers finished")


def _by_round(events: Sequence[WorkerEvent], kind: str) -> dict[str, list[WorkerEvent]]:
    rounds: dict[str, list[WorkerEvent]] = {}
    for event in events:
        if event.kind == kind:
            rounds.setdefault(event.round, []).append(event)
    return rounds


def _is_complete(workers: Sequence[WorkerEvent]) -> bool:
    return sorted(worker.number("RANK") for worker in workers) == list(range(workers[0].number("WORLD_SIZE")))


def _broken_in_round(workers: Sequence[WorkerEvent], failures: int) -> Iterator[str]:
    if any(not 0 <= worker.number("RANK") < worker.number("WORLD_SIZE") for worker in workers):
        yield "WorkerRanksDense"
    if any(one.number("RANK") == other.number("RANK") for one, other in combinations(workers, 2)):
        yield "WorkerRanksUnique"
    if any(worker.failures > failures for worker in workers):
        yield "OnlyFailuresCost"
    if len({(worker.failures, *(worker.environment[name] for name in AGREED)) for worker in workers}) > 1:
        yield "RoundAgrees"
    for role in {worker.environment["ROLE_NAME"] for worker in workers if _is_complete(workers)}:
        alike = [worker for worker in workers if worker.environment["ROLE_NAME"] == role]
        ranks = sorted((worker.number("ROLE_RANK"), worker.number("ROLE_WORLD_SIZE")) for worker in alike)
        if ranks != [(rank, len(alike)) for rank in range(len(alike))]:
            yield "RoleRanksDense"


def _are_ranks_stable(before: Sequence[WorkerEvent], after: Sequence[WorkerEvent]) -> bool:
    old, new = ({worker.node: worker.number("GROUP_RANK") for worker in workers} for workers in (before, after))
    survivors = sorted(old.keys() & new.keys(), key=old.__getitem__)
    if after[0].number("GROUP_WORLD_SIZE") < before[0].number("GROUP_WORLD_SIZE"):
        return survivors == sorted(survivors, key=new.__getitem__)
    return all(old[node] == new[node] for node in survivors)
