"""Finds what breaks: the machine on our workers (and mixed with PyTorch's), or on PyTorch's alone.

Of PyTorch's alone, each find is named by the rules of its judge. ``rallypoint replay FILE`` plays a schedule that
is told here. May live here: what is played, and the account of it. Must not live here: playing and judging.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeAlias

from rallypoint.live import walks
from rallypoint.live.coverage import Coverage, possible_kinds
from rallypoint.live.machine import script as scripts
from rallypoint.live.machine.draw import Jobs
from rallypoint.live.machine.judge import Finding
from rallypoint.live.machine.run import PROFILES, in_session, run_shares
from rallypoint.live.machine.script import UPSTREAM, Script
from rallypoint.live.machine.session import Session
from rallypoint.live.paths import UNPLAYABLE
from rallypoint.live.verdicts import HOLDS, VIOLATED
from rallypoint.model.walks import Graph

Tell: TypeAlias = Callable[[str], object]

BREAKING = ("L-A", "L-B", "L-C", "L-J", "L-K", "L-L", "L-M", "L-O", "L-V", "L-W", "D-A", "D-B", "D-E", "D-K")
"""The register's defects of PyTorch's handlers that break jobs, as far as a run of handlers shows them."""
LEAST = {"rallypoint-etcd": 3, "rallypoint-etcd-v2": 1}  # of them must be found
STEPS = 20
AGAIN = 3
SHRINKING = 12.0  # seconds for making one find smaller
MODELS = ("lost-announcement", "closed-under-way", "lost-lease", "spare", "dead-participant")
"""Configurations of the model whose kinds of steps a run of the machine is to have seen."""


@dataclass(frozen=True, slots=True)
class Find:
    """One defect. ``examples``, ``seconds``: from the beginning of the hunt until it showed.

    ``again``: how often of ``AGAIN`` times the schedule showed it again.
    """

    finding: Finding
    script: Script
    examples: int
    seconds: float
    again: int

    def line(self) -> str:
        name = self.finding.defect or "unnamed"
        return (
            f"{name:8} after {self.examples:4} examples, {self.seconds:4.0f} s; {len(self.script.steps)} steps, "
            f"the same again {self.again} of {AGAIN} times: {self.finding.judge}: {self.finding.text}"
        )


@dataclass(slots=True)
class Hunt:
    """What was found on PyTorch's workers alone. ``examples``: in all, also those that made finds smaller."""

    finds: list[Find] = field(default_factory=list)
    examples: int = 0
    seconds: float = 0.0

    def breaking(self) -> list[str]:
        """The named ones that break jobs."""
        return sorted({find.finding.defect for find in self.finds} & set(BREAKING))


def hunt(backend: str, seconds: float, seed: int = 0, *, enough: int = len(BREAKING)) -> Hunt:
    """Look for defects of PyTorch's workers for so many seconds, or until ``enough`` that break jobs are found.

    Each round looks for one that is not known yet. Raises as ``in_session``.
    """
    return in_session(Jobs(backend, (UPSTREAM,)), lambda session: _hunt(session, seconds, seed, enough))


def _hunt(session: Session, seconds: float, seed: int, enough: int) -> Hunt:
    found, started = Hunt(), time.monotonic()
    session.shrinking = SHRINKING
    while time.monotonic() - started < seconds and len(found.breaking()) < enough:
        seed = session.explore(seed, STEPS, lambda: time.monotonic() - started > seconds)
        if session.failures:
            finding, script = session.smallest()
            again = [session.play(script)[0] for _ in range(AGAIN)]
            same = sum(one is not None and one.kind == finding.kind for one in again)
            found.finds.append(Find(finding, script, session.failed_example, session.failed_at - started, same))
            session.known.add(finding.defect)
            session.failures.clear()
    found.examples, found.seconds = session.counts["examples"], time.monotonic() - started
    return found


def play_upstream(jobs: Jobs, seconds: float, seed: int, _: Coverage, tell: Tell) -> str:
    """Hunt, and tell what was found; the verdict is "violated" if it was less than ``LEAST``."""
    found = hunt(jobs.backend, seconds, seed)
    for find in found.finds:
        tell(find.line())
        tell(f"         schedule: {scripts.dumps(find.script)}")
    breaking, least = found.breaking(), LEAST[jobs.backend]
    tell(
        f"{len(breaking)} defects that break jobs ({', '.join(breaking) or 'none'}; the floor is {least}) among "
        f"{len(found.finds)} finds in {found.examples} examples, {found.seconds:.0f} s"
    )
    return HOLDS if len(breaking) >= least else VIOLATED


def play_profile(jobs: Jobs, name: str, seed: int, table: Coverage, tell: Tell) -> str:
    """Play a profile of the machine, and tell what it did; its verdict. What was seen is added to the table."""
    result = run_shares(PROFILES[name], jobs, seed, tell)
    tell(result.size())
    if result.failure is not None:
        tell(result.failure)
    if "kinds of steps" in jobs.on.uncounted:
        return result.verdict
    configs = walks.configurations()
    result.coverage.possible = {  # a record shows steps that a reply has ended
        kind for kind in possible_kinds((Graph(configs[name]) for name in MODELS), UNPLAYABLE) if " > " in kind
    }
    table.merge(result.coverage)
    return result.verdict
