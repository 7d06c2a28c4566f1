"""``rallypoint explore``: search the model's state space, and show the shortest run that breaks a requirement."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from rallypoint.cli.shared import sampling, spaces
from rallypoint.cli.shared.console import table, wide_console
from rallypoint.cli.shared.options import file_option, json_option, number_option, write_json, write_text
from rallypoint.cli.shared.progress import activity
from rallypoint.cli.shared.spaces import Found
from rallypoint.cli.shared.steps import run_table
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HOLDS
from rallypoint.spec.declarations import require_agreement
from rallypoint.spec.parts import Protocol
from rallypoint.spec.protocols import of_module
from rallypoint.spec.sequence import svg
from rallypoint.spec.sources import search_checksum
from rallypoint.tla.tools.manifest import Config, changed, load_manifest, select

SEARCHED = "holds = every reachable state at the stated size was checked"
SAMPLED = "not seen to fail = no state on these walks broke it; other states were not checked"


@click.command("explore")
@click.argument("names", nargs=-1, metavar="[CONFIG]...")
@spaces.set_option
@click.option("--all-invariants", is_flag=True, help="Check all invariants, not only those of the configuration.")
@number_option("--random", 1, None, "Instead of a search, try this number of random walks.", metavar="WALKS")
@click.option(
    "--sample",
    type=click.Choice([protocol.name for protocol in sampling.SAMPLED]),
    help=f"Instead of a CONFIG, walk through this model with random constants and up to {sampling.MAX_NODES} nodes.",
)
@number_option("--depth", 1, None, "Largest number of steps of a random walk.", default=200)
@number_option("--seed", 0, None, "The same seed gives the same walks.", default=1)
@file_option("--svg", "svg_file", "Draw the counterexample as a sequence diagram into this file. Needs one CONFIG.")
@file_option(
    "--dot", "dot_file", f"Write the state graph for Graphviz, up to {spaces.DRAWN_STATES:,} states. Needs one CONFIG."
)
@click.option(
    "--serve",
    is_flag=True,
    help="Print the address of a page on which you choose each step by hand. "
    "Needs one CONFIG, such as lost-reply-upstream. The page lists the others.",
)
@json_option
def command(
    names: tuple[str, ...],
    changes: tuple[str, ...],
    all_invariants: bool,
    random: int | None,
    sample: str | None,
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
    violated that should hold. With --sample, 1 means that a walk has failed, or that none has got anywhere.
    """
    if sample:
        has_depth = click.get_current_context().get_parameter_source("depth") is not ParameterSource.DEFAULT
        if names or changes or has_depth or svg_file or dot_file or serve:
            todo = "combine it only with --random, --seed and --json"
            raise UnusableError("--sample chooses its own configurations", f"--sample {sample}", todo)
        return _sample(next(it for it in sampling.SAMPLED if it.name == sample), random, seed, json_file)
    manifest = load_manifest()
    if serve:
        from rallypoint.cli.explore import page

        if len(named := select(manifest, names)) != 1:
            raise UnusableError("--serve walks through one configuration", f"{len(named)} are named", "name one CONFIG")
        return page.serve(named[0], changes)
    chosen, left = _choose_configs(manifest, names, all_invariants)
    for protocol in dict.fromkeys(of_module(config.module) for config in chosen):
        require_agreement(protocol)
    chosen = [changed(config, changes) for config in chosen]
    if (svg_file or dot_file) and len(chosen) != 1:
        raise UnusableError("--svg and --dot draw one configuration", f"{len(chosen)} are chosen", "name one CONFIG")
    console = wide_console()
    graph = spaces.dot(chosen[0]) if dot_file else ""
    free = all_invariants or bool(changes)
    # A source file may change during the search.
    checksums = {config.name: search_checksum(config) for config in chosen}
    results = [_search(it, everything=free, walks=random, length=depth, seed=seed) for it in chosen]
    surprising = [f"{it.config.name} ({'; '.join(how)})" for it in results if (how := it.surprises(free=free))]
    title = f"model, random walks, seed {seed}" if random else "model"
    rows = ((found.config.name, *found.sizes.values(), found.verdict, found.seconds) for found in results)
    console.print(table(title, ("configuration", *results[0].sizes, "verdict", "seconds"), rows))
    for found in results if names else ():
        for name, run in found.runs.items():
            console.print(run_table(f"{found.config.name}: {name} is violated", found.model.rows(run)))
            console.print(found.model.meaning(name))
    if unbroken := [found.config for found in results if not found.runs]:
        console.print(SAMPLED if random else SEARCHED)
    for config in unbroken:
        if names and config.properties and config.invariants:
            console.print(f"{config.name}: this covers only its liveness; `rallypoint tlc` also checks its invariants")
        if random and not free and config.expected.property:
            console.print(f"{config.name}: these walks missed the known violation of {config.expected.property}")
    if left:
        console.print(f"left out: {', '.join(left)}")
    if surprising:
        console.print(f"{'violated, or cut off' if free else 'not as expected'}: {', '.join(surprising)}")
    else:
        console.print("nothing violated, no search cut off" if free else "every search as expected")
    mode = {"walks": random, "depth": depth, "seed": seed} if random else {}
    records = [{**_search_json(found), "sources": checksums[found.config.name]} for found in results]
    write_json(json_file, {"as_expected": not surprising, **mode, "configurations": records})
    if dot_file:
        write_text(dot_file, graph, "the graph")
    if svg_file:
        if unbroken:
            raise UnusableError("nothing to draw", f"{chosen[0].name} has no counterexample", "leave --svg out")
        write_text(svg_file, svg(*results[0].drawing(next(iter(results[0].runs)))), "the drawing")
    return 1 if surprising else 0


