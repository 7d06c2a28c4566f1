"""Choose and run the checks that a change concerns, so that a small change takes about a minute.

Searches of the model are cheap, so all small ones of a changed protocol run. They also tell which few configurations
are worth a start of TLC: those whose graph has changed, and enough others to take every action once.
"""

from __future__ import annotations

import importlib.util
import math
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from rallypoint.cli.check.formal import MAX_GROWTH, check_proof
from rallypoint.cli.check.rows import Row, checking
from rallypoint.cli.review.execution import Execution
from rallypoint.cli.review.impact import Impact, evaluates, has_same_size
from rallypoint.cli.review.quick_tests import MAX_FAILURES, run_pytest
from rallypoint.cli.shared import spaces
from rallypoint.cli.shared.spaces import Found
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.tla.tools.graph import Graph, compare
from rallypoint.tla.tools.manifest import Config
from rallypoint.tla.tools.tlc import state_graphs

MAX_TINY_STATES = 500  # Searches of this size together take about as long as a start of pytest.
MAX_SEARCHED_STATES = 5_000
MAX_GRAPH_STATES = 20_000
MAX_CUT_OFF_SEARCHES = 3
MAX_CONFIGS_PER_REASON = 3
TLC_START_STATES = 1_500  # A start of TLC takes as long as comparing a graph of about this size.
TLC_TIMEOUT_S = 120.0
TESTS_TIMEOUT_S = 300.0
NO_TESTS_COLLECTED = 5  # This is pytest's exit code.


@dataclass(frozen=True)
class GraphChange:
    """The state graph of one configuration before and after the change. Sizes are (states, edges)."""

    config: str
    before: tuple[int, int]
    after: tuple[int, int]
    difference: str
    """The first difference with the path to it, or "" if the graphs are equal."""


@dataclass
class Results:
    """What the checks of a change have found."""

    rows: list[Row] = field(default_factory=list)
    graphs: list[GraphChange] = field(default_factory=list)
    counterexamples: list[Found] = field(default_factory=list)
    """The searches that have found a violation that the manifest does not expect."""
    left_out: list[str] = field(default_factory=list)
    """A sentence for each check that the change concerns, and that takes too long to run here."""
    searches: dict[str, Found | None] = field(default_factory=dict)
    """The result of each search by its configuration's name, or None if the model has crashed."""
    tlc_runs: list[Config] = field(default_factory=list)
    """The configurations for which TLC has reached a verdict."""
    proofs: list[str] = field(default_factory=list)
    """The modules whose proofs have reached a verdict."""
    execution: Execution = field(default_factory=Execution)
    on_failure: Callable[[Row], None] | None = None

    def add(self, row: Row) -> None:
        """Add the result of a check, and report it at once unless it holds."""
        self.rows.append(row)
        if self.on_failure and row.verdict != HOLDS:
            self.on_failure(row)


def check_protocol(
    impact: Impact, old_manifest: Sequence[Config], results: Results, on_progress: Callable[[str], None]
) -> None:
    """Finish the model's searches, run TLC on today's specification and on the old one, and compare the graphs."""
    old = {config.name: config for config in old_manifest}
    small = sorted((config for config in impact.configs if _is_small(config)), key=_size)
    search_models([impact], results, on_progress)
    searches = {config.name: found for config in small if (found := results.searches.get(config.name))}
    chosen = _choose_for_tlc(impact, small, searches, old)
    on_progress(f"{impact.protocol.title}: running TLC on {len(chosen)} configurations")
    of_tlc = _run_tlc(impact, chosen, results)
    comparable = [config for config in chosen if not config.expected.property and not spaces.left_to_tlc(config)]
    unchanged = [config for config in comparable if config.name in old and has_same_size(config, old[config.name])]
    before = of_tlc
    if impact.changes_tla_steps:
        on_progress(f"{impact.protocol.title}: running TLC on the old specification")
        before = _old_graphs(impact, [old[config.name] for config in unchanged], results)
    for config in comparable:
        of_model = _compare_sides(impact, config, of_tlc.get(config.name), searches.get(config.name), results)
        after = of_tlc.get(config.name, of_model) if impact.changes_tla_steps else of_model
        if config in unchanged and after and (earlier := before.get(config.name)):
            difference = compare(earlier, after, ("the old graph", "the new graph"))
            results.graphs.append(GraphChange(config.name, _graph_size(earlier), _graph_size(after), difference))
    results.left_out.append(
        f"{impact.protocol.title}: of its {len(impact.configs)} configurations, the model has searched "
        f"{len(searches)} and TLC {len(chosen)}. `rallypoint tlc --long` runs all."
    )
    if impact.changes_tla_steps or impact.properties:
        results.left_out.append(f"{impact.protocol.title}: `rallypoint prove` runs the proofs.")


