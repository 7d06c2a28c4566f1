"""``rallypoint tlc``: run TLC on the configurations of the manifest and hold the results against it."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import click
from rallypoint.cli.shared.console import table, wide_console
from rallypoint.cli.shared.json_file import json_option, write_json, write_text
from rallypoint.cli.shared.spaces import set_option
from rallypoint.model.errors import UnusableError
from rallypoint.tla.editor import files, module_name
from rallypoint.tla.manifest import Config, Counts, changed, load_manifest, select
from rallypoint.tla.modules import sources
from rallypoint.tla.output import UNNAMED, Progress, TlcResult
from rallypoint.tla.tlc import Simulation, run_all
from rallypoint.tla.toolchain import find_jar, find_java
from rallypoint.tla.values import State, changes, in_order, show
from rich.console import Console
from rich.progress import Progress as Bars
from rich.progress import SpinnerColumn, TaskID, TextColumn, TimeElapsedColumn
from rich.table import Table
from rich.text import Text

STYLES = {"holds": "green", "violated": "yellow", "harness failed": "bold red", "not checked": "dim"}
NO_STATE = State({})
TLC_MOST = 2**31 - 1
"""TLC reads its numbers as Java's int."""


@dataclass(frozen=True, slots=True)
class Mode:
    """How the configurations are run: by threads of one JVM, by distributed processes, or as a simulation; and with
    which other numbers, for which the manifest expects nothing."""

    workers: int
    processes: int = 0
    simulation: Simulation | None = None
    changes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Outcome:
    """One configuration, what TLC found (None: not checked), and how that differs from the manifest."""

    config: Config
    result: TlcResult | None
    surprises: tuple[str, ...] = ()

    @property
    def verdict(self) -> str:
        return self.result.verdict if self.result else "not checked"


def _cores() -> int:
    return min(8, len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1)


@click.command("tlc")
@click.argument("names", nargs=-1, metavar="[CONFIG]...")
@click.option("--long", "with_long", is_flag=True, help="Check all configurations, not only the quick ones.")
@click.option("--list", "only_list", is_flag=True, help="Only list the configurations.")
@set_option
@click.option(
    "--write",
    "folder",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIRECTORY",
    help="Only write the named configurations as files for your editor or your own TLC.",
)
@click.option(
    "--workers",
    type=click.IntRange(min=1),
    metavar="N",
    help="Quick runs at the same time, or TLC threads of a long run. Default: one per processor, at most 8.",
)
@click.option(
    "--simulate",
    type=click.IntRange(1, TLC_MOST),
    metavar="BEHAVIOURS",
    help="Instead of a search, try this number of random behaviours of each configuration.",
)
@click.option(
    "--depth",
    type=click.IntRange(2, TLC_MOST),
    default=100,
    show_default=True,
    help="Largest number of states of a random behaviour.",
)
@click.option(
    "--seed",
    type=click.IntRange(0, TLC_MOST),
    default=1,
    show_default=True,
    help="The same seed gives the same behaviours.",
)
@click.option(
    "--distributed",
    type=click.IntRange(1, 64),
    metavar="N",
    help="Use TLC's distributed server with N processes on this machine. For invariants only.",
)
@json_option
def command(
    names: tuple[str, ...],
    with_long: bool,
    only_list: bool,
    changes: tuple[str, ...],
    folder: Path | None,
    workers: int | None,
    simulate: int | None,
    depth: int,
    seed: int,
    distributed: int | None,
    json_file: Path | None,
) -> int:
    """Check the TLA+ specification with TLC.

    Without CONFIG, this checks all quick configurations. It prints counterexamples for the configurations that you
    name, and for those with an unexpected result.

    The exit code is 0 if every configuration has the expected verdict and the expected number of states, else 1. A
    simulation has no such number, and may miss an expected violation. With --set no verdict is expected: then 1 means
    that something is violated.
    """
    manifest = load_manifest()
    console = wide_console()
    if only_list:
        listed = select(manifest, names) if names else manifest
        console.print(_listing(listed))
        if json_file:
            write_json(json_file, {"configurations": [_entry(config) for config in listed]})
        return 0
    chosen = (
        select(manifest, names) if names else [config for config in manifest if with_long or config.time == "quick"]
    )
    if changes:
        if not names:
            raise UnusableError("--set without a CONFIG", ", ".join(changes), "name the configurations to change")
        chosen = [replace(changed(config, changes), time="long", counts=Counts()) for config in chosen]
    if folder is not None:
        return _write(chosen if names else [], folder)
    simulation = Simulation(simulate, depth, seed) if simulate else None
    mode = Mode(workers or _cores(), distributed or 0, simulation, changes)
    _refuse_nonsense(chosen, mode)
    java, jar = find_java(), find_jar()
    outcomes = {it.config.name: it for it in _run(chosen, mode, names, console)}
    shown = [outcomes.get(config.name, Outcome(config, None)) for config in (chosen if names else manifest)]
    console.print(_table(shown, simulation))
    for outcome in shown:
        _explain(outcome, console, named=outcome.config.name in names)
    console.print(_boundary(shown, simulation))
    surprising = [outcome.config.name for outcome in shown if outcome.surprises]
    bad, good = (
        ("violated, or not finished", "nothing violated") if changes else ("not as expected", "every run as expected")
    )
    verdict = f"{bad}: {', '.join(surprising)}" if surprising else good
    console.print(verdict)
    if json_file:
        tools = {"java": java.version, "java found by": java.rule, "jar": jar.sha256, "jar found by": jar.rule}
        report = {"as_expected": not surprising, "tools": tools, "mode": asdict(mode)}
        write_json(json_file, {**report, "configurations": [_record(it) for it in shown]})
    return 1 if surprising else 0