def _sample(protocol: Protocol, walks: int | None, seed: int, json_file: Path | None) -> int:
    """Take random walks with random constants, and show the values that were covered, or the walk that has failed."""
    require_agreement(protocol)
    console = wide_console()
    with activity(protocol.title) as show:
        result = sampling.sample(protocol, seed=seed, walks=walks, on_progress=show)
    violations: dict[str, list[dict[str, Any]]] = {}
    if found := result.counterexample:
        violations = {name: found.model.rows(run) for name, run in found.runs.items()}
        for name, rows in violations.items():
            console.print(run_table(f"{found.config.name}: {name} is violated", rows))
            console.print(found.model.meaning(name))
    elif result.verdict == HOLDS:
        values = ((name, ", ".join(map(str, taken))) for name, taken in result.values.items())
        console.print(table(f"{protocol.title}, random walks from seed {seed}", ("constant", "values"), values))
    console.print(result.size)
    console.print(result.detail or SAMPLED)
    facts = {name: getattr(result, name) for name in ("walks", "steps", "completed", "largest", "values", "detail")}
    write_json(json_file, {"as_expected": result.verdict == HOLDS, "seed": seed, **facts, "violations": violations})
    return 0 if result.verdict == HOLDS else 1


def _choose_configs(
    manifest: Sequence[Config], names: Sequence[str], all_invariants: bool
) -> tuple[list[Config], list[str]]:
    """Return the configurations to search, and the names of those that are left out."""
    quick = [config for config in manifest if config.time != "long"]
    left = [] if names else [config.name for config in quick if spaces.left_to_tlc(config)]
    chosen = select(manifest, names) if names else [config for config in quick if config.name not in left]
    if all_invariants:
        about_runs = [config for config in chosen if config.properties]
        if names and about_runs:
            where = ", ".join(config.name for config in about_runs)
            raise UnusableError("--all-invariants checks states", f"about runs: {where}", "leave one of the two out")
        left += [config.name for config in about_runs]
        chosen = [config for config in chosen if config not in about_runs]
    return chosen, left


def _search(config: Config, **options: Any) -> Found:
    """Search one configuration, and show the number of states so far."""
    with activity(config.name) as show:
        return spaces.explore(
            config, on_progress=lambda *counts: show(f"{config.name}: {counts[-1]:,} states"), **options
        )


def _search_json(found: Found) -> dict[str, Any]:
    return {
        "name": found.config.name,
        "constants": dict(found.config.constants),
        **found.sizes,
        **({} if found.walks else {"actions": dict(found.actions)}),
        "verdict": "violated" if found.runs else found.verdict.partition(":")[0],
        "seconds": round(found.seconds, 2),
        "violations": {name: found.model.rows(run) for name, run in found.runs.items()},
    }
