"""``rallypoint review --since REV``: what a change means, and whether the checks that it concerns still hold.

The checks run in this order:

1. Each function, test and property that a clause names must exist.
2. The models of the changed protocols search their configurations of up to 500 states.
3. TLA+ and Python must declare the same names, and the generated files must be up to date.
4. The quick tests run. For a model, they include the files in ``tests/model`` that import from its folder.
5. The models search their other configurations.
6. TLC checks the crowded configurations, a few whose graph has changed, and enough to take every action. Their graphs
   are compared with the model's, and with the old ones.
7. The model and TLC validate one trace, in which three real nodes compete for two places on etcd. For the job, the
   trace comes from simulated jobs. Stored traces of earlier releases must stay valid.
8. If nothing has failed, TLC checks all other configurations that must hold, and their graphs are compared.
9. The protocol's proof is reported. It has run in the background since the start, or is reused.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

from rallypoint.cli.check.rows import Row
from rallypoint.cli.check.summary import headline
from rallypoint.cli.review import generated, graphs, proofs, traces
from rallypoint.cli.review.beside import change_blocks
from rallypoint.cli.review.changes import (
    REVIEWED_FOLDERS,
    Change,
    changed_definitions,
    changed_files,
    changed_scenarios,
    edited_tests,
    find_base,
    unpack,
)
from rallypoint.cli.review.document import Block, Bullets, Heading, Listing, Table
from rallypoint.cli.review.execution import Execution
from rallypoint.cli.review.impact import (
    Impact,
    clause_warnings,
    clauses_of,
    evaluates,
    find_impacts,
    is_used_by_proof,
    is_used_by_trace,
    manifest_warnings,
    protocol_warnings,
)
from rallypoint.cli.review.lines import format_ranges
from rallypoint.cli.review.pairs import pairing
from rallypoint.cli.review.plan import Plan, make_plan
from rallypoint.cli.review.quick_tests import choose_tests, run_tests
from rallypoint.cli.review.results import GraphChange, Results
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec import clauses
from rallypoint.spec.clauses import Clause, load_clauses
from rallypoint.spec.declarations import find_obstacles
from rallypoint.spec.definitions import REST
from rallypoint.spec.protocols import MODELLED
from rallypoint.spec.sources import ROOT
from rallypoint.tla.tools.manifest import load_manifest

MAX_FAILURES_SHOWN = 5
MAX_LINE_LENGTH = 160
READ_BY_THE_REVIEW = ("*.py", "*.tla", "*.md", "tla/manifest*.toml", "spec/clauses.toml")
COVERAGE = "coverage"
"""The kind of the rows that name changed code which no check has executed."""


@dataclass(frozen=True)
class ChangeReview:
    """All that is known about the changes since one commit."""

    commit: str
    files: Sequence[str]
    """All changed files."""
    changes: Sequence[Change]
    impacts: Sequence[Impact]
    clauses: dict[str, list[Clause]]
    """The clauses of each change, by its reference."""
    warnings: Sequence[str]
    results: Results
    scenarios: str = ""
    """The diff of the stored steps of a node's machine."""

    @property
    def holds(self) -> bool:
        return all(row.verdict == HOLDS for row in self.results.rows)


def review_since(
    revision: str,
    on_progress: Callable[[str], None],
    on_failure: Callable[[Row], None] | None = None,
    *,
    everything: bool = False,
) -> ChangeReview:
    """Compare today's files with a revision, and run the checks that the difference concerns.

    ``on_failure`` is called as soon as a check has failed. With ``everything``, the long checks run, too.
    """
    commit = find_base(revision)
    files, known, manifest = changed_files(commit), load_clauses(), load_manifest()
    written = sorted(set(files) - generated.generated_among(files, manifest))
    with tempfile.TemporaryDirectory(prefix="rallypoint-review-") as folder:
        old_root = Path(folder)
        unpack(commit, old_root)
        old_manifests, old_clause_file = sorted(old_root.glob("tla/manifest*.toml")), old_root / "spec/clauses.toml"
        if not old_manifests or not old_clause_file.is_file():
            raise UnusableError(f"{revision} has no manifest or no clauses", commit[:7], "name a later revision")
        old_manifest, old_clauses = load_manifest(*old_manifests), load_clauses(old_clause_file)
        changes = changed_definitions(written, old_root, known)
        impacts = find_impacts(changes, manifest, old_manifest)
        warnings = [warning for impact in impacts for warning in protocol_warnings(impact)]
        warnings += [*manifest_warnings(old_manifest, manifest), *clause_warnings(old_clauses, known)]
        concerned = {change.reference: clauses_of(change, impacts, known) for change in changes}
        results = Results(execution=Execution(changes, old_root), on_failure=on_failure)
        review = ChangeReview(commit, files, changes, impacts, concerned, warnings, results, changed_scenarios(commit))
        _check_names(known, results)
        named = _tests_of(clause for found in concerned.values() for clause in found)
        runs = choose_tests(changes, files, filter(clauses.code, named | (_tests_of(known) - _tests_of(old_clauses))))
        tests = partial(run_tests, runs, edited_tests(files, old_root), results, everything=everything)
        plans = [make_plan(impact, old_manifest, everything=everything) for impact in impacts]
        if not _check_declarations(results):
            return review
        if files:
            _run_checks(review, plans, tests, on_progress)
    results.rows += list(_unchecked_rows(written, changes, results))
    results.rows += [row for impact in impacts for row in _uncompared_rows(impact, results)]
    results.left_out += _unread_files(written)
    return review


