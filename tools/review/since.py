"""``rallypoint review --since REV``: what a change means, and whether the checks that it concerns still hold.

The checks run in this order, and the first failure ends them:

1. Each function, test and property that a clause names must exist. TLA+ and Python must declare the same names. A
   configuration must set each new constant, and a machine of the property test each new option.
2. The models of the changed protocols search their configurations of up to 500 states.
3. The generated files must be up to date.
4. If a property has changed, each case of each premise must be reached.
5. The proofs and the tests start, and run in the background: the quick tests, those nearest to the change first, and a
   few simulated examples of the stateful tests.
6. A changed model takes random walks with many nodes, and is searched for liveness with each new constant.
7. The models search their other configurations, the small long ones for liveness, and a few for each edited clause.
8. Today's steps must keep the promises of the base revision. All broken ones are reported.
9. TLC checks the crowded configurations, a few whose graph has changed, and enough to take every action. Their graphs
   are compared with the model's, and with the old ones. That also explains a search that has failed.
10. The model and TLC validate one trace, in which three real nodes compete for two places on etcd. For the job, the
    trace comes from simulated jobs. Stored traces must stay valid.
11. TLC checks all other configurations that must hold, and their graphs are compared.
12. The protocol's proof is reported.

``memory.py`` says which results of an earlier review are reused.
The first failure is printed at once. With ``--json -``, that line and the report go to stderr.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from rallypoint.cli.check.rows import Row
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec import clauses
from rallypoint.spec.clauses import Clause, load_clauses
from rallypoint.spec.declarations import find_obstacles
from rallypoint.spec.protocols import MODELLED
from rallypoint.spec.sources import ROOT
from rallypoint.tla import find_files
from rallypoint.tla.tools.manifest import Config, load_manifest
from tools.review import beyond, generated, graphs, options, promises, proofs, requirements, traces, withdrawn
from tools.review.cautions import check_warnings, value_warnings
from tools.review.changes import (
    REVIEWED_FOLDERS,
    Change,
    changed_definitions,
    changed_files,
    changed_scenarios,
    changes_in_tests,
    edited_tests,
    find_base,
    find_git_path,
    list_files,
    unpack,
)
from tools.review.chosen_tests import FILES_PER_BATCH, choose_tests, nearest_files
from tools.review.drivers import live_protocols
from tools.review.execution import Execution
from tools.review.impact import (
    Impact,
    clause_warnings,
    clauses_of,
    evaluates,
    find_impacts,
    is_used_by_proof,
    is_used_by_trace,
    protocol_warnings,
)
from tools.review.lines import format_ranges
from tools.review.memory import FOLDER, Memory
from tools.review.pairs import pairing
from tools.review.plan import Plan, make_plan
from tools.review.quick_tests import AS_IN_CI, QUICK, Batch, measure_subprocesses, testing
from tools.review.results import Results

READ_BY_THE_REVIEW = ("*.py", "*.tla", "*.md", "manifest*.toml", "clauses.toml")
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
    warnings: list[str]
    results: Results
    scenarios: str = ""
    """The diff of the stored steps of a node's machine."""
    edited_clauses: Sequence[requirements.EditedClause] = ()
    edited_tests: Sequence[str] = ()
    new_configs: Sequence[Config] = ()
    new_constants: Sequence[beyond.NewConstant] = ()

    @property
    def holds(self) -> bool:
        return all(row.verdict == HOLDS for row in self.results.rows)


