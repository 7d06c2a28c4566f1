"""``rallypoint tlc``: run TLC on the configurations of the manifest, and compare the results with it."""

from __future__ import annotations

import os
import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.table import Table
from rich.text import Text

from rallypoint.cli import tlc_faults
from rallypoint.cli.shared.console import table, wide_console
from rallypoint.cli.shared.options import FOLDER, NEW_FOLDER, json_option, number_option, write_json, write_text
from rallypoint.cli.shared.progress import activity
from rallypoint.cli.shared.spaces import set_option
from rallypoint.model.errors import UnusableError
from rallypoint.tla import SPEC_DIR, find_file
from rallypoint.tla.tools import lazy_functions
from rallypoint.tla.tools.editor import FileConfig, find_undefined, refuse_state_properties, select_in, specifications
from rallypoint.tla.tools.faults import FaultChoice, Tally, is_weighted, with_budgets
from rallypoint.tla.tools.instances import INSTANCES, PROTOCOLS, SIMULATED_DEPTH, instance
from rallypoint.tla.tools.manifest import Config, Counts, changed, load_manifest
from rallypoint.tla.tools.modules import read_source
from rallypoint.tla.tools.output import UNNAMED, Progress, TlcResult
from rallypoint.tla.tools.tlc import Job, Simulation, run_all
from rallypoint.tla.tools.toolchain import find_jar, find_java
from rallypoint.tla.tools.values import State, changes, in_order, show

STYLES = {"holds": "green", "violated": "yellow", "not seen to fail": "green"}
TLC_MOST = 2**31 - 1
"""TLC reads its numbers as Java's int."""
MAX_UNUSED_NAMED = 3
STOP_TIMEOUT_S = 120
"""How long TLC may take to end a simulation whose time is over."""


@dataclass(frozen=True, slots=True)
class Mode:
    """How TLC runs: with threads in one JVM, with distributed processes, or as a simulation.

    ``changes`` has the constants that ``--set`` replaces, and ``faults`` is the number of ``--faults``. With either,
    the manifest's expectations do not apply. ``seconds`` limits a simulation.
    """

    workers: int
    processes: int = 0
    simulation: Simulation | None = None
    changes: tuple[str, ...] = ()
    faults: int | None = None
    seconds: int | None = None

    @property
    def expects_nothing(self) -> bool:
        return bool(self.changes or self.faults)

    @property
    def choice(self) -> FaultChoice:
        return FaultChoice(self.faults, self.simulation.depth if self.simulation else None)


@dataclass(frozen=True, slots=True)
class Outcome:
    """One configuration, what TLC found, and how that differs from the manifest."""

    config: Config
    result: TlcResult
    surprises: Sequence[str]

    @property
    def verdict(self) -> str:
        return "not seen to fail" if self.result.sampled and self.result.verdict == "holds" else self.result.verdict

    @property
    def tally(self) -> Tally:
        return Tally.read(self.result.printed)


def _cores() -> int:
    return min(8, len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1)


