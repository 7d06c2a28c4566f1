"""The new and reworded clauses of a change, each with a verdict of its own, and the vacuity of edited properties."""

from __future__ import annotations

import json
import math
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from subprocess import PIPE

from rallypoint.cli.check.rows import Row, checking
from rallypoint.cli.review import evidence
from rallypoint.cli.shared import spaces
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec.clauses import Clause
from rallypoint.spec.sources import ROOT
from rallypoint.tla.tools.manifest import Config
from tools.review.impact import Impact
from tools.review.plan import size
from tools.review.results import Results

KIND, VACUITY = "edited clauses", "premises"
VACUITY_TIMEOUT_S = 900.0
SEARCHES_PER_PROPERTY = 3
_OUTCOMES = {HOLDS: evidence.PASSED, VIOLATED: evidence.FAILED, NOT_CHECKED: evidence.SKIPPED}


@dataclass(frozen=True)
class EditedClause:
    """A clause that is new, or has another statement or other properties than ``before``."""

    clause: Clause
    before: Clause | None


def find_edited_clauses(old: Sequence[Clause], new: Sequence[Clause]) -> list[EditedClause]:
    before = {clause.id: clause for clause in old}
    return [
        EditedClause(clause, earlier)
        for clause in new
        if not (earlier := before.get(clause.id))
        or (earlier.statement, earlier.properties) != (clause.statement, clause.properties)
    ]


def search_properties(
    clause: Clause, manifest: Sequence[Config], results: Results, on_progress: Callable[[str], None]
) -> None:
    """Search the smallest configurations for each property of a clause, unless other checks have done so."""
    for config in _smallest_configs(clause, manifest):
        if config.name not in results.searches:
            on_progress(f"{clause.id}: searching {config.name}")
            with checking(clause.protocol.title, "model", config.name) as row:
                found = results.searches[config.name] = results.memory.explore(config)
                row.detail = "; ".join(found.surprises())
            results.add(row, config)


def _smallest_configs(clause: Clause, manifest: Sequence[Config]) -> Iterator[Config]:
    for name in clause.properties:
        checking_it = evidence.configs_of(replace(clause, properties=(name,)), manifest)
        usable = [it for it in checking_it if it.time != "long" and not spaces.left_to_tlc(it)]
        usable.sort(key=lambda it: size(it) or math.inf)
        yield from [it for it in usable if not it.expected.property][:SEARCHES_PER_PROPERTY]
        yield from [it for it in usable if it.expected.property == name][:1]


def weigh(clause: Clause, results: Results) -> evidence.Evidence:
    """Return what the searches and the tests of this review say about a clause."""
    ended = [found for found in results.searches.values() if found and (found.complete or found.runs)]
    explored = {it.config.name: evidence.Space(it.states, frozenset(it.runs)) for it in ended}
    outcomes: dict[str, Counter[str]] = {test: Counter() for test in clause.tests}
    for row in results.rows:
        if row.what in outcomes and row.verdict in _OUTCOMES:
            outcomes[row.what][_OUTCOMES[row.verdict]] += 1
    without_defects = replace(clause, defects=())  # Looking those up would import torch.
    return evidence.review(without_defects, [found.config for found in ended], outcomes, explored).evidence


def clause_row(clause: Clause, results: Results) -> Row:
    """Return the verdict of an edited clause. After a failure, the checks that could violate it may not have run."""
    found = weigh(clause, results)
    verdict, gap = found.verdict, found.gap or ""
    if verdict != VIOLATED and results.has_failed:
        verdict, gap = NOT_CHECKED, "the review has stopped at a failure"
    searches = f"{found.holds} searches hold, {found.violated} fail on purpose, and " if clause.properties else ""
    return Row(KIND, clause.id, f"{searches}{found.passed} of {len(clause.tests)} tests pass", verdict, detail=gap)


def check_vacuity(impact: Impact, results: Results, on_progress: Callable[[str], None]) -> None:
    """If a property of the protocol is new or has changed, add the verdict of ``python -m tools.vacuity``."""
    if not impact.properties:
        return
    protocol = impact.protocol
    on_progress(f"{protocol.title}: reaching the premises of the properties")
    row = Row(VACUITY, f"python -m tools.vacuity {protocol.name}", "", HARNESS_FAILED, subject=protocol.title)
    command = [sys.executable, "-m", "tools.vacuity_report", protocol.name]
    run = partial(subprocess.check_output, command, cwd=ROOT, stderr=PIPE, text=True, timeout=VACUITY_TIMEOUT_S)
    of_tlc = results.memory.of_tlc("", [config.job() for config in impact.configs])
    inputs = results.memory.of_models(row.what, (impact.configs, of_tlc.others))
    try:
        problems = results.memory.call(inputs, run)
    except subprocess.SubprocessError as error:
        said = error.stderr.strip() if isinstance(error, subprocess.CalledProcessError) else ""
        row.detail = said.rpartition("\n")[2] or str(error)
    else:
        row.detail = " ".join(json.loads(problems))
        row.verdict = VIOLATED if row.detail else HOLDS
    results.of_premises[protocol] = row
    results.add(row)
