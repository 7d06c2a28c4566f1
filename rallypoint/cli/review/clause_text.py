"""Reviewed clauses as text: a row of the table for each, or all its details."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import asdict

from rallypoint.cli.review.evidence import Reviewed
from rallypoint.cli.shared.console import markdown_table
from rallypoint.spec import clauses

HEADERS = ("clause", "statement", "property", "code", "explored", "violated on purpose", "tests passed", "verdict")


def table_row(reviewed: Reviewed) -> tuple[str, ...]:
    clause, evidence = reviewed.clause, reviewed.evidence
    tests = f"{evidence.passed} of {len(clause.tests)}"
    if evidence.failed:
        tests += f", {evidence.failed} failed"
    if evidence.cases > evidence.passed:
        tests += f" ({evidence.cases} cases)"
    return (
        clause.id,
        clause.statement,
        ", ".join(clause.properties) or "-",
        ", ".join(clause.code),
        f"{evidence.holds} spaces, {evidence.states:,} states" if evidence.holds else "-",
        str(evidence.violated),
        tests,
        evidence.verdict,
    )


def detail_lines(reviewed: Reviewed) -> Iterator[str]:
    """Yield the requirement, its formulas, the places of its code and tests, and its evidence."""
    clause, evidence = reviewed.clause, reviewed.evidence
    yield f"{clause.id}  {clause.api}" + (f", {clause.protocol.title}" if clause.properties else "")
    yield f"  {clause.statement}"
    yield f"  why: {clause.why}"
    for name in clause.sources:
        yield f"  from: {clauses.source(name)}"
    for name, place in reviewed.places.items():
        yield f"  {name.partition('::')[2] or name}  {place or 'not found'}"
        if place and name.startswith(("TLA+ ", "predicate ")):
            yield textwrap.indent(clauses.text_at(place), " " * 6)
    for name in clause.defects:
        yield f"  defect {name}  rallypoint defects {name}"
    if evidence.holds:
        yield f"  explored: holds in {evidence.holds} spaces with {evidence.states:,} states"
    if evidence.unsearched and not evidence.contradictions:
        yield f"  explored: not checked; searches are missing for {', '.join(evidence.unsearched)}"
    for contradiction in evidence.contradictions:
        yield f"  explored: {contradiction}"
    if clause.properties:
        yield f"  violated on purpose: {evidence.violated} times"
    tests = f"{evidence.passed} passed, {evidence.failed} failed, {evidence.silent} not in it; {evidence.cases} cases"
    yield f"  tests of the last run: {tests if evidence.ran else 'not checked'}"
    yield f"  verdict: {evidence.verdict}"


def to_markdown(reviewed: Sequence[Reviewed]) -> str:
    rows = ([cell.replace("|", "\\|") for cell in table_row(clause)] for clause in reviewed)
    details = ["\n".join(["", *detail_lines(clause)]) for clause in reviewed]
    return "\n".join(["# Requirements", "", markdown_table(HEADERS, rows), "", "```", *details, "```", ""])


def to_json(reviewed: Reviewed) -> dict[str, object]:
    clause, evidence = reviewed.clause, reviewed.evidence
    return {
        **asdict(clause),
        "protocol": clause.protocol.name if clause.properties else None,
        "places": {name: place and str(place) for name, place in reviewed.places.items()},
        "evidence": {**asdict(evidence), "gap": evidence.gap, "verdict": evidence.verdict},
    }