def _write(configs: Sequence[Config], folder: Path) -> int:
    """A specification that is there stays: its user may have changed it."""
    if not configs:
        raise UnusableError("--write without a CONFIG", str(folder), "name the configurations to write")
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UnusableError("no folder", f"{folder}: {error.strerror}", "name another in --write") from error
    for config in configs:
        for name, text in sources(config.spec_dir, config.module).items():
            if not (folder / f"{name}.tla").exists():
                write_text(folder / f"{name}.tla", text, "the specification")
        for name, text in files(config).items():
            write_text(folder / name, text, "the configuration")
        click.echo(f"{config.name}: open {folder / module_name(config)}.tla in your editor, or run there")
        click.echo(f"  java -jar tla2tools.jar {module_name(config)}.tla")
    return 0


def _refuse_nonsense(configs: Sequence[Config], mode: Mode) -> None:
    if not mode.processes:
        return
    if mode.simulation:
        raise UnusableError(
            "--distributed with --simulate", "TLC's server searches all states", "choose one of the two"
        )
    temporal = [config.name for config in configs if config.properties]
    if temporal:
        where = f"temporal properties of {', '.join(temporal)}"
        raise UnusableError("TLC's distributed server judges invariants only", where, "run them without --distributed")


def _run(configs: Sequence[Config], mode: Mode, names: Sequence[str], console: Console) -> Iterator[Outcome]:
    """Quick ones side by side with one worker each, then the long ones one by one with all workers.

    Simulations all go side by side: one thread gives the same behaviours for the same seed, several do not.
    """
    columns = (
        SpinnerColumn(),
        TextColumn("{task.description}"),
        TextColumn("{task.fields[size]}"),
        TimeElapsedColumn(),
    )
    with Bars(*columns, console=console, transient=True, disable=not console.is_terminal) as bars:
        if mode.processes:
            yield from _run_class(configs, mode, 1, names, bars)
            return
        small = [config for config in configs if mode.simulation or config.time != "long"]
        yield from _run_class(small, replace(mode, workers=1), mode.workers, names, bars)
        yield from _run_class([config for config in configs if config not in small], mode, 1, names, bars)


def _run_class(
    configs: Sequence[Config], mode: Mode, parallel: int, names: Sequence[str], bars: Bars
) -> Iterator[Outcome]:
    tasks: dict[int, TaskID] = {}

    def start(index: int) -> None:
        tasks[index] = bars.add_task(configs[index].name, total=None, size="")

    def progress(index: int, now: Progress) -> None:
        bars.update(tasks[index], size=f"{now.states:,} states, {now.queued:,} queued")

    jobs = [
        replace(
            config.job(workers=mode.workers),
            coverage=config.name in names,  # it takes time, and is printed for these only
            processes=mode.processes,
            simulation=mode.simulation,
        )
        for config in configs
    ]
    for index, result in run_all(jobs, parallel, on_progress=progress, on_start=start):
        bars.remove_task(tasks[index])
        yield _outcome(configs[index], result, mode)


def _outcome(config: Config, result: TlcResult, mode: Mode) -> Outcome:
    if result.violates == UNNAMED and len(config.invariants) == 1:
        result = replace(result, violates=config.invariants[0])
    if mode.changes:
        said = {"violated": f"{config.violated(result)} violated", "harness failed": result.reason}.get(result.verdict)
        return Outcome(config, result, (said,) if said else ())
    if mode.simulation and result.verdict == "holds":
        return Outcome(config, result)  # it sampled: no counts to compare, and a violation may have been missed
    if mode.simulation and result.verdict == "violated":
        # What an exhaustive search stops at first, and its length, say nothing about what a random walk meets.
        expected = config.expected.verdict == "violated"
        return Outcome(config, result, () if expected else (f"{config.violated(result)} violated",))
    one_by_one = mode.workers == 1 and not mode.processes
    return Outcome(config, result, tuple(config.surprises(result, workers=1 if one_by_one else 2)))


def _listing(manifest: Sequence[Config]) -> Table:
    rows = []
    for config in manifest:
        want = config.expected
        steps = f" in {want.steps} steps" if want.steps is not None else ""
        rows.append((config.name, config.time, f"{want.property or ''} {want.verdict}{steps}".strip(), config.about))
    return table("configurations", ("configuration", "class", "expected", "about"), rows)


