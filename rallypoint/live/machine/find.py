"""Finds what breaks: the machine on our workers (and mixed with PyTorch's), or on PyTorch's alone.

Of PyTorch's alone, each find is named by the rules of its judge. ``rallypoint replay FILE`` plays a schedule that
is told here. May live here: what is played, and the account of it. Must not live here: playing and judging.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeAlias

from rallypoint.live.machine import script as scripts
from rallypoint.live.machine.draw import JobSpace
from rallypoint.live.machine.run import PROFILES, in_session, run_shares
from rallypoint.live.machine.script import UPSTREAM
from rallypoint.live.machine.session import Session
from rallypoint.live.model_walks import walks
from rallypoint.live.model_walks.coverage import Coverage, possible_kinds
from rallypoint.live.model_walks.paths import UNPLAYABLE
from rallypoint.model.verdicts import HOLDS, VIOLATED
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


def find_pytorch_defects(
    backend: str, seconds: float, seed: int = 0, *, enough: int = len(BREAKING)
) -> tuple[list[str], list[str]]:
    """Look for defects of PyTorch's workers for so many seconds, or until ``enough`` that break jobs are found.

    Gives these, and the lines of an account. Each round looks for one that is not known yet. Raises as ``in_session``.
    """
    return in_session(JobSpace(backend, (UPSTREAM,)), lambda session: _hunt(session, seconds, seed, enough))


def _hunt(session: Session, seconds: float, seed: int, enough: int) -> tuple[list[str], list[str]]:
    account, started = [], time.monotonic()
    session.shrinking = SHRINKING
    while len(breaking := sorted(session.known & set(BREAKING))) < enough and time.monotonic() - started < seconds:
        seed = session.explore(seed, STEPS, lambda: time.monotonic() - started > seconds)
        if session.failures:
            finding, script = session.smallest()
            again = [session.play(script)[0] for _ in range(AGAIN)]
            same = sum(one is not None and one.kind == finding.kind for one in again)
            when = f"after {session.failed_example:4} examples, {session.failed_at - started:4.0f} s"
            how = f"{len(script.steps)} steps, the same again {same} of {AGAIN} times"
            account.append(f"{finding.defect or 'unnamed':8} {when}; {how}: {finding.judge}: {finding.text}")
            account.append(f"         schedule: {scripts.dumps(script)}")
            session.known.add(finding.defect)
            session.failures.clear()
    which = f"{', '.join(breaking) or 'none'}; the floor is {LEAST[session.jobs.backend]}"
    size = f"{len(session.known)} finds in {session.counts['examples']} examples, {time.monotonic() - started:.0f} s"
    return breaking, [*account, f"{len(breaking)} defects that break jobs ({which}) among {size}"]


def play_upstream(jobs: JobSpace, seconds: float, seed: int, _: Coverage, tell: Tell) -> str:
    """Hunt, and tell what was found; the verdict is "violated" if it was less than ``LEAST``."""
    breaking, account = find_pytorch_defects(jobs.backend, seconds, seed)
    for line in account:
        tell(line)
    return HOLDS if len(breaking) >= LEAST[jobs.backend] else VIOLATED


def play_profile(jobs: JobSpace, name: str, seed: int, table: Coverage, tell: Tell) -> str:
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
