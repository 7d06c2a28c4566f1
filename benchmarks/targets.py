"""What the rendezvous is to reach, each target judged from a result file."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable
from typing import NamedTuple

from results import EVENTS, FT_LAUNCHER, OURS, Results, digits, spread

C10D, V2, V3 = "rallypoint-c10d", "rallypoint-etcd", "rallypoint-etcd3"
Figure = tuple[float, str]  # what is compared, and how it is told


class Target(NamedTuple):
    """``bound``: the figure has to be at least (``least``) or at most that."""

    backend: str
    text: str
    bound: float
    least: bool
    figure: Callable[[Results], Figure | None]


class Judged(NamedTuple):
    target: Target
    verdict: str
    figure: str


def _faster(backend: str, base: str, size: int) -> Callable[[Results], Figure | None]:
    def figure(results: Results) -> Figure | None:
        found = results.ratios("processes", backend, base, size, "seconds")
        return (statistics.median(found), f"{spread(found)} times") if found else None

    return figure


def _median(
    part: str, backend: str, size: int, name: str, unit: str, scale: float = 1
) -> Callable[[Results], Figure | None]:
    def figure(results: Results) -> Figure | None:
        value = results.median(part, backend, size, name)
        return None if value is None else (value * scale, f"{digits(value * scale)} {unit}")

    return figure


def _growth(backend: str) -> Callable[[Results], Figure | None]:
    def figure(results: Results) -> Figure | None:
        exponent = results.exponent("processes", backend, "seconds")
        return None if exponent is None else (exponent, f"N^{exponent:.2f}")

    return figure


def _ranked(results: Results) -> Figure | None:
    """Without the address of rank 0, which the two sides exchange by the store's keys; what both take is told, too."""
    ranks, whole = (results.median(part, V2, 64, "requests") for part in ("barrier", "processes"))
    return None if ranks is None else (ranks, f"{digits(ranks)}, with the address of rank 0 {digits(whole or 0)}")


def _floor(backend: str) -> Callable[[Results], Figure | None]:
    def figure(results: Results) -> Figure | None:
        found = results.over_floor(backend, 64)
        return (statistics.median(found), f"{spread(found)} times") if found else None

    return figure


def _survived(results: Results, part: str, size: int, name: str) -> float | None:
    """The value of ``rallypoint-c10d``; endless if a job did not survive."""
    lost = any(results.values(part, C10D, size, end) for end in ("ended", "stalled"))
    return math.inf if lost else results.median(part, C10D, size, name)


def _worst(name: str, *events: str) -> Callable[[Results], Figure | None]:
    def figure(results: Results) -> Figure | None:
        found = [_survived(results, event, 2, name) for event in events]
        return None if None in found else (max(found), digits(max(found)))

    return figure


def _share(other: str, name: str, *cases: tuple[str, int]) -> Callable[[Results], Figure | None]:
    """Ours divided by the other's, in the worst of the cases that the other has survived."""

    def figure(results: Results) -> Figure | None:
        if not all(size in results.sizes(part, one) for part, size in cases for one in (C10D, other)):
            return None
        shares = [
            _survived(results, part, size, name) / theirs
            for part, size in cases
            if (theirs := results.median(part, other, size, name))
        ]
        return (max(shares), f"{digits(max(shares))} times") if shares else None

    return figure


RACES = (*((event, 2) for event in EVENTS), ("processes", 16), ("processes", 64))
TTL = 10  # seconds: a keep-alive, by default

TARGETS = (
    *(
        Target(C10D, f"seconds when {EVENTS[event]}", bound, False, _worst("seconds", event))
        for event, bound in (("scale-up", 5), ("restart", 5), ("spare", 15), ("replacement", 15))
    ),
    Target(C10D, "rounds for one of these events", 1, False, _worst("rounds", *EVENTS)),
    *(
        Target(C10D, f"time beside `{other}`, at worst", 1, False, _share(other, "seconds", *RACES))
        for other in ("c10d", FT_LAUNCHER)
    ),
    *(
        Target(C10D, f"{name} of a waiting node beside `c10d`", 1, False, _share("c10d", name, ("waiting", 16)))
        for name in ("kilobytes", "threads", "requests")
    ),
    *(Target(backend, "time beside its floor, with 64 workers", 1.5, False, _floor(backend)) for backend in OURS),
    Target(V2, "requests until 64 workers have ranks", 8 * 64, False, _ranked),
    Target(V2, "exponent of the growth of the time, from 16 workers on", 1.3, False, _growth(V2)),
    Target(V3, "times as fast as `c10d`, with 64 workers", 20, True, _faster(V3, "c10d", 64)),
    Target(V3, "times as fast as `etcd-v2`, with 64 workers", 20, True, _faster(V3, "etcd-v2", 64)),
    Target(V3, "seconds until 256 workers have met", 1.5, False, _median("processes", V3, 256, "seconds", "s")),
    Target(
        V3,
        "requests until 64 workers have met",
        4 * 64 + 10,
        False,
        _median("processes", V3, 64, "requests", "requests"),
    ),
    Target(V3, "exponent of the growth of the time, from 16 workers on", 1.2, False, _growth(V3)),
    *(
        target
        for backend in (V2, V3)
        for target in (
            Target(
                backend,
                "seconds for 16 members to meet again",
                0.3,
                False,
                _median("again", backend, 16, "seconds", "s"),
            ),
            Target(
                backend,
                "seconds to replace a crashed member",
                TTL + 1,
                False,
                _median("crash", backend, 4, "seconds", "s"),
            ),
            Target(
                backend, "memory of an idle worker, in kB", 64, False, _median("idle", backend, 32, "kilobytes", "kB")
            ),
            Target(
                backend,
                "threads of a process with 32 idle workers",
                1,
                False,
                _median("idle", backend, 32, "threads", ""),
            ),
        )
    ),
)


def judged(results: Results) -> list[Judged]:
    """Each target: reached, not reached, or not checked."""
    found = []
    for target in TARGETS:
        figure = target.figure(results)
        if figure is None:
            found.append(Judged(target, "not checked", ""))
            continue
        reached = figure[0] >= target.bound if target.least else figure[0] <= target.bound
        found.append(Judged(target, "reached" if reached else "not reached", figure[1].strip()))
    return found