def _entry(config: Config) -> dict[str, Any]:
    want = config.expected
    return {
        "name": config.name,
        "about": config.about,
        "module": config.module,
        "class": config.time,
        "constants": dict(config.constants),
        "invariants": list(config.invariants),
        "properties": list(config.properties),
        "expected": {"verdict": want.verdict, "property": want.property, "steps": want.steps, **asdict(config.counts)},
    }


def _table(outcomes: Sequence[Outcome], simulation: Simulation | None) -> Table:
    title, heads = "TLC", ["configuration", "states", "edges", "depth", "verdict", "as expected", "seconds"]
    if simulation:
        title += f", simulation: {simulation.behaviours:,} behaviours of up to {simulation.depth} states each"
        title, heads = f"{title}, seed {simulation.seed}", ["configuration", "states judged", "verdict", "seconds"]
    return table(title, heads, ([cells.get(head, "") for head in heads] for cells in map(_cells, outcomes)))


def _cells(outcome: Outcome) -> dict[str, object]:
    result, style = outcome.result, "bold red" if outcome.surprises else STYLES[outcome.verdict]
    cells: dict[str, object] = {"configuration": outcome.config.name, "verdict": Text(_verdict(outcome), style)}
    if result is None:
        return cells | {"as expected": Text(f"{outcome.config.time} class", "dim")}
    cells["as expected"] = Text("no", "bold red") if outcome.surprises else Text("yes", "green")
    cells["states judged"] = result.generated
    return cells | {"states": result.states, "edges": result.edges, "depth": result.depth, "seconds": result.seconds}


def _verdict(outcome: Outcome) -> str:
    result = outcome.result
    if result is not None and result.sampled and result.verdict == "holds":
        return "not seen to fail"
    if result is None or result.verdict != "violated":
        return outcome.verdict
    if result.partial:
        return f"{outcome.config.violated(result)} violated"
    return f"{outcome.config.violated(result)} violated in {result.steps} steps"


def _explain(outcome: Outcome, console: Console, *, named: bool) -> None:
    result = outcome.result
    if result is None or not (named or outcome.surprises):
        return
    for surprise in outcome.surprises:
        console.print(f"{outcome.config.name}: {surprise}", style="bold red")
    if result.verdict == "violated":
        console.print(_trace(outcome.config, result))
    if result.verdict == "harness failed":
        console.print(f"{outcome.config.name}: the last lines of TLC", style="bold")
        console.print("\n".join(result.tail))
    unused = [action for action, (_, taken) in result.coverage.items() if not taken]
    if result.verdict == "holds" and unused:
        console.print(f"{outcome.config.name}: these actions never happen: {', '.join(unused)}")


def _trace(config: Config, result: TlcResult) -> Table:
    rows: list[tuple[int | str, str, str]] = []
    before = NO_STATE
    for number, step in enumerate(result.trace):
        action = "(earlier)" if result.partial and number == 0 else step.action
        rows.append((number, action, "\n".join(changes(before, step.state)) or "nothing"))
        before = step.state
    if result.ending or result.partial:
        rows.append(("", result.ending or "the end only: run it without --distributed for the way there", ""))
    title = f"{config.name}: {config.violated(result)} is violated"
    return table(title, ("step", "action", "what changes"), rows, lines=True)


def _boundary(outcomes: Sequence[Outcome], simulation: Simulation | None) -> str:
    """What "holds" means here, in one sentence."""
    if simulation:
        return "not seen to fail = none of the sampled behaviours broke it; other behaviours were not checked"
    holding = [it.result for it in outcomes if it.result is not None and it.result.verdict == "holds"]
    if not holding:
        return ""
    worst = max(result.collisions for result in holding)
    return (
        "holds = every reachable state at the stated size was checked; "
        f"TLC puts the chance that it missed one (fingerprint collision) at {worst:.0e}"
    )


def _record(outcome: Outcome) -> dict[str, Any]:
    config, result = outcome.config, outcome.result
    record: dict[str, Any] = {"name": config.name, "about": config.about, "verdict": outcome.verdict}
    if result is not None and result.sampled and result.verdict == "holds":
        record["verdict"] = "not seen to fail"
    if result is None:
        return record
    return record | {
        "property": config.violated(result),
        "steps": result.steps if result.verdict == "violated" else None,
        "states": result.states,
        "edges": result.edges,
        "depth": result.depth,
        "generated": result.generated,
        "sampled": result.sampled,
        "seconds": round(result.seconds, 2),
        "as_expected": not outcome.surprises,
        "surprises": list(outcome.surprises),
        "coverage": {action: {"found": found, "taken": taken} for action, (found, taken) in result.coverage.items()},
        "trace": [{"action": step.action, "state": _shown(step.state)} for step in result.trace],
        "ending": result.ending,
        "reason": result.reason,
        "output": list(result.tail),
    }


def _shown(state: State) -> dict[str, str]:
    return {str(name): show(state[name]) for name in in_order(state)}
