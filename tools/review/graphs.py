"""Search the configurations of a plan with the model and with TLC, and compare the state graphs.

A graph includes what the public calls return in each state.
Each configuration of a plan gets its rows, whether it runs or not.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace

from rallypoint.cli.check.formal import MAX_GROWTH, is_refinement, why_not_modelled
from rallypoint.cli.check.rows import Row, checking
from rallypoint.cli.shared import spaces
from rallypoint.cli.shared.spaces import Found
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.tla.tools.graph import Graph, compare
from rallypoint.tla.tools.manifest import Config
from rallypoint.tla.tools.output import TlcResult
from tools.review.compared_results import find_uncompared
from tools.review.impact import evaluates, has_same_size
from tools.review.plan import MAX_GRAPH_STATES, Plan, size
from tools.review.results import GraphChange, Results

COMPARISON = "TLC = model"
MAX_TINY_STATES = 500  # Searches of this size together take about as long as a start of pytest.
MAX_SMALL_STATES = 6_000
MAX_CUT_OFF_SEARCHES = 3
MAX_FIRST_PER_REASON = 3
TLC_START_STATES = 1_500  # A start of TLC takes as long as comparing a graph of about this size.
AFTER_FAILURE = "it runs once the failures are corrected"

# --- the model --------------------------------------------------------------------------------------------------------


def search_models(
    plans: Sequence[Plan], results: Results, on_progress: Callable[[str], None], *, only_tiny: bool = False
) -> None:
    """Run the searches that have not run yet: the smallest first, and those of unknown size last."""

    def expected_size(plan: Plan, config: Config) -> float:
        return MAX_TINY_STATES + 1 if config in plan.crowded else size(config) or math.inf

    waiting = [(plan, config) for plan in plans for config in plan.for_model if config.name not in results.searches]
    for plan, config in sorted(waiting, key=lambda pair: expected_size(*pair)):
        if only_tiny and expected_size(plan, config) > MAX_TINY_STATES:
            return
        if not (reason := _why_not_search(plan, config, results)):
            on_progress(f"{plan.title}: searching {config.name}")
            _search(plan, config, results)
        elif not only_tiny:
            results.skip(plan.title, "model", config, reason)


def _why_not_search(plan: Plan, config: Config, results: Results) -> str:
    """Say why this search cannot add to the earlier ones, or return "" if it can."""
    if reason := why_not_modelled(config):
        return reason
    earlier = [results.searches[other.name] for other in plan.for_model if other.name in results.searches]
    if None in earlier:
        return "the model has failed in another configuration"
    if config not in plan.crowded and sum(_is_cut_off(found) for found in earlier if found) >= MAX_CUT_OFF_SEARCHES:
        return f"{MAX_CUT_OFF_SEARCHES} other searches have reached their limit"
    has_counterexample = any(found.model.protocol == plan.impact.protocol for found in results.counterexamples)
    return AFTER_FAILURE if has_counterexample and config.expected.property else ""


def _is_cut_off(found: Found) -> bool:
    return not found.complete and not (found.runs and found.config.expected.property)


def _limit(config: Config) -> int:
    return MAX_GROWTH * max(size(config), MAX_TINY_STATES) if size(config) else spaces.MAX_STATES


def _search(plan: Plan, config: Config, results: Results) -> None:
    found, limit = None, _limit(config)
    with checking(plan.title, "model", config.name) as row:
        try:
            found = results.memory.explore(config, limit)
            row.detail = "; ".join(found.surprises())
        except UnusableError as error:
            row.detail = str(error)
    results.searches[config.name] = found
    if found and _is_cut_off(found) and not found.runs:
        if size(config):
            row.detail = f"more than {limit:,} states where {size(config):,} are expected"
        else:
            row.verdict, row.detail = NOT_CHECKED, f"no violation within {limit:,} states"
    results.add(row, config)
    if found and found.runs and not config.expected.property:
        results.counterexamples.append(found)


# --- TLC --------------------------------------------------------------------------------------------------------------


def compare_first(plan: Plan, results: Results, on_progress: Callable[[str], None]) -> list[Config]:
    """Give TLC the few configurations that tell the most, also with the old specification. Return the other ones."""
    if uncompared := find_uncompared(plan.impact.protocol):
        what = "every result that the live code takes from the model"
        results.add(Row("TLC", what, "", VIOLATED, detail=" ".join(uncompared), subject=plan.title))
    first = _choose_first(plan, results.searches)
    unchanged = [it for it in first if _has_graph(it) and it.name in plan.old and has_same_size(it, plan.old[it.name])]
    graphs = {config.name: pair for config, pair in _run_tlc(plan, first, results, on_progress) if config in unchanged}
    in_tla = plan.impact.changes_tla_steps or any(_changes_tla_graph(plan, config) for config in unchanged)
    before = {name: of_model if in_tla else of_tlc for name, (of_tlc, of_model) in graphs.items()}
    if in_tla and plan.impact.python:  # Otherwise the side that has not changed still has the old graph.
        on_progress(f"{plan.title}: running TLC on the old specification")
        before = _old_graphs(plan, [plan.old[config.name] for config in unchanged], results)
    for name, (of_tlc, of_model) in graphs.items():
        after = of_tlc if in_tla else of_model
        if after and (earlier := before[name]):
            difference = compare(earlier, after, ("the old graph", "the new graph"))
            results.graphs.append(GraphChange(name, _graph_size(earlier), _graph_size(after), difference))
    return [config for config in plan.for_tlc if config not in first]


def compare_rest(plan: Plan, configs: Sequence[Config], results: Results, on_progress: Callable[[str], None]) -> None:
    """Give TLC these configurations for as long as no check has failed, and say what lies beyond the plan."""
    waiting = list(configs)
    if not results.has_failed:
        for config, _ in _run_tlc(plan, configs, results, on_progress):
            waiting.remove(config)
            if results.has_failed:
                break
    for config in waiting:
        for kind in ("TLC", COMPARISON) if _has_graph(config) else ("TLC",):
            results.skip(plan.title, kind, config, AFTER_FAILURE)
    for config in plan.too_long:
        results.skip(plan.title, "TLC", config, "its entry has changed, but it is long; add `--all`")
    if plan.long:
        names = ", ".join(f"`{config.name}`" for config in plan.long)
        results.left_out.append(f"{plan.title}: only `--all` runs the configurations that are marked long: {names}.")
    if count := sum(config not in plan.for_tlc for config in plan.for_model):
        results.left_out.append(
            f"{plan.title}: {count} configurations that must violate a property are left to the model. "
            "`--all` lets TLC find these violations, too."
        )


def _has_graph(config: Config) -> bool:
    """Do TLC and the model both visit all states of this configuration?"""
    return not config.expected.property and not is_refinement(config)


def _changes_tla_graph(plan: Plan, config: Config) -> bool:
    """Does TLC need a changed definition for the steps or the results, and not only for a property?"""
    without_properties = replace(config, invariants=(), properties=(), refines="")
    return any(evaluates(without_properties, change) for change in plan.impact.tla)


def _graph_size(graph: Graph) -> tuple[int, int]:
    return len(graph.states), graph.edges.total()


def _choose_first(plan: Plan, searches: Mapping[str, Found | None]) -> list[Config]:
    """Return the crowded configurations, a few that the change is about, and enough to take every action once."""
    affordable = [it for it in plan.for_tlc if size(it) <= MAX_GRAPH_STATES and it not in plan.crowded]
    small = [config for config in affordable if size(config) <= MAX_SMALL_STATES]
    found = {config.name: it for config in affordable if _has_graph(config) and (it := searches.get(config.name))}
    holding = [config for config in small if config.name in found]
    known = (config for config in affordable if config.name in found and config.name in plan.old)
    resized = [config for config in known if found[config.name].edges != plan.old[config.name].counts.edges]
    resized = [config for config in resized if config in small] or resized[:1]
    must_fail = [config for config in small if config.expected.property in plan.impact.properties]
    new = [config for config in small if config.name not in plan.old]
    chosen = [config for group in (resized, must_fail, new) for config in group[:MAX_FIRST_PER_REASON]]
    if plan.impact.python or plan.impact.tla:
        chosen += _cover_actions(holding, found, chosen)
    return [config for config in plan.for_tlc if config in plan.crowded or config in chosen]


def _cover_actions(configs: Sequence[Config], searches: Mapping[str, Found], chosen: Sequence[Config]) -> list[Config]:
    """Return a few configurations that together take every action that the ``chosen`` ones miss."""
    missing = {action for config in configs for action in searches[config.name].actions}
    missing -= {action for config in configs if config in chosen for action in searches[config.name].actions}
    cover = []
    while missing:
        gains = [
            len(missing & searches[config.name].actions.keys()) / (size(config) + TLC_START_STATES)
            for config in configs
        ]
        best = configs[gains.index(max(gains))]
        missing -= searches[best.name].actions.keys()
        cover.append(best)
    return cover


def _run_tlc(
    plan: Plan, configs: Sequence[Config], results: Results, on_progress: Callable[[str], None]
) -> Iterator[tuple[Config, tuple[Graph | None, Graph | None]]]:
    """Add the rows of each configuration as soon as TLC has ended, and yield it with TLC's graph and the model's."""
    wanted = [_has_graph(config) and size(config) <= MAX_GRAPH_STATES for config in configs]
    runs = results.memory.state_graphs([config.job() for config in configs], wanted)
    for done, (index, result, of_tlc) in enumerate(runs, 1):
        on_progress(f"{plan.title}: TLC has checked {done} of {len(configs)} configurations")
        config, surprises = configs[index], configs[index].surprises(result)
        verdict = HARNESS_FAILED if result.verdict == HARNESS_FAILED else VIOLATED if surprises else HOLDS
        if result.verdict in (HOLDS, VIOLATED):
            results.tlc_runs.append(config)
        results.add(Row("TLC", config.name, "", verdict, result.seconds, "; ".join(surprises), plan.title), config)
        of_model = _compare_sides(plan, config, result, of_tlc, results) if _has_graph(config) else None
        yield config, (of_tlc, of_model)


def _compare_sides(
    plan: Plan, config: Config, result: TlcResult, of_tlc: Graph | None, results: Results
) -> Graph | None:
    """Add the row that says whether the model and the specification have the same graph, and return the model's."""
    found, of_model = results.searches.get(config.name), None
    if not (found and found.complete):
        results.skip(plan.title, COMPARISON, config, "the model gave no complete graph")
        return None
    with checking(plan.title, COMPARISON, config.name) as row:
        if size(config) <= MAX_GRAPH_STATES:
            of_model = results.memory.graph(config)
            row.detail = compare(of_tlc, of_model) if of_tlc else ""
        else:
            row.size = "only the numbers of states and edges"
            if result.verdict == HOLDS and (result.states, result.edges) != (found.states, found.edges):
                row.detail = f"TLC has {result.states:,} states and {result.edges:,} edges, unlike the model"
    if row.verdict == HOLDS and result.verdict != HOLDS:
        results.skip(plan.title, COMPARISON, config, "TLC gave no complete graph")
    else:
        results.add(row, config)
    return of_model


def _old_graphs(plan: Plan, configs: Sequence[Config], results: Results) -> dict[str, Graph | None]:
    graphs = {}
    jobs = [config.job(checking=False) for config in configs]
    for index, result, graph in results.memory.state_graphs(jobs, [True] * len(jobs)):
        graphs[configs[index].name] = graph
        if graph is None:
            results.skip(plan.title, "old graph", configs[index].name, f"TLC gave none ({result.reason})")
    return graphs
