"""Injects each bug, and tabulates which checks detect it.

There are three checks: what the callers of the handler observe, the replay in the model, and TLC. The bugs are in
``faults.py`` and ``trace_mutants.py``, and the job that runs with them is in ``scenes.py``.
"""

from __future__ import annotations

import secrets
import tempfile
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console
from rich.table import Table

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.testing.processes.logs import silence_logs
from rallypoint.testing.traces.files import Run
from rallypoint.testing.traces.validation import Judged, Judgement, judge_runs
from tools.mutants.faults import inject_fault
from tools.mutants.scenes import Scene
from tools.mutants.trace_mutants import TRACE_MUTANTS, mutated

NONE = "no fault"


@dataclass(frozen=True, slots=True)
class MutantResult:
    """Why each check rejects one mutant. An empty text means that the check accepts it."""

    name: str
    seen: str | None
    """What the callers saw go wrong. It is None for a change to a trace, which has no callers."""
    model: str
    tlc: str
    unjudged: bool = False
    """Whether a validator could not run."""

    @property
    def killed(self) -> bool:
        return bool(self.seen or self.model or self.tlc) and not self.unjudged


def record(server: EtcdServer, folder: Path, fault: str | None) -> tuple[str | None, list[Run]]:
    """Run the job with a bug. Return what its callers saw go wrong, and its traces, with the main run first."""
    run_id = f"{fault or 'none'}-{secrets.token_hex(3)}"  # The same bug may run twice on one etcd.
    scene = Scene(server.get_endpoint(), run_id, folder / (fault or "none"))
    with inject_fault(fault):
        seen = scene.play()
    return seen, sorted(scene.runs, key=lambda run: run.rules.root.endswith("-alone/rdzv"))


def implementation_kills(
    server: EtcdServer, folder: Path, names: Sequence[str | None]
) -> tuple[list[MutantResult], list[Run]]:
    """Run the job with each bug, where None stands for no bug. Return the results, and the first job's traces."""
    jobs = [(name or NONE, *record(server, folder, name)) for name in names]
    judged = iter(judge_runs([run for _, _, runs in jobs for run in runs]))
    kills = [_kill(name, seen or "", [next(judged) for _ in runs]) for name, seen, runs in jobs]
    return kills, jobs[0][2]


def trace_kills(run: Run) -> list[MutantResult]:
    """Apply each change to a recorded run, and validate the result."""
    judged = judge_runs([mutated(run, name) for name in TRACE_MUTANTS])
    return [_kill(name, None, [result]) for name, result in zip(TRACE_MUTANTS, judged, strict=True)]


def _kill(name: str, seen: str | None, judged: Sequence[Judged]) -> MutantResult:
    model = [result.model for result in judged]
    tlc = [result.tlc for result in judged]
    unjudged = any(result.verdict not in (HOLDS, VIOLATED) for result in (*model, *tlc))
    return MutantResult(name, seen, _guard(model), _guard(tlc), unjudged)


def _guard(judgements: Iterable[Judgement]) -> str:
    """Return the name of the first check that has rejected a run, or an empty text."""
    return next((result.rejection.guard for result in judgements if result.rejection is not None), "")


def table(title: str, kills: Sequence[MutantResult]) -> Table:
    """Return the table of the mutants and of the checks that reject them."""
    rendered = Table(title=title, title_justify="left")
    for name in ("mutant", "callers", "model", "TLC", "killed"):
        rendered.add_column(name, overflow="fold")
    for kill in kills:
        seen = "-" if kill.seen is None else kill.seen or "holds"
        word = "not checked" if kill.unjudged else "yes" if kill.killed else "no"
        rendered.add_row(kill.name, seen, kill.model or "holds", kill.tlc or "holds", word)
    return rendered


def play_faults(names: Sequence[str], console: Console) -> str:
    """Try these bugs of the implementation and all changes to a trace, print the tables, and return a verdict.

    It is "violated" if a mutant survives, or if the job without a bug is rejected. It is "not checked" if a validator
    could not run.
    """
    with silence_logs(), EtcdServer() as server, tempfile.TemporaryDirectory(prefix="rallypoint-kills-") as folder:
        kills, runs = implementation_kills(server, Path(folder), [None, *names])
    of_traces = trace_kills(runs[0])
    console.print(table("faults in the implementation", kills))
    console.print(table("changes to a recorded run", of_traces))
    mutants = [*kills[1:], *of_traces]
    alive = [kill.name for kill in mutants if not kill.killed]
    sound = not kills[0].killed and not kills[0].unjudged
    verdict = f"{len(mutants) - len(alive)} of {len(mutants)} mutants killed"
    verdict += f"; alive: {', '.join(alive)}" if alive else ""
    console.print(verdict + ("" if sound else "; the job without a fault is refused"), highlight=False)
    if any(kill.unjudged for kill in (*kills, *of_traces)):
        return NOT_CHECKED
    return VIOLATED if alive or not sound else HOLDS