def review_since(
    revision: str,
    on_progress: Callable[[str], None],
    on_failure: Callable[[Row], None] | None = None,
    *,
    everything: bool = False,
    accepted: Collection[str] = (),
) -> ChangeReview:
    """Compare today's files with a revision, and run the checks that the difference concerns.

    ``on_failure`` is called as soon as a check has failed. With ``everything``, the long checks run, too.
    ``accepted`` names the promises of the revision that may become weaker.
    """
    commit = find_base(revision)
    files, known, manifest = changed_files(commit), load_clauses(), load_manifest()
    written = sorted(set(files) - generated.generated_among(files, manifest))
    with tempfile.TemporaryDirectory(prefix="rallypoint-review-") as folder:
        old_root = Path(folder)
        unpack(commit, old_root)
        old_manifest, old_clauses = _read_base(old_root, revision, commit)
        changes, in_tests = changed_definitions(written, old_root, known), changes_in_tests(files, old_root)
        impacts = find_impacts(changes, manifest, old_manifest)
        warnings = [warning for impact in impacts for warning in protocol_warnings(impact)]
        warnings += [*clause_warnings(old_clauses, known), *value_warnings(changes), *check_warnings(files, in_tests)]
        execution = Execution(changes, old_root)
        memory = Memory(find_git_path(FOLDER), list_files(), execution)
        results = Results(execution=execution, memory=memory, on_failure=on_failure, accepted=accepted)
        review = ChangeReview(
            commit,
            files,
            changes,
            impacts,
            {change.reference: clauses_of(change, impacts, known) for change in changes},
            warnings,
            results,
            changed_scenarios(commit),
            requirements.find_edited_clauses(old_clauses, known),
            edited_tests(in_tests),
            [config for config in manifest if all(config.name != old.name for old in old_manifest)],
            list(beyond.find_new_constants(impacts)),
        )
        _check_names(known, results)
        _check_declarations(results)
        if files and not results.has_failed:
            _report_withdrawn(review)
            for constant in review.new_constants:
                beyond.report_unset(constant, results)
            options.report_unset(changes, review.new_constants, results)
            batches = _choose_batches(review, _tests_of(known) - _tests_of(old_clauses), everything=everything)
            plans = [make_plan(impact, everything=everything) for impact in impacts]
            _run_checks(review, plans, batches, old_root, on_progress)
            _measure_remaining_lines(review, batches if everything else [], on_progress)
    if results.has_failed:
        results.skip("changed code", COVERAGE, "the remaining checks", graphs.AFTER_FAILURE)
    else:
        results.rows += list(_unchecked_rows(written, changes, results))
        results.rows += [row for impact in impacts for row in _uncompared_rows(impact, results)]
        needless = sorted({*accepted} - {weakening.name for weakening in results.weakenings})
        warnings += [f"`--accept {name}` was not needed: no promise of this name is weaker." for name in needless]
    results.of_clauses = {it.clause.id: requirements.clause_row(it.clause, results) for it in review.edited_clauses}
    results.rows += results.of_clauses.values()
    results.left_out += _unread_files(written)
    return review


def _read_base(old_root: Path, revision: str, commit: str) -> tuple[Sequence[Config], Sequence[Clause]]:
    manifests, clause_file = find_files("manifest*.toml", old_root / "tla"), old_root / "spec/clauses.toml"
    if not manifests or not clause_file.is_file():
        raise UnusableError(f"{revision} has no manifest or no clauses", commit[:7], "name a later revision")
    for file in (protocol.tla_file() for protocol in MODELLED):
        if not (old_root / file).is_file() and (flat := old_root / "tla" / Path(file).name).is_file():
            where = f"{commit[:7]} has {flat.relative_to(old_root)}, which is now {file}"
            raise UnusableError(f"{revision} has its files in other folders", where, "name a later revision")
    return load_manifest(*manifests), load_clauses(clause_file)


def _report_withdrawn(review: ChangeReview) -> None:
    for impact in review.impacts:
        for weakening in withdrawn.find_withdrawn(impact):
            review.results.add_weakening(weakening, impact.protocol.title)
    for weakening in withdrawn.find_unproved(review.changes):
        review.results.add_weakening(weakening, "proofs")


def _choose_batches(review: ChangeReview, newly_named: set[str], *, everything: bool) -> list[Batch]:
    concerned = _tests_of(clause for found in review.clauses.values() for clause in found)
    return choose_tests(
        review.changes,
        review.files,
        of_clauses=concerned | newly_named,
        of_edited_clauses=_tests_of(edited.clause for edited in review.edited_clauses),
        edited=review.edited_tests,
        protocols=live_protocols(review.changes, review.impacts),
        everything=everything,
    )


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


