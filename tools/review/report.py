"""The report of ``rallypoint review --since``: first what a reviewer must decide, then the change and its checks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from functools import partial
from typing import Any

from rallypoint.cli.check.rows import Row
from rallypoint.cli.check.summary import headline
from rallypoint.cli.shared.spaces import Found
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec.definitions import REST
from tools.review import beyond, generated, graphs, requirements
from tools.review.beside import change_blocks
from tools.review.changes import Change
from tools.review.decisions import decision_blocks
from tools.review.document import Block, Bullets, Heading, Listing, Table, run_table
from tools.review.results import GraphChange, Results
from tools.review.since import COVERAGE, ChangeReview

MAX_FAILURES_SHOWN = 5
MAX_FAILURES_AT_THE_TOP = 3
MAX_CLAUSES_IN_TITLE = 6
MAX_LINE_LENGTH = 160


def to_json(review: ChangeReview) -> dict[str, Any]:
    return {
        "since": review.commit,
        "holds": review.holds,
        "warnings": review.warnings,
        "weaker_promises": [
            asdict(it) | {"accepted": it.name in review.results.accepted} for it in review.results.weakenings
        ],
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
        "reused": len(review.results.memory.reused),
        "left_out": review.results.left_out,
        "edited_clauses": [edited.clause.id for edited in review.edited_clauses],
        "new_configurations": [config.name for config in review.new_configs],
        "new_constants": [constant.name for constant in review.new_constants],
    }


def summary(review: ChangeReview) -> str:
    checked = headline(review.results.rows) if review.results.rows else "none is concerned"
    counts = f"Changed files: {len(review.files)}. Changed definitions: {len(review.changes)}."
    return f"{counts} Warnings: {len(review.warnings)}. Checks: {checked}."


def to_blocks(review: ChangeReview) -> Iterator[Block]:
    results = review.results
    verdict = "passes" if review.holds else "fails" if results.has_failed else "is incomplete"
    yield Heading(f"The review of the changes since {review.commit[:7]} {verdict}", 1)
    yield summary(review)
    unexpected = {found.config.name for found in results.counterexamples}
    failures = [row for row in results.rows if row.verdict != HOLDS and row.part != requirements.KIND]
    failures.sort(key=lambda row: (row.verdict == NOT_CHECKED, row.what not in unexpected))
    if failures:
        yield Bullets([describe_failure(row) for row in failures[:MAX_FAILURES_AT_THE_TOP]])
    yield from decision_blocks(review)
    if review.scenarios:
        yield from (Heading("What a node does differently"), Listing("spec/agent/scenarios", review.scenarios, "diff"))
    yield from _definition_blocks(review)
    yield from _clause_blocks(review)
    yield from _check_blocks(results, has_tla_changed=any(impact.changes_tla_steps for impact in review.impacts))
    yield from _graph_blocks(results.graphs)
    if results.left_out:
        yield from (Heading("Not checked here"), Bullets(results.left_out))


def _clause_blocks(review: ChangeReview) -> Iterator[Block]:
    """Show the clauses that the first screen has not shown."""
    shown = {edited.clause.id for edited in review.edited_clauses}
    pairs = [(change, it) for change in review.changes for it in review.clauses[change.reference] if it.id not in shown]
    direct = {clause.id: clause for change, clause in pairs if not change.is_declaration}
    if pairs:
        yield Heading("Other clauses that are concerned")
    if direct:
        rows = [(clause.id, clause.statement, ", ".join(clause.properties) or "-") for clause in direct.values()]
        yield Table(("clause", "statement", "properties"), rows)
    if shared := dict.fromkeys(clause.id for _, clause in pairs if clause.id not in direct):
        yield f"Only through a shared declaration: {', '.join(shared)}."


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
    found = [clause.id for clause in review.clauses[change.reference]]
    ids = f"{len(found)} clauses" if len(found) > MAX_CLAUSES_IN_TITLE else ", ".join(found) or "no clause"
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


def _has_other_size(found: Found) -> bool:
    """Has the search got the verdict that the manifest expects, but other numbers?"""
    wanted = found.config.expected.property
    has_verdict = wanted in found.runs if wanted else not found.runs and (found.complete or found.config.counts.states)
    return bool(has_verdict and found.surprises())


def _check_blocks(results: Results, *, has_tla_changed: bool) -> Iterator[Block]:
    if not results.rows:
        return
    yield Heading("Checks")
    groups: dict[tuple[str, str], list[Row]] = {}
    for row in results.rows:
        groups.setdefault((row.subject or "-", row.part), []).append(row)
    yield Table(("subject", "check", "result"), [(*group, headline(rows)) for group, rows in groups.items()])
    if results.memory.reused:
        yield f"Results that an earlier review has computed from the same inputs: {len(results.memory.reused)}."
    for row in (row for row in results.rows if row.part == beyond.WALKS and row.size):
        yield f"{row.subject}: {row.size}."
    unexpected = {found.config.name for found in results.counterexamples}
    for (_, kind), rows in groups.items():
        failures = sorted((row for row in rows if row.verdict != HOLDS), key=lambda row: row.what not in unexpected)
        if lines := _failure_lines(failures, len(failures) if kind == COVERAGE else MAX_FAILURES_SHOWN):
            yield Bullets(lines)
    if results.counterexamples:
        runs = [(found, name, run) for found in results.counterexamples for name, run in found.runs.items()]
        found, name, run = min(runs, key=lambda item: len(item[2]))
        yield f"The shortest violation is that of `{name}` in `{found.config.name}`:"
        yield run_table(found.model.rows(run))
    elif resized := [found for found in results.searches.values() if found and _has_other_size(found)]:
        is_long = any(found.config.time == "long" for found in resized)
        command = generated.GENERATE + " --long" * is_long
        yield f"If the new sizes are intended, `{command}` writes them into the manifests."
    mismatch = next(filter(_is_mismatch, results.rows), None)
    is_shown_below = not has_tla_changed and any(graph.difference for graph in results.graphs)
    if mismatch and not is_shown_below:
        yield Listing(f"The first difference between TLC and the model in {mismatch.what}", _shorten(mismatch.detail))