def _size(config: Config) -> int:
    """Return the manifest's number of states, or 0. A search that stops at a violation has none."""
    return config.counts.states or 0


def _is_small(config: Config) -> bool:
    return config.time != "long" and _size(config) <= MAX_SEARCHED_STATES


def _graph_size(graph: Graph) -> tuple[int, int]:
    return len(graph.states), graph.edges.total()


def search_models(
    impacts: Sequence[Impact], results: Results, on_progress: Callable[[str], None], *, only_tiny: bool = False
) -> None:
    """Run the small searches that have not run yet: the smallest first, and those of unknown size last."""
    waiting = [(impact, config) for impact in impacts for config in impact.configs if _is_small(config)]
    for impact, config in sorted(waiting, key=lambda pair: _size(pair[1]) or math.inf):
        if only_tiny and not 0 < _size(config) <= MAX_TINY_STATES:
            return
        if _should_search(impact, config, results):
            on_progress(f"{impact.protocol.title}: searching {config.name}")
            _search(impact, config, results)


def _should_search(impact: Impact, config: Config, results: Results) -> bool:
    """Can this search add to the earlier ones? A model that crashes or keeps outgrowing the limit would do so again."""
    if config.name in results.searches or spaces.left_to_tlc(config):
        return False
    earlier = [results.searches[other.name] for other in impact.configs if other.name in results.searches]
    cut_off = [found for found in earlier if found and _is_cut_off(found) and not _is_out_of_reach(impact, found)]
    if None in earlier or len(cut_off) >= MAX_CUT_OFF_SEARCHES:
        return False
    has_counterexample = any(found.model.protocol == impact.protocol for found in results.counterexamples)
    return not (has_counterexample and config.expected.property)


def _is_cut_off(found: Found) -> bool:
    return not found.complete and not (found.runs and found.config.expected.property)


def _is_out_of_reach(impact: Impact, found: Found) -> bool:
    """Has the search ended before the step at which the manifest expects an unchanged property to be violated?"""
    expected = found.config.expected
    is_too_shallow = expected.steps is not None and found.depth <= expected.steps + 1
    return _is_cut_off(found) and is_too_shallow and expected.property not in impact.properties


def _search(impact: Impact, config: Config, results: Results) -> None:
    found = None
    limit = MAX_GROWTH * max(_size(config) or MAX_SEARCHED_STATES, MAX_TINY_STATES)
    with checking(impact.protocol.title, "model", config.name) as row, results.execution.measure():
        found = spaces.explore(config, max_states=limit)
        row.detail = "; ".join(found.surprises())
    results.searches[config.name] = found
    if found and _is_cut_off(found) and not found.runs:
        todo = f"`rallypoint explore {config.name}` searches further"
        if _is_out_of_reach(impact, found):
            results.left_out.append(f"{impact.protocol.title}: one search has ended at {limit:,} states. {todo}.")
            return
        if _size(config):
            row.detail = f"more than {limit:,} states where {_size(config):,} are expected"
        else:
            row.verdict, row.detail = NOT_CHECKED, f"no violation within {limit:,} states; {todo}"
    results.add(row)
    if found and found.runs and not config.expected.property:
        results.counterexamples.append(found)


def _choose_for_tlc(
    impact: Impact, small: Sequence[Config], searches: Mapping[str, Found], old: Mapping[str, Config]
) -> list[Config]:
    holding = [config for config in small if config.name in searches and not config.expected.property]
    resized = [
        config
        for config in holding
        if config.name in old and searches[config.name].edges != old[config.name].counts.edges
    ]
    must_fail = [config for config in small if config.expected.property in impact.properties]
    edited = [config for config in small if config in impact.new_configs]
    chosen = [config for group in (resized, must_fail, edited) for config in group[:MAX_CONFIGS_PER_REASON]]
    if impact.python or impact.tla:
        chosen += _cover_actions(holding, searches, chosen)
    for change in impact.tla:
        if not any(evaluates(config, change) for config in chosen):
            chosen += [config for config in (*holding, *small) if evaluates(config, change)][:1]
    return list({config.name: config for config in chosen}.values())


def _cover_actions(configs: Sequence[Config], searches: Mapping[str, Found], chosen: Sequence[Config]) -> list[Config]:
    """Return a few configurations that together take every action that the ``chosen`` ones miss."""
    missing = {action for config in configs for action in searches[config.name].actions}
    missing -= {action for config in configs if config in chosen for action in searches[config.name].actions}
    cover = []
    while missing:
        gains = [
            len(missing & searches[config.name].actions.keys()) / (_size(config) + TLC_START_STATES)
            for config in configs
        ]
        best = configs[gains.index(max(gains))]
        missing -= searches[best.name].actions.keys()
        cover.append(best)
    return cover


