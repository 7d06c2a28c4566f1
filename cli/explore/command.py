"""``rallypoint explore``: search the model's state space, and show the shortest run that breaks a requirement."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click
from rallypoint.cli.shared import spaces
from rallypoint.cli.shared.console import table, wide_console
from rallypoint.cli.shared.json_file import file_option, json_option, write_json, write_text
from rallypoint.cli.shared.spaces import Found
from rallypoint.cli.shared.steps import run_table
from rallypoint.model.errors import UnusableError
from rallypoint.spec.sequence import svg
from rallypoint.tla.manifest import Config, changed, load_manifest, select
from rich.console import Console
from rich.table import Table

Results = Sequence[tuple[Config, Found]]


@click.command("explore")
@click.argument("names", nargs=-1, metavar="[CONFIG]...")
@spaces.set_option
@click.option("--all-invariants", is_flag=True, help="Check all invariants, not only those of the configuration.")
@click.option(
    "--random",
    "walks",
    type=click.IntRange(min=1),
    metavar="WALKS",
    help="Instead of a search, try this number of random walks.",
)
@click.option(
    "--depth",
    type=click.IntRange(min=1),
    default=200,
    show_default=True,
    help="Largest number of steps of a random walk.",
)
@click.option(
    "--seed", type=click.IntRange(min=0), default=1, show_default=True, help="The same seed gives the same walks."
)
@file_option("--svg", "svg_file", "Draw the counterexample as a sequence diagram into this file. Needs one CONFIG.")
@file_option(
    "--dot", "dot_file", f"Write the state graph for Graphviz, up to {spaces.DRAWN_STATES:,} states. Needs one CONFIG."
)
@click.option(
    "--serve",
    is_flag=True,
    help="Print the address of a page on which you choose each step by hand. Needs one CONFIG.",
)
@json_option
def command(
    names: tuple[str, ...],
    changes: tuple[str, ...],
    all_invariants: bool,
    walks: int | None,
    depth: int,
    seed: int,
    svg_file: Path | None,
    dot_file: Path | None,
    serve: bool,
    json_file: Path | None,
) -> int:
    """Visit every state that the model can reach, and check the invariants on each.

    If an invariant is violated, this prints the shortest run that leads there. Without CONFIG, it searches all
    configurations except the long ones (`rallypoint tlc --list` lists them).

    The exit code is 0 if every configuration has the expected verdict, else 1. With --set no verdict is expected: then
    1 means that an invariant is violated, or that the search was cut off. With --random, 1 means that an invariant is
    violated that should hold.
    """
    manifest = load_manifest()
    if serve:
        return _serve(select(manifest, names) if names else [], changes)
    quick = [config for config in manifest if config.time != "long"]
    left = [] if names else [config.name for config in quick if spaces.left_to_tlc(config)]
    chosen = select(manifest, names) if names else [config for config in quick if config.name not in left]
    if all_invariants:
        about_runs = [config for config in chosen if config.properties]
        if names and about_runs:
            where = ", ".join(config.name for config in about_runs)
            raise UnusableError("--all-invariants judges states", f"about runs: {where}", "leave one of the two out")
        left += [config.name for config in about_runs]
        chosen = [config for config in chosen if config not in about_runs]
    chosen = [changed(config, changes) for config in chosen]
    if (svg_file or dot_file) and len(chosen) != 1:
        raise UnusableError("--svg and --dot draw one configuration", f"{len(chosen)} are chosen", "name one CONFIG")
    console = wide_console()
    graph = spaces.dot(chosen[0]) if dot_file else ""
    free = all_invariants or bool(changes)
    if walks:
        search: Callable[..., Found] = spaces.sample
        options: dict[str, Any] = {"walks": walks, "length": depth, "seed": seed}
    else:
        search, options = spaces.explore, {}
    results: Results = [(config, _watched(console, config, search, everything=free, **options)) for config in chosen]
    differences = {config.name: _surprises(config, found, free=free) for config, found in results}
    surprising = [f"{name} ({'; '.join(how)})" for name, how in differences.items() if how]
    console.print(_table(f"model, random walks, seed {seed}" if walks else "model", results))
    if names:
        _print_runs(console, results)
    if good_is := _boundary(walks, results):
        console.print(good_is)
    for config, found in results:
        if walks and not free and not found.runs and config.expected.property:
            console.print(f"{config.name}: these walks missed the known violation of {config.expected.property}")
    if left:
        console.print(f"left out: {', '.join(left)}")
    bad, good = (
        ("violated, or cut off", "nothing violated, no search cut off")
        if free
        else ("not as expected", "every search as expected")
    )
    console.print(f"{bad}: {', '.join(surprising)}" if surprising else good)
    if json_file:
        records = [_record(config, found) for config, found in results]
        mode = {"walks": walks, "depth": depth, "seed": seed} if walks else {}
        write_json(json_file, {"as_expected": not surprising, **mode, "configurations": records})
    if dot_file:
        write_text(dot_file, graph, "the graph")
    if svg_file:
        _draw(svg_file, *results[0])
    return 1 if surprising else 0


def _watched(console: Console, config: Config, search: Callable[..., Found], **options: Any) -> Found:
    """Search, with a line of progress for somebody who watches."""
    if not console.is_terminal:
        return search(config, **options)
    with console.status(config.name) as status:

        def tell(*counts: int) -> None:
            status.update(f"{config.name}: {counts[-1]:,} states")

        return search(config, on_progress=tell, **options)


def _serve(chosen: Sequence[Config], changes: tuple[str, ...]) -> int:
    """The page for walking through the model, until Ctrl-C."""
    from rallypoint.cli.explore.page import serve

    if len(chosen) != 1:
        raise UnusableError("--serve walks through one configuration", f"{len(chosen)} are named", "name one CONFIG")
    return serve(chosen[0], changes)


def _surprises(config: Config, found: Found, *, free: bool) -> list[str]:
    """How a result is another than the manifest's; ``free``: the manifest says nothing about it."""
    if found.walks:
        return [found.verdict] if found.runs and (free or config.expected.verdict == "holds") else []
    return ([found.verdict] if found.runs or not found.complete else []) if free else found.surprises(config)