def _tests_of(known: Iterable[Clause]) -> set[str]:
    return {test for clause in known for test in clause.tests}


def _check_names(known: Sequence[Clause], results: Results) -> None:
    for clause in known:
        lost = [name for name in (*clause.code, *clause.tests) if not clauses.code(name)]
        for name in clause.properties:
            lost += [] if clauses.in_tla(name, clause.protocol) else [f"the TLA+ formula {name}"]
            lost += [] if clauses.predicate(name, clause.protocol) else [f"the predicate {name}"]
        for name in lost:
            results.add(Row("clauses", clause.id, "", VIOLATED, detail=f"it names {name}, which does not exist"))


def _check_declarations(results: Results) -> bool:
    """Add a row for each name that only TLA+ or only Python has. Return whether the two sides can be compared."""
    obstacles = [(protocol, *found) for protocol in MODELLED for found in find_obstacles(protocol).items()]
    for protocol, name, sentence in obstacles:
        results.add(Row("declarations", name, "", VIOLATED, detail=sentence, subject=protocol.title))
    if obstacles:
        results.skip("changed code", COVERAGE, "all other checks", "TLA+ and Python must first declare the same names")
    return not obstacles


def _run_checks(
    review: ChangeReview,
    plans: Sequence[Plan],
    run_chosen_tests: Callable[[], None],
    on_progress: Callable[[str], None],
) -> None:
    """Run the cheapest kind of check first, and each kind for all protocols before the next."""
    changes, impacts, results = review.changes, review.impacts, review.results
    with proofs.proving(proofs.choose_proofs(changes, impacts), results):
        graphs.search_models(plans, results, on_progress, only_tiny=True)
        results.execution.measure_imports(change.file for impact in impacts for change in impact.python)
        on_progress("checking the generated files")
        generated.check_generated(results)
        on_progress("running the tests")
        run_chosen_tests()
        graphs.search_models(plans, results, on_progress)
        remaining = [graphs.compare_first(plan, results, on_progress) for plan in plans]
        for protocol in traces.choose_traces(changes, impacts):
            on_progress(f"{protocol.title}: validating a trace")
            traces.validate_trace(protocol, results)
        for plan, configs in zip(plans, remaining, strict=True):
            graphs.compare_rest(plan, configs, results, on_progress)
        on_progress("waiting for the proofs")


def _unchecked_rows(files: Sequence[str], changes: Sequence[Change], results: Results) -> Iterator[Row]:
    """Yield a row for each part of the change that none of the checks has reached."""
    if changes and all(row.part == generated.KIND for row in results.rows):
        yield Row(
            "tests", "the changed code", "", NOT_CHECKED, detail="no quick check concerns it; run `make test CI=1`"
        )
    reason = "no check has executed these changed lines"
    if not results.execution.can_measure:
        reason = "it is unknown whether a check has executed these changed lines; run `pip install coverage`"
    gaps = {f"{file}:{format_ranges(lines)}": reason for file, lines in results.execution.unexecuted.items()}
    todo = "first correct the failures" if results.has_failed else "let a configuration use it"
    for change in _unused_tla(changes, results):
        gaps[change.reference] = f"no run of TLC and no proof has used this changed definition; {todo}"
    stale = {row.what for row in results.rows if row.part == generated.KIND}
    for file in files:
        is_other = file.startswith(REVIEWED_FOLDERS) and not any(map(Path(file).match, READ_BY_THE_REVIEW))
        if is_other and file not in stale and (ROOT / file).is_file():
            gaps[file] = "only Python and TLA+ are checked here; run `make test CI=1`"
    for place, detail in gaps.items():
        yield Row(COVERAGE, place, "", NOT_CHECKED, detail=detail, subject="changed code")


