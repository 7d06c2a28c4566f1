"""``rallypoint review``: from each requirement to the code and back, with the evidence of the last run."""

from __future__ import annotations

import difflib
import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import datetime
from pathlib import Path
from xml.etree import ElementTree

import click

from rallypoint.cli.shared.console import markdown_table, table, wide_console
from rallypoint.cli.shared.options import FILE, file_option, json_option, write_json, write_text
from rallypoint.defects.scenarios import DEFECTS
from rallypoint.model.errors import UnusableError
from rallypoint.spec import clauses
from rallypoint.spec.clauses import Clause, Place
from rallypoint.tla.tools.manifest import Config, load_manifest

PASSED, FAILED, SKIPPED = "passed", "failed", "skipped"
Outcomes = Mapping[str, Counter[str]]
"""FILE::TEST -> how often it passed, failed, was skipped."""
Explored = Mapping[str, "Space"]
"""Configuration -> what its search said."""
LAST = clauses.ROOT / ".venv"
"""Where the last `make test CI=1` of this checkout has left what it said."""


@dataclass(frozen=True)
class Space:
    """What a search of one configuration said: its states (None: not counted), and the properties that it violates."""

    states: int | None
    violated: frozenset[str]


@dataclass(frozen=True)
class Evidence:
    """Of one clause. ``holds``, ``states``: searched spaces in which its properties hold, and their states in all;
    ``violated``: those, and defects of the track record, that violate it on purpose. ``passed`` and ``failed``: tests
    of the last run, ``cases`` how often they ran in all; ``silent``: tests that it did not contain, or skipped.
    ``ran``: there was a run of the tests."""

    holds: int
    states: int
    violated: int
    passed: int
    failed: int
    silent: int
    cases: int
    ran: bool

    @property
    def gap(self) -> str | None:
        """What is missing, None if nothing is."""
        if self.failed:
            return f"{self.failed} of its tests failed"
        hoped = 0 if self.ran else self.silent  # a run that was cut off is no evidence
        if not self.holds and not self.passed and not hoped:
            return "none of its tests ran" if self.silent else "nothing shows it"
        if not self.violated and not self.passed and not hoped:
            return "nothing shows that its check can catch a bug"
        return None


@dataclass(frozen=True)
class Reviewed:
    """A clause, where each of its names leads (None: nowhere), and its evidence."""

    clause: Clause
    places: Mapping[str, Place | None]
    evidence: Evidence


@click.command("review")
@click.argument("ids", metavar="[CLAUSE]...", nargs=-1)
@click.option(
    "--code", metavar="TEXT", help="Only clauses that name code or tests with this text, such as worker.reenter."
)
@click.option(
    "--tests",
    "results",
    type=FILE,
    help="The test results: the file of `pytest --junitxml FILE`. Default: the last `make test CI=1`.",
)
@click.option(
    "--explored",
    "searches",
    type=FILE,
    help="The search results: the file of `rallypoint explore --json FILE`. Default: as for --tests.",
)
@click.option("--fail-on-gaps", is_flag=True, help="Also exit with 1 if a clause has no evidence or a failed test.")
@file_option("--markdown", "markdown", "Write the matrix to this file as Markdown.")
@json_option
def command(
    ids: tuple[str, ...],
    code: str | None,
    results: Path | None,
    searches: Path | None,
    fail_on_gaps: bool,
    markdown: Path | None,
    json_file: Path | None,
) -> int:
    """Show each requirement: its TLA+ property, its predicate, its code, its tests and its evidence.

    A CLAUSE is an id of spec/clauses.toml, or a property such as FinalAllConfirmed; it is shown in full. The exit
    code is 1 if a property, function or test that a clause names does not exist.
    """
    chosen = _chosen(clauses.load_clauses(), ids, code)
    console = wide_console()
    results, searches = results or _last("tests.xml"), searches or _last("explored.json")
    manifest, outcomes = load_manifest(), _outcomes(results) if results else None
    explored = _explored(searches) if searches else None
    reviewed = [review(clause, manifest, outcomes, explored) for clause in chosen]
    if ids:
        for one in reviewed:
            console.print("\n".join(_lines(one)))
    else:
        console.print(table("From each requirement to the code and back", HEADERS, map(_cells, reviewed), lines=True))
    lost = [f"{one.clause.id}: {name} not found" for one in reviewed for name, at in one.places.items() if not at]
    gaps = [f"{one.clause.id}: {one.evidence.gap}" for one in reviewed if one.evidence.gap]
    for line in [*lost, *gaps]:
        console.print(line, style="bold red")
    console.print(f"{len(reviewed)} clauses, {len(lost)} names not found, {len(gaps)} gaps")
    console.print(f"searches: {_dated(searches) or 'as the manifest expects them (--explored FILE has a run)'}")
    console.print(f"tests: {_dated(results) or 'not checked (run `make test CI=1`, or give --tests FILE)'}")
    if markdown:
        write_text(markdown, _markdown(reviewed), "the matrix")
    write_json(json_file, {"clauses": [_described(one) for one in reviewed], "unresolved": lost, "gaps": gaps})
    return int(bool(lost) or (fail_on_gaps and bool(gaps)))


