"""``rallypoint review``: from each requirement to the code and back, with the evidence of the last run."""

from __future__ import annotations

import difflib
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from datetime import datetime
from importlib import import_module
from pathlib import Path
from types import ModuleType

import click
from rich.console import Console

from rallypoint.cli.review.clause_text import detail_lines, terminal_table, to_json, to_markdown
from rallypoint.cli.review.evidence import Outcomes, Reviewed, read_searches, review
from rallypoint.cli.shared.console import coloured, wide_console
from rallypoint.cli.shared.options import FILE, file_option, json_option, write_json, write_text
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec import clauses
from rallypoint.spec.clauses import Clause
from rallypoint.spec.protocols import MODELLED
from rallypoint.spec.sources import IS_CLONE, ROOT, put_clone_on_path
from rallypoint.tla.tools.manifest import load_manifest

LAST = ROOT / ".venv"
"""The folder in which `make test CI=1` leaves its result files."""


@click.command("review")
@click.argument("ids", metavar="[CLAUSE]...", nargs=-1)
@click.option(
    "--since",
    "revision",
    metavar="REV",
    help="Review the changes since this git revision, and run the checks that they concern.",
)
@click.option(
    "--all",
    "everything",
    is_flag=True,
    help="With --since, also run the long configurations and tests that the change concerns. This can take an hour.",
)
@click.option(
    "--accept",
    "accepted",
    multiple=True,
    metavar="NAME",
    help="With --since, accept that this promise of the revision becomes weaker. The report gives the names.",
)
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
@click.option("--fail-on-gaps", is_flag=True, help="Also exit with 1 if a clause is violated or not checked.")
@file_option("--markdown", "markdown", "Also write the report to this file as Markdown.")
@json_option
def command(
    ids: tuple[str, ...],
    revision: str | None,
    everything: bool,
    accepted: tuple[str, ...],
    code: str | None,
    results: Path | None,
    searches: Path | None,
    fail_on_gaps: bool,
    markdown: Path | None,
    json_file: Path | None,
) -> int:
    """Show each requirement: its TLA+ property, its predicate, its code, its tests and its evidence.

    A CLAUSE is an id of spec/clauses.toml, or a property such as RankUnique; it is shown in full. Evidence comes only
    from runs on today's sources. Without it, a clause is "not checked". The exit code is 1 if a property, function or
    test that a clause names does not exist.

    With --since, show the new requirements, the changed decisions beside their TLA+ definitions, and how the state
    graphs differ. The quick tests that execute the changed code run. A changed protocol is searched and compared with
    its specification, and its proof, random walks and a trace validation run. It must also keep the promises of the
    revision. The first failure ends the review. The exit code is then 1 unless every check has run and holds, and these
    checks have executed every changed line.
    """
    if revision is not None:
        if ids or code is not None or results or searches or fail_on_gaps:
            raise click.UsageError(
                "--since chooses its own clauses and checks: it takes only --all, --accept, --markdown, --json"
            )
        review_change = _import_review_of_changes().review_change
        return int(review_change(revision, markdown, json_file, accepted, everything=everything))
    if everything or accepted:
        raise click.UsageError(f"{'--all' if everything else '--accept'} needs --since")
    chosen = _chosen(clauses.load_clauses(), ids, code)
    console, manifest = wide_console(), load_manifest()
    results, searches = results or _last("tests.xml"), searches or _last("explored.json")
    outcomes = _read_tests(results) if results else None
    explored = read_searches(searches, manifest) if searches else None
    reviewed = [review(clause, manifest, outcomes, explored) for clause in chosen]
    if ids:
        console.print("\n\n".join("\n".join(detail_lines(item)) for item in reviewed), soft_wrap=True)
    else:
        console.print(terminal_table(reviewed))

    lost = [f"{item.clause.id}: {name} not found" for item in reviewed for name, at in item.places.items() if not at]
    gaps = [f"{item.clause.id}: {item.evidence.gap}" for item in reviewed if item.evidence.gap]
    for line in lost:
        console.print(line, style="bold red")
    _print_gaps(console, reviewed)
    console.print(f"searches: {_origin(searches, explored, 'run `rallypoint explore --json FILE` for --explored')}")
    how_to_test = "run `make test CI=1`, or give --tests FILE" if IS_CLONE else "run `make test CI=1` in a clone"
    console.print(f"tests: {_origin(results, outcomes, how_to_test)}")
    verdicts = Counter(item.evidence.verdict for item in reviewed)
    counts = f"{verdicts[HOLDS]} hold, {verdicts[VIOLATED]} violated, {verdicts[NOT_CHECKED]} not checked"
    console.print(f"{len(reviewed)} clauses, {len(lost)} names not found, {len(gaps)} gaps: {counts}")

    if markdown:
        write_text(markdown, to_markdown(reviewed), "the matrix")
    write_json(json_file, {"clauses": list(map(to_json, reviewed)), "unresolved": lost, "gaps": gaps})
    return 1 if lost or (fail_on_gaps and gaps) else 0


def _read_tests(file: Path) -> Outcomes:
    put_clone_on_path("rallypoint review --tests FILE")
    from tools.review.junit import read_tests

    return read_tests(file)


def _import_review_of_changes() -> ModuleType:
    put_clone_on_path("rallypoint review --since main")
    from tools.review.broken_code import explain

    try:  # The change may have broken any of these modules.
        for protocol in MODELLED:
            protocol.load()
        return import_module("tools.review.command")
    except Exception as error:
        raise explain(error, "the models cannot be loaded") from error


def _print_gaps(console: Console, reviewed: Sequence[Reviewed]) -> None:
    """Print one line for each reason, with all clauses that it applies to."""
    ids: dict[tuple[str, str], list[str]] = defaultdict(list)
    for item in reviewed:
        if item.evidence.gap:
            ids[item.evidence.verdict, item.evidence.gap].append(item.clause.id)
    for (verdict, gap), names in sorted(ids.items()):
        console.print(coloured(verdict, f"{verdict}: {', '.join(names)}: {gap}"))


def _last(name: str) -> Path | None:
    return LAST / name if (LAST / name).is_file() else None


def _origin(file: Path | None, current_results: Mapping[str, object] | None, todo: str) -> str:
    """Say which run the evidence comes from, or why there is none."""
    if file is None:
        return f"{NOT_CHECKED} ({todo})"
    run = f"{file}, {datetime.fromtimestamp(file.stat().st_mtime):%Y-%m-%d %H:%M}"
    if not current_results:
        return f"{NOT_CHECKED}, because the run was made from other sources ({run}; {todo})"
    return f"{len(current_results)} results from today's sources ({run})"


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