def _uncompared_rows(impact: Impact, results: Results) -> Iterator[Row]:
    """Yield a row for each change of the specification that equal state graphs say nothing about."""
    protocol, gaps = impact.protocol, {}
    in_python = {name for change in impact.python for name in impact.properties_changed_by(change)}
    for name in impact.properties:
        if name != "TypeOK" and name not in in_python and clauses.predicate(name, protocol):
            gaps[name] = "only its formula has changed, and no search can compare that with its predicate; change both"
    searches = (results.searches.get(config.name) for config in results.tlc_runs)
    taken = {action for found in searches if found for action in found.actions}
    for change in impact.tla if not results.has_failed else ():
        actions = [action.name for action in pairing(protocol).actions_using(change.after)] if change.after else []
        if actions and taken.isdisjoint(actions):
            gaps[change.reference] = f"no compared run takes {actions[0]}; add a configuration that does, or `--all`"
    for place, detail in gaps.items():
        yield Row(COVERAGE, place, "", NOT_CHECKED, detail=detail, subject=protocol.title)


def _unread_files(files: Sequence[str]) -> list[str]:
    """Name the changed files that are neither the product nor its tests, such as the manual."""
    others = [file for file in files if not file.startswith(REVIEWED_FOLDERS) and not Path(file).match("test_*.py")]
    names = ", ".join(f"`{file}`" for file in others)
    return [f"These files are not shipped code, and are left to `make test CI=1`: {names}."] if others else []


def _unused_tla(changes: Sequence[Change], results: Results) -> Iterator[Change]:
    for change in (change for change in changes if change.is_tla and change.after):
        by_tlc = any(evaluates(config, change) for config in results.tlc_runs)
        by_trace = any(is_used_by_trace(module, change) for module in results.trace_modules)
        if not (by_tlc or by_trace or any(is_used_by_proof(module, change) for module in results.proofs)):
            yield change


def to_json(review: ChangeReview) -> dict[str, Any]:
    return {
        "since": review.commit,
        "holds": review.holds,
        "warnings": review.warnings,
        "changes": [
            {
                "name": change.reference,
                "diff": change.diff(),
                "clauses": [clause.id for clause in review.clauses[change.reference]],
            }
            for change in review.changes
        ],
        "graphs": list(map(asdict, review.results.graphs)),
        "checks": list(map(asdict, review.results.rows)),
        "unexecuted_lines": review.results.execution.unexecuted,
        "scenarios": review.scenarios,
        "left_out": review.results.left_out,
    }


def summary(review: ChangeReview) -> str:
    checked = headline(review.results.rows) if review.results.rows else "none is concerned"
    counts = f"Changed files: {len(review.files)}. Changed definitions: {len(review.changes)}."
    return f"{counts} Warnings: {len(review.warnings)}. Checks: {checked}."


def to_blocks(review: ChangeReview) -> Iterator[Block]:
    yield Heading(f"Review of the changes since {review.commit[:7]}", 1)
    yield summary(review)
    if review.warnings:
        yield from (Heading("Warnings"), Bullets(review.warnings))
    if review.scenarios:
        yield from (Heading("What a node does differently"), Listing("spec/scenarios", review.scenarios, "diff"))
    yield from _definition_blocks(review)
    concerned = {clause.id: clause for found in review.clauses.values() for clause in found}
    if concerned:
        yield Heading("Clauses")
        rows = [(clause.id, clause.statement, ", ".join(clause.properties) or "-") for clause in concerned.values()]
        yield Table(("clause", "statement", "properties"), rows)
    yield from _check_blocks(review.results, has_tla_changed=any(impact.changes_tla_steps for impact in review.impacts))
    yield from _graph_blocks(review.results.graphs)
    if review.results.left_out:
        yield from (Heading("Not checked here"), Bullets(review.results.left_out))


def _definition_blocks(review: ChangeReview) -> Iterator[Block]:
    """Show each change once: under the first protocol that it concerns, or else among the drivers."""
    remaining = {change.reference: change for change in review.changes}
    for impact in review.impacts:
        changes = [change for change in (*impact.python, *impact.tla) if change.reference in remaining]
        if changes:
            yield Heading(f"Changed definitions: {impact.protocol.title}")
        yield from change_blocks(impact.protocol, changes, review.changes, partial(_diff, review))
        remaining = {name: change for name, change in remaining.items() if change not in changes}
    if remaining:
        yield Heading("Changed definitions: drivers, tests and tools")
        yield from (_diff(review, change) for change in remaining.values())