@click.command("tlc")
@click.argument("names", nargs=-1, metavar="[CONFIG]...")
@click.option("--long", "with_long", is_flag=True, help="Check all configurations, not only the quick ones.")
@click.option("--list", "only_list", is_flag=True, help="Only list the configurations and the protocols.")
@set_option
@number_option(
    "--faults",
    1,
    100,
    "Allow any K faults, of any kinds, instead of the configuration's own. Without CONFIG, check each protocol.",
    metavar="K",
)
@click.option(
    "--write",
    "folder",
    type=NEW_FOLDER,
    metavar="DIRECTORY",
    help="Only copy the specification into this folder, with an MC module and a cfg file for each named configuration.",
)
@click.option("--spec-dir", type=FOLDER, metavar="DIRECTORY", help="Check your changed copy, in a folder of --write.")
@number_option(
    "--workers",
    1,
    None,
    "Quick runs at the same time, or TLC threads of a long run. Default: one per processor, at most 8.",
    metavar="N",
)
@number_option(
    "--simulate",
    1,
    TLC_MOST,
    "Instead of a search, try this number of random behaviours of each configuration.",
    metavar="BEHAVIOURS",
)
@number_option("--seconds", 1, 10**6, "Simulate each configuration for at most this time.", metavar="SECONDS")
@number_option("--depth", 2, TLC_MOST, "Largest number of states of a random behaviour.", default=SIMULATED_DEPTH)
@number_option("--seed", 0, TLC_MOST, "The same seed gives the same behaviours.", default=1)
@number_option(
    "--distributed",
    1,
    64,
    "Use TLC's distributed server with N processes on this machine. For invariants only.",
    metavar="N",
)
@json_option
def command(
    names: tuple[str, ...],
    with_long: bool,
    only_list: bool,
    changes: tuple[str, ...],
    faults: int | None,
    folder: Path | None,
    spec_dir: Path | None,
    workers: int | None,
    simulate: int | None,
    seconds: int | None,
    depth: int,
    seed: int,
    distributed: int | None,
    json_file: Path | None,
) -> int:
    """Check the TLA+ specification with TLC.

    Without CONFIG, this checks all quick configurations. It names the invariants and properties that it has checked. It
    prints counterexamples for the configurations that you name, and for those with an unexpected result. CONFIG is a
    name from --list, or an MC module such as MCMeeting.

    With --faults or a simulation, CONFIG can also be a protocol: etcd, etcd-mixed, etcd3, dynamic, dynamic-host,
    register, store or store-v3. A search has two nodes. A simulation has up to five, with rare faults of all kinds.

    To try a change, copy the files with --write, edit them, and check them with --spec-dir. That uses a configuration's
    MC files if the folder has them, and compares only the verdict. --write replaces MC files, but no other module.
    You are warned if your modules may trigger a known bug of the TLC in use.

    The exit code is 0 if every configuration has the expected verdict and the expected number of states, else 1. A
    simulation has no such number, and may miss an expected violation. With --set or --faults no verdict is expected:
    then 1 means that something is violated.
    """
    simulation = Simulation(simulate or TLC_MOST, depth, seed) if simulate or seconds else None
    mode = Mode(workers or _cores(), distributed or 0, simulation, changes, faults, seconds)
    console = wide_console()
    if only_list:
        write_json(json_file, _list(names, spec_dir, mode, console))
        return 0
    listed = _select(names or (PROTOCOLS if faults else ()), spec_dir, mode)
    chosen = [config for config in listed if names or faults or with_long or config.time == "quick"]
    if changes:
        if not names:
            raise UnusableError("--set without a CONFIG", ", ".join(changes), "name the configurations to change")
        chosen = [replace(changed(config, changes), time="long", counts=Counts()) for config in chosen]
    if folder is not None:
        return _write(chosen if names else [], spec_dir or SPEC_DIR, folder, mode.choice)
    if spec_dir is None:
        _refuse_own_files(names)
    else:
        for config in chosen:
            refuse_state_properties(config)
    _check_mode(mode, chosen)
    if distributed:
        chosen = [replace(config, refines="", action_properties=()) for config in chosen]
    java, jar = find_java(), find_jar()
    # Quick configurations run side by side with one thread each, and then the long ones in turn with all threads.
    # Simulations all run side by side, because only a single thread gives the same behaviours for the same seed.
    small = [config for config in chosen if not distributed and (simulation or config.time != "long")]
    found = dict(_run(small, replace(mode, workers=1), mode.workers, bool(names)))
    found.update(_run([config for config in chosen if config not in small], mode, 1, bool(names)))
    outcomes = [found[config.name] for config in chosen]
    console.print(_table([_cells(config, found.get(config.name), mode) for config in listed], mode))
    for outcome in outcomes:
        if names or outcome.surprises:
            _explain(outcome, console)
        if names and outcome.result.verdict == "holds":
            for line in tlc_faults.describe(outcome.config, outcome.tally, mode.choice):
                console.print(line)
    groups = {it.config.name: [it] for it in outcomes} if names else {"in at least one configuration": outcomes}
    for subject, group in groups.items():
        for line in _describe_checked(group, subject):
            console.print(line)
    console.print(_explain_verdict(outcomes, simulation))
    warnings = [*_describe_undefined(chosen, spec_dir), *_find_warnings(outcomes)] if spec_dir else []
    for warning in warnings:
        console.print(Text(f"warning: {warning}", "yellow"), soft_wrap=True)
    version = max((outcome.result.version for outcome in outcomes), default="")
    console.print(f"TLC {version or 'has not said its version'}; Java {java.version}")
    if surprising := [outcome.config.name for outcome in outcomes if outcome.surprises]:
        what = "violated, or not finished" if mode.expects_nothing else "not as expected"
        console.print(f"{what}: {', '.join(surprising)}")
    else:
        console.print("nothing violated" if mode.expects_nothing else "every run as expected")
    tools = {"java": java.version, "java found by": java.rule, "jar": jar.sha256, "jar found by": jar.rule}
    tools["TLC"] = version
    report = {"as_expected": not surprising, "tools": tools, "mode": asdict(mode), "warnings": warnings}
    records = [{"name": it.name, "about": it.about, **_outcome_json(found.get(it.name))} for it in listed]
    write_json(json_file, {**report, "configurations": records})
    return 1 if surprising else 0