def _last(name: str) -> Path | None:
    return LAST / name if (LAST / name).is_file() else None


def _dated(file: Path | None) -> str:
    return f"{file}, {datetime.fromtimestamp(file.stat().st_mtime):%Y-%m-%d %H:%M}" if file else ""


def _chosen(known: Sequence[Clause], names: tuple[str, ...], code: str | None) -> list[Clause]:
    by_name: dict[str, list[Clause]] = {}
    for clause in known:
        for name in (clause.id, *clause.properties):
            by_name.setdefault(name, []).append(clause)
    for name in names:
        if name not in by_name:
            near = difflib.get_close_matches(name, by_name, n=1)
            todo = f"did you mean {near[0]}?" if near else "`rallypoint review` lists them"
            raise UnusableError(f"no clause or property {name!r}", f"there are {len(known)} clauses", todo)
    chosen = list({clause.id: clause for name in names for clause in by_name[name]}.values()) or list(known)
    if code is not None:
        wanted = code.replace(": ", ":")
        chosen = [
            clause
            for clause in chosen
            if any(wanted in name or wanted in clauses.spelled(name) for name in (*clause.code, *clause.tests))
        ]
        if not chosen:
            todo = "give a part of FILE:NAME or FILE::TEST, or MODULE.NAME"
            raise UnusableError(f"no clause names {code!r}", "spec/clauses.toml", todo)
    return chosen


def _outcomes(file: Path) -> Outcomes:
    todo = "write it with `pytest --junitxml FILE`"
    try:
        cases = ElementTree.parse(file).getroot().iter("testcase")
        found: dict[str, Counter[str]] = {}
        for case in cases:
            test = case.get("name", "").partition("[")[0]
            name = f"{case.get('classname', '').replace('.', '/')}.py::{test}"
            kinds = {child.tag for child in case}
            outcome = FAILED if kinds & {"failure", "error"} else SKIPPED if "skipped" in kinds else PASSED
            found.setdefault(name, Counter())[outcome] += 1
    except (ElementTree.ParseError, OSError) as error:
        raise UnusableError("no results of tests", f"{file}: {error}", todo) from error
    if not found:
        raise UnusableError("no results of tests", f"{file} names no test", todo)
    return found


def _explored(file: Path) -> Explored:
    todo = "write it with `rallypoint explore --json FILE`"
    try:
        said = json.loads(file.read_text(encoding="utf-8"))["configurations"]
        ended = [one for one in said if one["verdict"] in ("holds", "violated")]
        found = {one["name"]: Space(one["states"], frozenset(one["violations"])) for one in ended}
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise UnusableError("no results of searches", f"{file}: {error!r}", todo) from error
    if not found:
        raise UnusableError("no results of searches", f"{file} has none that ended", todo)
    return found