def _run_tlc(impact: Impact, configs: Sequence[Config], results: Results) -> dict[str, Graph]:
    graphs = {}
    jobs = [replace(config.job(), timeout_s=TLC_TIMEOUT_S) for config in configs]
    for index, result, graph in state_graphs(jobs, os.cpu_count() or 1):
        config, surprises = configs[index], configs[index].surprises(result)
        verdict = VIOLATED if surprises else HOLDS
        if result.verdict == HARNESS_FAILED:
            verdict = HARNESS_FAILED
        elif result.verdict in (HOLDS, VIOLATED):
            results.tlc_runs.append(config)
        detail = "; ".join(surprises)
        results.add(Row("TLC", config.name, "", verdict, result.seconds, detail, impact.protocol.title))
        if graph is not None:
            graphs[config.name] = graph
    return graphs


def _old_graphs(impact: Impact, configs: Sequence[Config], results: Results) -> dict[str, Graph]:
    graphs = {}
    jobs = [replace(config.job(checking=False), timeout_s=TLC_TIMEOUT_S) for config in configs]
    for index, result, graph in state_graphs(jobs, os.cpu_count() or 1):
        name = configs[index].name
        if graph is None:
            results.left_out.append(f"{impact.protocol.title}: TLC gave no old graph of `{name}` ({result.reason}).")
        else:
            graphs[name] = graph
    return graphs


def _compare_sides(
    impact: Impact, config: Config, of_tlc: Graph | None, found: Found | None, results: Results
) -> Graph | None:
    """Add the row that says whether the model and the specification have the same graph, and return the model's."""
    of_model = None
    with checking(impact.protocol.title, "TLC = model", config.name) as row, results.execution.measure():
        if found and found.complete and found.states <= MAX_GRAPH_STATES:
            of_model = spaces.graph(config)
        if of_tlc and of_model:
            row.detail = compare(of_tlc, of_model)
    if row.verdict == HOLDS and not (of_tlc and of_model):
        row.verdict, row.detail = NOT_CHECKED, f"{'the model' if of_tlc else 'TLC'} gave no complete graph"
    results.add(row)
    return of_model


def check_changed_proofs(files: Iterable[str], results: Results) -> None:
    """Run each proof whose own module has changed."""
    modules = {Path(file).stem.removesuffix("Proof") for file in files if file.endswith("Proof.tla")}
    if modules and importlib.util.find_spec("z3") is None:
        results.add(Row("proof", "the proofs", "", NOT_CHECKED, detail="run `pip install z3-solver`"))
    elif modules:
        from rallypoint.tla.tools.proof import PROOFS

        for name in (name for name in PROOFS if PROOFS[name] in modules):
            for row in check_proof(name).rows:
                results.add(row)
                if row.verdict != HARNESS_FAILED:
                    results.proofs.append(f"{PROOFS[name]}Proof")


def run_quick_tests(tests: Sequence[str], results: Results) -> None:
    """Run those of the tests and test files that ``make test`` runs, and name the others."""
    ran: set[str] = set()
    failed: list[str] = []

    def note(test_id: str, failure: str | None) -> None:
        name, bracket, parameters = test_id.partition("[")
        test = "::".join(name.split("::")[:2])  # The tests of a class count as one, as in a clause.
        ran.add(test)
        if failure is not None:
            if test not in failed:
                results.add(Row("tests", test, "", VIOLATED, detail=f"{bracket}{parameters} {failure}".strip()))
            failed.append(test)

    with results.execution.measured_python() as python:
        code, output = run_pytest(python, tests, TESTS_TIMEOUT_S, note)
    if code not in (0, NO_TESTS_COLLECTED) and not (code == 1 and failed):
        detail = f"it has not ended within {TESTS_TIMEOUT_S:.0f} s" if code is None else output.strip()[-500:]
        results.add(Row("tests", "pytest", "", HARNESS_FAILED, detail=detail))
        return
    for test in sorted(ran.difference(failed)):
        results.add(Row("tests", test, "", HOLDS))
    started = ran | {test.partition("::")[0] for test in ran}
    if len(failed) >= MAX_FAILURES:
        results.left_out.append(f"pytest has stopped after {len(failed)} failures. `make test` runs the other tests.")
    elif others := [test for test in tests if test not in started]:
        results.left_out.append(f"The longer tests of this change: `pytest {' '.join(others)}`")