def _select(names: Sequence[str], spec_dir: Path | None, mode: Mode) -> list[Config]:
    """Return the named configurations and protocols, with the budgets of ``--faults``, or else the whole manifest."""
    manifest = load_manifest()
    protocols, others = [name for name in INSTANCES if name in names], [name for name in names if name not in INSTANCES]
    if protocols and not (mode.faults or mode.simulation):
        raise UnusableError("a protocol has no faults of its own", protocols[0], "add --faults 2, or --simulate 1000")
    configs = [instance(name, manifest, is_simulated=bool(mode.simulation), folder=spec_dir) for name in protocols]
    configs += select_in(spec_dir, manifest, others, list(INSTANCES)) if others or not names else []
    return [with_budgets(config, mode.faults) for config in configs] if mode.faults else configs


def _list(names: Sequence[str], spec_dir: Path | None, mode: Mode, console: Console) -> dict[str, Any]:
    """Print the named configurations and protocols, or all of them, and return the report."""
    protocols = {name: it.about for name, it in INSTANCES.items() if name in names or not names}
    others = [name for name in names if mode.faults or mode.simulation or name not in INSTANCES]
    listed = _select(others or (PROTOCOLS if mode.faults else ()), spec_dir, mode) if others or not names else []
    if listed:
        console.print(table("configurations", ("configuration", "class", "expected", "about"), map(_list_row, listed)))
    if protocols:
        console.print(table("protocols, for --faults, --simulate and --seconds", ("name", "about"), protocols.items()))
    return {"configurations": [_config_json(config) for config in listed], "protocols": protocols}


def _refuse_own_files(names: Sequence[str]) -> None:
    """Raise UnusableError if a name is also that of a file in the current folder, which would not be checked."""
    for file in (Path(name).with_suffix(".cfg") for name in names):
        if file.is_file() and file.resolve() != find_file(file.name).resolve():
            raise UnusableError("rallypoint's copy would be checked, and not yours", str(file), "add --spec-dir .")


def _check_mode(mode: Mode, configs: Sequence[Config]) -> None:
    """Raise UnusableError if TLC cannot run these configurations in this way."""
    if not mode.simulation and (weighted := [config.name for config in configs if is_weighted(config)]):
        raise UnusableError("its steps are random, so it cannot be searched", weighted[0], "add --simulate 1000")
    if not mode.processes:
        return
    if mode.simulation:
        raise UnusableError(
            "--distributed with --simulate", "TLC's server searches all states", "choose one of the two"
        )
    if mode.faults:
        raise UnusableError("--distributed with --faults", "TLC's server counts no combinations", "use --workers")
    if temporal := [config.name for config in configs if config.properties]:
        where = f"temporal properties of {', '.join(temporal)}"
        raise UnusableError("TLC's distributed server checks invariants only", where, "run them without --distributed")