def review(
    clause: Clause, manifest: Iterable[Config], outcomes: Outcomes | None, explored: Explored | None = None
) -> Reviewed:
    """Look up all that a clause names. ``outcomes``, ``explored``: None if no tests, no searches were run."""
    places: dict[str, Place | None] = {}
    for name in clause.properties:
        places[f"TLA+ {name}"] = clauses.in_tla(name, clause.protocol)
        places[f"predicate {name}"] = clauses.predicate(name, clause.protocol)
    places.update({name: clauses.code(name) for name in (*clause.code, *clause.tests)})
    places.update({f"defect {name}": None for name in clause.defects if name not in DEFECTS})
    names = set(clause.properties)
    about = [config for config in manifest if names & {*config.invariants, *config.properties}]
    if explored is None:
        explored = {it.name: Space(it.counts.states, frozenset(filter(None, [it.expected.property]))) for it in about}
    spaces = [explored.get(one.name) for one in about]
    held = [space for space in spaces if space and not space.violated]
    broken = [space for space in spaces if space and names & space.violated]
    counts = [Counter[str]() if outcomes is None else outcomes.get(test, Counter[str]()) for test in clause.tests]
    evidence = Evidence(
        holds=len(held),
        states=sum(space.states or 0 for space in held),
        violated=len(broken) + len(clause.defects),
        passed=sum(1 for count in counts if count[PASSED] and not count[FAILED]),
        failed=sum(1 for count in counts if count[FAILED]),
        silent=sum(1 for count in counts if not count[PASSED] and not count[FAILED]),
        cases=sum(count[PASSED] + count[FAILED] for count in counts),
        ran=outcomes is not None,
    )
    return Reviewed(clause, places, evidence)


def _cells(one: Reviewed) -> tuple[str, ...]:
    seen, clause = one.evidence, one.clause
    explored = f"{seen.holds} spaces, {seen.states:,} states" if seen.holds else "-"
    ran = f"{seen.passed} of {len(clause.tests)}" + (f", {seen.failed} failed" if seen.failed else "")
    ran += f" ({seen.cases} cases)" if seen.cases > seen.passed else ""
    return (
        clause.id,
        clause.statement,
        ", ".join(clause.properties) or "-",
        ", ".join(clause.code),
        explored,
        str(seen.violated),
        ran,
    )


HEADERS = ("clause", "statement", "property", "code", "explored", "violated on purpose", "tests passed")


def _lines(one: Reviewed) -> Iterator[str]:
    clause, seen = one.clause, one.evidence
    yield f"{clause.id}  {clause.api}"
    yield f"  {clause.statement}"
    yield f"  why: {clause.why}"
    for name in clause.sources:
        yield f"  from: {clauses.source(name)}"
    for name, place in one.places.items():
        yield f"  {name.partition('::')[2] or name}  {place or 'not found'}"
    for name in clause.defects:
        yield f"  defect {name}  rallypoint defects {name}"
    yield f"  explored: holds in {seen.holds} spaces with {seen.states:,} states"
    yield f"  violated on purpose: {seen.violated} times"
    tests = f"{seen.passed} passed, {seen.failed} failed, {seen.silent} not in it"
    yield f"  tests of the last run: {tests}; {seen.cases} cases"


def _markdown(reviewed: Sequence[Reviewed]) -> str:
    rows = ([cell.replace("|", "\\|") for cell in _cells(one)] for one in reviewed)
    details = ["\n".join(["", *_lines(one)]) for one in reviewed]
    return "\n".join(["# Requirements", "", markdown_table(HEADERS, rows), "", "```", *details, "```", ""])


def _described(one: Reviewed) -> dict[str, object]:
    places = {name: place and str(place) for name, place in one.places.items()}
    return {**asdict(one.clause), "places": places, "evidence": {**asdict(one.evidence), "gap": one.evidence.gap}}