def _diff(review: ChangeReview, change: Change) -> Listing:
    ids = ", ".join(clause.id for clause in review.clauses[change.reference]) or "no clause"
    return Listing(
        f"{change.file} {REST}" if change.name == REST else f"{change.reference} ({ids})", change.diff(), "diff"
    )


def _graph_blocks(changes: Sequence[GraphChange]) -> Iterator[Block]:
    if not changes:
        return
    yield Heading("State graphs")
    size = "{:,} states, {:,} edges".format
    rows = [
        (graph.config, size(*graph.before), size(*graph.after), "different" if graph.difference else "equal")
        for graph in changes
    ]
    yield Table(("configuration", "before", "after", "graphs"), rows)
    if different := [graph for graph in changes if graph.difference]:
        smallest = min(different, key=lambda graph: graph.before)
        yield Listing(f"The first difference in {smallest.config}", _shorten(smallest.difference))


def _shorten(difference: str) -> str:
    """Cut off the long lines, which hold whole states."""
    lines = difference.split("\n")
    short = [line if len(line) <= MAX_LINE_LENGTH else f"{line[: MAX_LINE_LENGTH - 4]} ..." for line in lines]
    return "\n".join(short if short == lines else [*short, "", "--json has these lines in full."])


def _is_mismatch(row: Row) -> bool:
    return row.part == graphs.COMPARISON and row.verdict == VIOLATED


def describe_failure(row: Row) -> str:
    """Say in one line which check does not hold, and why."""
    reason = "the graphs differ" if _is_mismatch(row) else " ".join(row.detail.split())
    return f"{row.verdict}: {row.part}, `{row.what}`: {reason}"


def _failure_lines(rows: Sequence[Row], most: int) -> list[str]:
    """Describe the first failures, and then each reason why checks have not run, with the first checks that it hit."""
    lines = [describe_failure(row) for row in rows if row.verdict != NOT_CHECKED]
    lines[most:] = [f"and {len(lines) - most} more"] if len(lines) > most else []
    by_reason: dict[str, list[Row]] = {}
    for row in (row for row in rows if row.verdict == NOT_CHECKED):
        by_reason.setdefault(row.detail, []).append(row)
    for same in by_reason.values():
        if len(same) > most:
            lines.append(f"{describe_failure(same[0])} (and {len(same) - 1} more for this reason)")
        else:
            lines += map(describe_failure, same)
    return lines


def _check_blocks(results: Results, *, has_tla_changed: bool) -> Iterator[Block]:
    if not results.rows:
        return
    yield Heading("Checks")
    groups: dict[tuple[str, str], list[Row]] = {}
    for row in results.rows:
        groups.setdefault((row.subject or "clauses", row.part), []).append(row)
    yield Table(("subject", "check", "result"), [(*group, headline(rows)) for group, rows in groups.items()])
    unexpected = {found.config.name for found in results.counterexamples}
    for (_, kind), rows in groups.items():
        failures = sorted((row for row in rows if row.verdict != HOLDS), key=lambda row: row.what not in unexpected)
        if lines := _failure_lines(failures, len(failures) if kind == COVERAGE else MAX_FAILURES_SHOWN):
            yield Bullets(lines)
    if results.counterexamples:
        runs = [(found, name, run) for found in results.counterexamples for name, run in found.runs.items()]
        found, name, run = min(runs, key=lambda item: len(item[2]))
        steps = found.model.rows(run)
        yield f"The shortest violation is that of `{name}` in `{found.config.name}`:"
        yield Table(list(steps[0]), [list(map(str, step.values())) for step in steps]) if steps else "the first state"
    elif resized := {row.what for row in results.rows if row.part == "model" and " where " in row.detail}:
        is_long = any(it and it.config.time == "long" for it in map(results.searches.get, resized))
        command = generated.GENERATE + " --long" * is_long
        yield f"If the new sizes are intended, `{command}` writes them into the manifests."
    mismatch = next(filter(_is_mismatch, results.rows), None)
    is_shown_below = not has_tla_changed and any(graph.difference for graph in results.graphs)
    if mismatch and not is_shown_below:
        yield Listing(f"The first difference between TLC and the model in {mismatch.what}", _shorten(mismatch.detail))