def _write(configs: Sequence[Config], source: Path, folder: Path, choice: FaultChoice) -> int:
    """Write the files for an editor. An existing module of the specification is kept, because it may be edited."""
    if not configs:
        raise UnusableError("--write without a CONFIG", str(folder), "name the configurations to write")
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UnusableError("no folder", f"{folder}: {error.strerror}", "name another in --write") from error
    for module in specifications(source):
        if not find_file(module.name, folder).exists():
            write_text(folder / module.name, read_source(module), "the specification")
    for config in configs:
        place = find_file(f"{config.module}.tla", folder).parent
        for name, text in choice.files(config).items():
            write_text(place / name, text, "the configuration")
        root = choice.module_name(config)
        again = root + " --simulate 1000" * bool(choice.depth) if choice.applies_to(config) else config.name
        click.echo(f"{config.name}: open {place / root}.tla in your editor, or run one of")
        click.echo(f"  rallypoint tlc {again} --spec-dir {shlex.quote(str(folder))}")
        arguments = " ".join((*choice.tlc_options(config), root))
        click.echo(f"  cd {shlex.quote(str(place))} && {_plain_tlc()} {arguments}.tla")
    return 0


def _plain_tlc() -> str:
    """Return the shell command that starts TLC. Writing the files needs neither Java nor the jar."""
    try:
        return shlex.join([str(find_java().path), "-jar", str(find_jar().path)])
    except UnusableError:
        return "java -jar tla2tools.jar"


def _run(configs: Sequence[Config], mode: Mode, parallel: int, coverage: bool) -> Iterator[tuple[str, Outcome]]:
    """Yield each name with its outcome when its run ends. ``coverage`` counts the uses of actions, which takes time."""
    jobs = [_job(config, mode, coverage) for config in configs]
    running: dict[int, str] = {}

    def update(index: int, now: Progress | None = None) -> None:
        running[index] = configs[index].name + (f" ({_describe_progress(now)})" if now else "")
        show_activity(f"checking {', '.join(running.values())}")

    with activity("starting TLC") as show_activity:
        for index, result in run_all(jobs, parallel, on_progress=update, on_start=update):
            del running[index]
            yield configs[index].name, _outcome(configs[index], result, mode)


def _describe_progress(now: Progress) -> str:
    return f"{now.states:,} states, {now.queued:,} queued" if now.states else f"{now.generated:,} states"


def _job(config: Config, mode: Mode, coverage: bool) -> Job:
    job = mode.choice.job(config, mode.workers)
    coverage = coverage and job.coverage and not is_weighted(config)
    job = replace(job, coverage=coverage, processes=mode.processes, simulation=mode.simulation)
    return replace(job, stop_after_s=mode.seconds, timeout_s=mode.seconds + STOP_TIMEOUT_S) if mode.seconds else job


def _outcome(config: Config, result: TlcResult, mode: Mode) -> Outcome:
    if result.violates == UNNAMED and len(config.invariants) == 1 and not config.deadlock:
        result = replace(result, violates=config.invariants[0])
    if result.verdict == "harness failed" or not (mode.expects_nothing or mode.simulation):
        return Outcome(config, result, config.surprises(result, workers=mode.workers + mode.processes))
    # There are no counts to compare. A random walk may miss a violation, or find another one than a search does.
    is_unexpected = result.verdict == "violated" and (mode.expects_nothing or config.expected.verdict == "holds")
    return Outcome(config, result, [f"{config.violated(result)} violated"] if is_unexpected else [])


