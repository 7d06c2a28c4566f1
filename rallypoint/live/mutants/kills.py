"""The kill table: faults are planted, and it says which judge refuses each.

May live here: which mutants are played, and the table. Must not live here: the mutants (``trace_mutants.py``,
``faults.py``) or the judges.

Columns: what the callers saw (invariants on what was returned, calls that end within their bounds), the model's replay,
TLC.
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
from rallypoint.live.mutants.faults import inject_fault, silence_logs
from rallypoint.live.mutants.scenes import Scene
from rallypoint.live.mutants.trace_mutants import TRACE_MUTANTS, mutated
from rallypoint.live.traces.files import Run
from rallypoint.live.traces.validation import Judged, Judgement, judge_runs
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED

NONE = "no fault"


@dataclass(frozen=True, slots=True)
class MutantResult:
    """One mutant, and why each judge refuses it ("": it does not). ``seen``: by the callers; None: was not played."""

    name: str
    seen: str | None
    model: str
    tlc: str
    unjudged: bool = False

    @property
    def killed(self) -> bool:
        return bool(self.seen or self.model or self.tlc) and not self.unjudged


def record(server: EtcdServer, folder: Path, fault: str | None) -> tuple[str | None, list[Run]]:
    """Play the job with a fault planted: what its callers saw wrong, and its traces, the three workers' first."""
    run_id = f"{fault or 'none'}-{secrets.token_hex(3)}"  # one etcd may see the same fault again
    scene = Scene(server.get_endpoint(), run_id, folder / (fault or "none"))
    with inject_fault(fault):
        seen = scene.play()
    return seen, sorted(scene.runs, key=lambda run: run.rules.root.endswith("-alone/rdzv"))


def implementation_kills(
    server: EtcdServer, folder: Path, names: Sequence[str | None]
) -> tuple[list[MutantResult], list[Run]]:
    """The job with each fault (None: without any), and the traces of the first of them."""
    played = [(name or NONE, *record(server, folder, name)) for name in names]
    judged = iter(judge_runs([run for _, _, runs in played for run in runs]))
    kills = [_kill(name, seen or "", [next(judged) for _ in runs]) for name, seen, runs in played]
    return kills, played[0][2]


def trace_kills(run: Run) -> list[MutantResult]:
    """Every change to a recorded run."""
    judged = judge_runs([mutated(run, name) for name in TRACE_MUTANTS])
    return [_kill(name, None, [one]) for name, one in zip(TRACE_MUTANTS, judged, strict=True)]


def _kill(name: str, seen: str | None, judged: Sequence[Judged]) -> MutantResult:
    model, tlc = [one.model for one in judged], [one.tlc for one in judged]
    unjudged = any(one.verdict not in (HOLDS, VIOLATED) for one in (*model, *tlc))
    return MutantResult(name, seen, _guard(model), _guard(tlc), unjudged)


def _guard(judgements: Iterable[Judgement]) -> str:
    return next((one.rejection.guard for one in judgements if one.rejection is not None), "")


def table(title: str, kills: Sequence[MutantResult]) -> Table:
    """The mutants with the judges that refuse them."""
    drawn = Table(title=title, title_justify="left")
    for name in ("mutant", "callers", "model", "TLC", "killed"):
        drawn.add_column(name, overflow="fold")
    for kill in kills:
        seen = "-" if kill.seen is None else kill.seen or "holds"
        word = "not checked" if kill.unjudged else "yes" if kill.killed else "no"
        drawn.add_row(kill.name, seen, kill.model or "holds", kill.tlc or "holds", word)
    return drawn


def play_faults(names: Sequence[str], console: Console) -> str:
    """Plant each of these faults of the implementation, make every change to a trace, and print who refuses what.

    The verdict is "violated" if a mutant is alive, or if the job without a fault is refused; "not checked" if a judge
    could not judge.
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