def _sizes(found: Found) -> dict[str, int]:
    if found.walks:
        return {"walks": found.walks, "steps": found.edges, "states": found.states, "longest walk": found.depth}
    return {"states": found.states, "edges": found.edges, "depth": found.depth}


def _table(title: str, results: Results) -> Table:
    rows = ((config.name, *_sizes(found).values(), found.verdict, found.seconds) for config, found in results)
    return table(title, ("configuration", *_sizes(results[0][1]), "verdict", "seconds"), rows)


def _boundary(walks: int | None, results: Results) -> str:
    """What a good verdict means here, in one sentence; "" if there is none."""
    if all(found.runs for _, found in results):
        return ""
    if walks:
        return "not seen to fail = no state on these walks broke it; other states were not checked"
    return "holds = every reachable state at the stated size was checked"


def _print_runs(console: Console, results: Results) -> None:
    for config, found in results:
        for name, rows in found.runs.items():
            console.print(run_table(f"{config.name}: {name} is violated", rows))
            console.print(spaces.meaning(config, name))


def _draw(file: Path, config: Config, found: Found) -> None:
    """The first counterexample as a sequence diagram. UnusableError if there is none."""
    if not found.events:
        raise UnusableError("nothing to draw", f"{config.name} has no counterexample", "leave --svg out")
    name, events = next(iter(found.events.items()))
    write_text(file, svg(f"{config.name}: {name} is violated in {len(events)} steps", events), "the drawing")


def _record(config: Config, found: Found) -> dict[str, Any]:
    record = {"name": config.name, "constants": dict(config.constants), **_sizes(found)}
    if found.walks:
        verdict = "violated" if found.runs else "not seen to fail"
    else:
        verdict = "violated" if found.runs else "holds" if found.complete else "not checked"
        record["actions"] = dict(found.actions)
    return {**record, "verdict": verdict, "seconds": round(found.seconds, 2), "violations": dict(found.runs)}