def _describe_undefined(configs: Sequence[Config], folder: Path) -> Iterator[str]:
    """Name the definitions without which the manifest's entries were checked."""
    names = {config.name for config in configs if not isinstance(config, FileConfig)}
    undefined = {name for entry in load_manifest() if entry.name in names for name in find_undefined(entry, folder)}
    if undefined:
        yield f"not checked, because the modules in {folder} do not define them: {', '.join(sorted(undefined))}"


def _find_warnings(outcomes: Sequence[Outcome]) -> list[str]:
    """Say where a user's modules may trigger the bug of lazy functions, if the TLC in use has it."""
    cfgs: dict[Path, str] = defaultdict(str)
    for config in (outcome.config for outcome in outcomes):
        cfgs[find_file(f"{config.module}.tla", config.spec_dir)] += config.cfg()
    try:
        hazards = sorted({one for module, cfg in cfgs.items() for one in lazy_functions.find_hazards(module, cfg)})
        if not hazards or not lazy_functions.has_bug():
            return []
    except UnusableError as error:
        is_reported = any(outcome.verdict == "harness failed" for outcome in outcomes)
        return [] if is_reported else [f"the modules were not searched for the bug {lazy_functions.BUG}: {error}"]
    advice = (
        f"this TLC can then give a wrong verdict ({lazy_functions.BUG}). "
        f"Put the function into TLCEval(...), or {lazy_functions.NEWER_TLC}"
    )
    return [*map(str, hazards), advice]


def _list_row(config: Config) -> tuple[str, ...]:
    want = config.expected
    steps = f" in {want.steps} steps" if want.steps is not None else ""
    return config.name, config.time, f"{want.property or ''} {want.verdict}{steps}".strip(), config.about


def _config_json(config: Config) -> dict[str, Any]:
    return {
        "name": config.name,
        "about": config.about,
        "module": config.module,
        "class": config.time,
        "constants": dict(config.constants),
        "invariants": list(config.invariants),
        "properties": list(config.tlc_properties),
        "expected": asdict(config.expected) | asdict(config.counts),
    }


def _table(rows: Sequence[dict[str, object]], mode: Mode) -> Table:
    title, heads = "TLC", ["configuration", "states", "edges", "depth", "verdict", "as expected", "seconds"]
    if simulation := mode.simulation:
        behaviours = "behaviours" if simulation.behaviours == TLC_MOST else f"{simulation.behaviours:,} behaviours"
        title += f", simulation: {behaviours} of up to {simulation.depth} states each, seed {simulation.seed}"
        counted = [head for head in tlc_faults.SIMULATION_HEADS if any(head in cells for cells in rows)]
        heads = ["configuration", *counted, "states checked", "verdict", "seconds"]
    elif mode.faults:
        title += f", {tlc_faults.any_faults(mode.faults)}"
        heads = ["configuration", *tlc_faults.SEARCH_HEADS, "states", "verdict", "seconds"]
    return table(title, heads, ([cells.get(head, "") for head in heads] for cells in rows))


def _cells(config: Config, outcome: Outcome | None, mode: Mode) -> dict[str, object]:
    cells: dict[str, object] = {"configuration": config.name}
    if outcome is None:
        return cells | {"verdict": Text("not checked", "dim"), "as expected": Text(f"{config.time} class", "dim")}
    result, verdict = outcome.result, outcome.verdict
    if verdict == "violated":
        verdict = f"{config.violated(result)} violated" + ("" if result.partial else f" in {result.steps} steps")
    cells["verdict"] = Text(verdict, "bold red" if outcome.surprises else STYLES[outcome.verdict])
    cells["as expected"] = Text("no", "bold red") if outcome.surprises else Text("yes", "green")
    cells["states checked"] = result.generated
    cells |= tlc_faults.cells(outcome.config, outcome.tally, mode.choice)
    return cells | {"states": result.states, "edges": result.edges, "depth": result.depth, "seconds": result.seconds}


