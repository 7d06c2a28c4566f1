"""``rallypoint check --html FILE``: everything that a check has seen, as one page that needs no network.

This module computes the values for the template ``pages/report.html``. The diagrams come from ``spec/``.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import jinja2
from markupsafe import Markup
from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import PythonLexer

from rallypoint.cli.check.rows import KINDS, Row, Seen
from rallypoint.cli.check.summary import COLUMNS, headline, summary_cells
from rallypoint.cli.review.evidence import Reviewed, Space, review
from rallypoint.cli.shared.diagrams import run_events
from rallypoint.cli.shared.facts import facts, impersonal
from rallypoint.model.dynamic import worker as dynamic_worker
from rallypoint.model.etcd import system
from rallypoint.model.etcd import worker as etcd_worker
from rallypoint.model.etcd.document import TRANSITIONS
from rallypoint.model.etcd3 import worker as etcd3_worker
from rallypoint.spec.clauses import Place, load_clauses, text_at
from rallypoint.spec.sequence import STYLE, Event, figure
from rallypoint.spec.sources import ROOT
from rallypoint.spec.statechart import statechart
from rallypoint.testing.traces.recorded import RecordedRun
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.manifest import load_manifest

PAGES = Path(__file__).parents[1] / "pages"
ABOUT = {name: kind.about for name, kind in KINDS.items()}
DRAWN_RUNS = 60  # The most live runs on one page. Shrinking a failure produces many more.
MEASURED = ROOT / "docs/reference/benchmarks.md"  # Only a clone has this file.


def page(claims: Sequence[Row], boundary: Mapping[str, str], tools: Mapping[str, str], seen: Seen) -> str:
    """Render the whole page. ``boundary`` says what is proved, sampled, assumed and not checked."""
    parts: dict[str, list[Row]] = defaultdict(list)
    for claim in claims:
        parts[claim.part].append(replace(claim, detail=impersonal(claim.detail)))
    manifest = load_manifest()
    ended = [found for found in seen.spaces if found.complete or found.runs]
    searched = {found.config.name: Space(found.states, frozenset(found.runs)) for found in ended}
    reviewed = [review(clause, manifest, None, searched) for clause in load_clauses()]
    loader = jinja2.FileSystemLoader(PAGES)
    templates = jinja2.Environment(
        loader=loader, autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True, lstrip_blocks=True
    )
    templates.filters["inline_code"] = _inline_code
    return templates.get_template("report.html").render(
        style=Markup(STYLE),
        meeting=_highlight_comments((SPEC_DIR / "Meeting.tla").read_text(encoding="utf-8")),
        claims=claims,
        headline=headline(claims),
        columns=list(COLUMNS),
        summary=summary_cells(claims),
        parts=parts,
        about=ABOUT,
        good=sum(claim.verdict == "holds" for claim in claims),
        boundary=boundary,
        facts={**facts(), **tools},
        chart=Markup(statechart(TRANSITIONS, "The statuses of the rendezvous document and the steps between them")),
        transitions=TRANSITIONS,
        levels=[found for found in seen.spaces if found.levels and not found.runs],
        actions=list(_actions(seen)),
        kills=[(found, found.surprises()) for found in seen.spaces if found.config.expected.verdict == "violated"],
        counterexamples=[(found, name) for found in seen.spaces for name in found.runs],
        runs=[_describe_run(run) for run in _choose_runs(seen.runs)],
        clauses=reviewed,
        code=list(_code(reviewed)),
        plots=list(plots(MEASURED)),
        anchor=anchor,
        figure=figure,
    )


def _inline_code(text: str) -> Markup:
    """Return the text as HTML, in which each name in backticks is set as code."""
    return Markup(re.sub(r"`([^`]+)`", r"<code>\1</code>", str(Markup.escape(text))))


def _highlight_comments(module: str) -> Markup:
    """Return a TLA+ module as HTML, with its comments highlighted."""
    comments = re.compile(r"(\(\*.*?\*\)|\\\*.*?$)", re.S | re.M)
    return Markup(comments.sub(r'<span class="c1">\1</span>', str(Markup.escape(module))))


def anchor(*names: str) -> str:
    """Return an HTML id for these names."""
    return re.sub(r"[^\w.-]+", "-", "-".join(names))


# --- the state space --------------------------------------------------------------------------------------------------


def _actions(seen: Seen) -> Iterator[tuple[str, str, int, int, int, int]]:
    """Yield a row for each action.

    It has the action's name and purpose, the width of its bar, the number of the model's transitions and of the
    configurations that take it, and how often live runs have taken it.
    """
    tables: list[Mapping[Any, Any]] = [dynamic_worker.TABLE, etcd3_worker.TABLE, etcd_worker.TABLE, system.LINES]
    known = {row.action: row.about for table in tables for row in table.values()}
    taken = sum((Counter(found.actions) for found in seen.spaces), Counter[str]())
    live: Counter[str] = Counter()
    for kind, count in seen.kinds.items():
        live[re.split(" > | of ", kind)[0]] += count
    live |= Counter(getattr(item, "action", "") for run in seen.runs for history in run.histories for item in history)
    most = max(taken.values(), default=1)
    for action in dict.fromkeys([*known, *sorted(taken)]):
        share = round(100 * taken[action].bit_length() / most.bit_length())
        spaces = sum(action in found.actions for found in seen.spaces)
        yield action, known.get(action, "an event, or a fault"), share, taken[action], spaces, live[action]


# --- live runs --------------------------------------------------------------------------------------------------------


def _choose_runs(runs: Sequence[RecordedRun]) -> list[RecordedRun]:
    """Choose the runs to show. Failing ones come first, beginning with the last, which shrinking has made smallest."""
    failing = [one for one in runs if one.failure][::-1]
    return [*failing, *(one for one in runs if not one.failure)][:DRAWN_RUNS]


def _describe_run(run: RecordedRun) -> tuple[RecordedRun, list[Event], int, str]:
    """Return a run with its events, its number of nodes, and a description of its faults."""
    events = run_events(run)
    workers = len({event.worker for event in events if event.worker.startswith("node")})
    faults = Counter(event.action if not event.lost else "reply lost" for event in events if event.fault)
    description = ", ".join(f"{count} × {name}" if count > 1 else name for name, count in faults.items())
    return run._replace(failure=impersonal(run.failure or "")), events, workers, description


# --- requirements and code --------------------------------------------------------------------------------------------


def _code(reviewed: Iterable[Reviewed]) -> Iterator[dict[str, Any]]:
    """Yield every definition that a clause names, with its text and the clauses that name it."""
    naming: dict[Place, list[str]] = defaultdict(list)
    names: dict[Place, str] = {}
    for item in reviewed:
        for name, place in item.places.items():
            if place is not None:
                naming[place].append(item.clause.id)
                names[place] = name
    lexer, formatter = PythonLexer(), HtmlFormatter(nowrap=True)
    for place in sorted(names, key=lambda place: (place.file, place.line)):
        text = text_at(place)
        if place.file.endswith(".py"):
            text = Markup(highlight(text, lexer, formatter))
        yield {"name": names[place], "place": place, "text": text, "clauses": naming[place]}


def plots(page: Path) -> Iterator[dict[str, str]]:
    """Yield each plot of a page of the manual, with its caption. A page that does not exist has none."""
    text = page.read_text(encoding="utf-8") if page.is_file() else ""
    for about, place in re.findall(r"^!\[(.+?)\]\((.+?\.svg)\)$", text, re.M):
        yield {"about": about, "svg": (page.parent / place).read_text(encoding="utf-8")}
