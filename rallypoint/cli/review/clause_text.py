"""Reviewed clauses as text: a row of the table for each, or all its details."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import asdict

from rich.table import Table
from rich.text import Text

from rallypoint.cli.review.evidence import Reviewed
from rallypoint.cli.shared.console import coloured, markdown_table, table
from rallypoint.spec import clauses

HEADERS = ("clause", "statement", "property", "code", "explored", "violated on purpose", "tests passed", "verdict")
EVIDENCE_WIDTH = 23
TEXT_WIDTH = 100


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


def terminal_table(reviewed: Sequence[Reviewed]) -> Table:
    """Return the table in three columns. With all eight, a terminal has room for two words of a statement a line."""
    rows = []
    for name, statement, properties, code, explored, violated, tests, verdict in map(table_row, reviewed):
        names, facts = f"\ncode: {code}", f"\ntests passed: {tests}"
        if properties != "-":
            names = f"\nproperties: {properties}{names}"
            facts += f"\nexplored: {explored}\nviolated on purpose: {violated}"
        rows.append((name, Text.assemble(statement, "\n", (names, "dim")), Text.assemble(coloured(verdict), facts)))
    made = table("From each requirement to the code and back", ("clause", "statement", "evidence"), rows, lines=True)
    made.columns[2].width = EVIDENCE_WIDTH
    return made


def _paragraph(text: str) -> str:
    return textwrap.indent(textwrap.fill(text, TEXT_WIDTH, break_long_words=False, break_on_hyphens=False), "  ")


def detail_lines(reviewed: Reviewed) -> Iterator[str]:
    """Yield the requirement, its formulas, the places of its code and tests, and its evidence."""
    clause, evidence = reviewed.clause, reviewed.evidence
    yield f"{clause.id}  {clause.api}" + (f", {clause.protocol.title}" if clause.properties else "")
    yield _paragraph(clause.statement)
    yield _paragraph(f"why: {clause.why}")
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