def _check_declarations(results: Results) -> None:
    """Add a row for each name that only TLA+ or only Python has."""
    for protocol in MODELLED:
        for name, sentence in find_obstacles(protocol).items():
            results.add(Row("declarations", name, "", VIOLATED, detail=sentence, subject=protocol.title))


class _HasFailed(Exception):  # noqa: N818  (It ends a loop, and is no error.)
    """A check has failed, so the next one need not start."""


def _run_checks(
    review: ChangeReview,
    plans: Sequence[Plan],
    batches: Sequence[Batch],
    old_root: Path,
    on_progress: Callable[[str], None],
) -> None:
    """Run the cheapest kind of check first, and each kind for all protocols before the next."""
    changes, impacts, results = review.changes, review.impacts, review.results

    def begin(step: str) -> None:
        if results.has_failed:
            raise _HasFailed
        on_progress(step)

    graphs.search_models(plans, results, on_progress, only_tiny=True)
    results.execution.measure_imports(change.file for impact in impacts for change in impact.python)
    on_progress("checking the generated files")
    generated.check_generated(results)
    with suppress(_HasFailed):
        for impact in impacts:
            requirements.check_vacuity(impact, results, begin)
    to_prove = {} if results.has_failed else proofs.choose_proofs(changes, impacts)
    with proofs.proving(to_prove, results), testing(batches, results):
        with suppress(_HasFailed):
            _check_models(review, plans, begin)
            begin("reading the base revision's promises")
            for impact in impacts:
                promises.check_promises(impact, old_root, results, on_progress)
        remaining = [_compare_first(plan, results, on_progress) for plan in plans]
        with suppress(_HasFailed):
            for protocol in traces.choose_traces(changes, impacts):
                begin(f"{protocol.title}: validating a trace")
                traces.validate_trace(protocol, results)
            for plan, configs in zip(plans, remaining, strict=True):
                begin(f"{plan.title}: running TLC")
                graphs.compare_rest(plan, configs, results, on_progress)
            begin("waiting for the tests and the proofs")


def _check_models(review: ChangeReview, plans: Sequence[Plan], begin: Callable[[str], None]) -> None:
    for impact in review.impacts:
        beyond.walk(impact, review.results, begin)
    for constant in review.new_constants:
        beyond.check_constant(constant, review.results, begin)
    graphs.search_models(plans, review.results, begin)
    for plan in plans:
        beyond.search_long_liveness(plan, review.results, begin)
    for edited in review.edited_clauses:
        requirements.search_properties(edited.clause, load_manifest(), review.results, begin)


def _compare_first(plan: Plan, results: Results, on_progress: Callable[[str], None]) -> list[Config]:
    """After a failure, TLC runs only if a search of this model has failed, to show the step that has changed."""
    if not results.has_failed:
        return graphs.compare_first(plan, results, on_progress)
    if any((row.part, row.subject, row.verdict) == ("model", plan.title, VIOLATED) for row in results.rows):
        searched = [config for config in plan.for_tlc if config.name in results.searches]
        graphs.compare_first(replace(plan, for_tlc=searched), results, on_progress)
    return []


def _measure_remaining_lines(
    review: ChangeReview, further: Sequence[Batch], on_progress: Callable[[str], None]
) -> None:
    """Look for the unexecuted lines in the programs that the edited and the nearest tests start."""
    results = review.results
    changes = [change for change in review.changes if change.file in results.execution.unexecuted]
    nearest = Batch(nearest_files(changes)[:FILES_PER_BATCH], QUICK)
    for batch in (Batch(review.edited_tests, AS_IN_CI), nearest, *further):
        if batch.tests and results.execution.unexecuted and results.execution.can_measure and not results.has_failed:
            on_progress("measuring the programs that the tests start")
            measure_subprocesses(batch, results)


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
    for change in _unused_tla(changes, results):
        gaps[change.reference] = (
            "no run of TLC and no proof has used this changed definition; let a configuration use it"
        )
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
    searches = (results.searches.get(config.name) for config in results.tlc_runs)
    taken = {action for found in searches if found for action in found.actions}
    for change in impact.tla:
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