def _explain(outcome: Outcome, console: Console) -> None:
    result = outcome.result
    for surprise in outcome.surprises:
        console.print(f"{outcome.config.name}: {surprise}", style="bold red")
    if result.verdict == "violated":
        console.print(_trace_table(outcome.config, result))
    if result.verdict == "harness failed":
        console.print(f"{outcome.config.name}: the last lines of TLC", style="bold")
        console.print("\n".join(result.tail))
    unused = [action for action, (_, taken) in result.coverage.items() if not taken]
    if result.verdict == "holds" and unused:
        actions = f"these actions: {', '.join(unused)}"
        if len(unused) > MAX_UNUSED_NAMED:
            actions = f"{len(unused)} of the {len(result.coverage)} actions; --json has their names"
        console.print(f"{outcome.config.name}: this configuration does not use {actions}", style="dim")


def _describe_checked(outcomes: Sequence[Outcome], subject: str) -> Iterator[str]:
    """Name what the runs without a violation have checked. TLC stops at a violation, so the others show no more."""
    passed = [outcome for outcome in outcomes if outcome.result.verdict == "holds"]
    invariants = dict.fromkeys(name for outcome in passed for name in outcome.config.invariants)
    properties = dict.fromkeys(name for outcome in passed for name in outcome.config.tlc_properties)
    for kind, names in ("invariants", invariants), ("temporal properties", properties):
        if names:
            yield f"{subject}: {kind} checked ({passed[0].verdict}): {', '.join(names)}"
    for config in (outcome.config for outcome in passed):
        if config.constraint:
            yield f"{config.name}: TLC has not searched beyond the constraint {config.constraint}"
        if config.view:
            yield f"{config.name}: TLC has searched only one state for each value of the view {config.view}"


def _trace_table(config: Config, result: TlcResult) -> Table:
    rows: list[tuple[int | str, str, str]] = []
    before = State({})
    for number, step in enumerate(result.trace):
        action = "(earlier)" if result.partial and number == 0 else step.action
        rows.append((number, action, "\n".join(changes(before, step.state)) or "nothing"))
        before = step.state
    if result.ending or result.partial:
        rows.append(("", result.ending or "the end only: run it without --distributed for the way there", ""))
    title = f"{config.name}: {config.violated(result)} is violated"
    return table(title, ("step", "action", "what changes"), rows, lines=True)


def _explain_verdict(outcomes: Sequence[Outcome], simulation: Simulation | None) -> str:
    """Say in one sentence what a positive verdict means."""
    if simulation:
        return "not seen to fail = none of the sampled behaviours broke it; other behaviours were not checked"
    chances = [it.result.collisions for it in outcomes if it.verdict == "holds"]
    if not chances:
        return ""
    return (
        "holds = every reachable state at the stated size was checked; "
        f"TLC puts the chance that it missed one (fingerprint collision) at {max(chances):.0e}"
    )


def _outcome_json(outcome: Outcome | None) -> dict[str, Any]:
    if outcome is None:
        return {"verdict": "not checked"}
    config, result = outcome.config, outcome.result
    return {
        "verdict": outcome.verdict,
        "invariants": list(config.invariants),
        "properties": list(config.tlc_properties),
        "property": config.violated(result),
        "steps": result.steps if result.verdict == "violated" else None,
        "states": result.states,
        "edges": result.edges,
        "depth": result.depth,
        "generated": result.generated,
        "sampled": result.sampled,
        **tlc_faults.as_json(config, outcome.tally, is_sampled=result.sampled),
        "seconds": round(result.seconds, 2),
        "as_expected": not outcome.surprises,
        "surprises": list(outcome.surprises),
        "coverage": {action: {"found": found, "taken": taken} for action, (found, taken) in result.coverage.items()},
        "trace": [{"action": step.action, "state": _state_json(step.state)} for step in result.trace],
        "ending": result.ending,
        "reason": result.reason,
        "output": list(result.tail),
    }


def _state_json(state: State) -> dict[str, str]:
    return {str(name): show(state[name]) for name in in_order(state)}
