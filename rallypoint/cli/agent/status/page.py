"""Draws the history of one job as a page that needs no other file and runs no script.

It uses no template engine, because a node that only runs jobs has none installed. ``_tag`` escapes every text.
"""

from __future__ import annotations

import html
import math
import re
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from importlib.resources import files

from rallypoint.agent.history.jobs import Job, Period, Round
from rallypoint.cli.agent.status import wording
from rallypoint.model.agent.job import FAILED, SUCCEEDED
from rallypoint.model.agent.job.history import STOPPED, UNKNOWN
from rallypoint.model.agent.job.time_lost import TimeLost
from rallypoint.model.core.node_ids import natural_key
from rallypoint.model.text import count_nodes, list_names, printable

MAX_LANES = 48
OPEN_ROUNDS = 25
MAX_ROUNDS = 1000
# The timeline's resolution. A period shorter than one column gets no bar, because a bar would exaggerate it.
COLUMNS = 500
MAX_TICKS = 6
TICK_STEPS_S = (1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200, 86400)
ROUND_LABEL_PERCENT = 7
HEADLINES = {STOPPED: "was stopped by an operator", UNKNOWN: "has ended without a known outcome"}
KINDS = {
    "training": "training",
    "unseen": "running, progress not seen",
    "standstill": "standing still",
    "stalled": "noticing and regrouping",
    "starting": "starting again",
    "launch": "first start",
    "waiting": "waiting or standby",
    "unknown": "not recorded",
}


class _Markup(str):
    """A text that is HTML already."""

    __slots__ = ()


def _tag(name: str, *content: str, **attributes: str) -> _Markup:
    """Return an HTML element. ``name`` may be followed by classes, as in "p.soft"."""
    name, *classes = name.split(".")
    attributes |= {"class": " ".join(classes)} if classes else {}
    listed = "".join(f' {key.replace("_", "-")}="{_escape(value)}"' for key, value in attributes.items())
    return _Markup(f"<{name}{listed}>{''.join(map(_escape, content))}</{name}>")


def _escape(text: str) -> str:
    return text if isinstance(text, _Markup) else html.escape(printable(text))


def draw_page(job: Job, others: Sequence[Job] = ()) -> str:
    """Return the page of a job. It also names the ``others`` whose history is in the same folders."""
    pages = files("rallypoint.cli") / "pages"
    style = "".join((pages / name).read_text(encoding="utf-8") for name in ("base.css", "history.css"))
    activity = "stands still" if job.stands_still else "is running"
    headline = f"Run “{job.run_id}” {HEADLINES.get(job.ending, f'has {job.ending}') if job.ending else activity}"
    mood = {SUCCEEDED: ".good", FAILED: ".bad", UNKNOWN: ".bad"}.get(job.ending, "")
    dates = f"{_date(job.began)} to {_date(job.ended)} {time.strftime('%Z', time.localtime(job.ended))}"
    state = wording.describe_state_without_total(job)
    header = _tag(
        f"header{mood}",
        _tag("p.soft", f"rallypoint · job {job.job_id} · {dates}"),
        _tag("h1", headline),
        _tag("p.state", state[:1].upper() + state[1:]),
        _tag("p.soft", f"Last progress: {wording.describe_progress(job)}"),
        *(_tag("p.soft", line) for line in (_date_final_failure(job), _name_others(others)) if line),
    )
    body = _tag("main", header, _draw_figures(job), _draw_timeline(job), _draw_hosts(job), _draw_rounds(job))
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        """<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">"""
        f"{_tag('title', headline)}<style>{style}</style></head><body>{body}</body></html>\n"
    )


def _date_final_failure(job: Job) -> str:
    return f"Last failure: {_date(_find_failure_time(job.rounds[-1]))}" if job.rounds and job.final_failures else ""


def _name_others(others: Sequence[Job]) -> str:
    names = list_names([f"{job.job_id} (run “{job.run_id}”, {_date(job.began)})" for job in reversed(others)])
    return f"Other jobs in this history, which --run-id selects: {names}" if others else ""


def _find_failure_time(round: Round) -> float:
    """Return when the failures that have ended this round happened, as far as the history knows."""
    return round.stalled_at or (round.periods[-1].end if round.periods else round.started)


def _keep_units(text: str) -> str:
    """Allow no line break inside a duration."""
    return re.sub(r"(?<=\d) (?=(s|min|h|d)\b)|(?<=\bmin) |(?<=\b[hd]) ", "\N{NO-BREAK SPACE}", text)


def _date(moment: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(moment))


def _draw_figures(job: Job) -> _Markup:
    measured = [round.lost for round in job.rounds if round.lost is not None]
    parts = {
        "noticing": sum(it.noticing_s or it.silence_s for it in measured),
        "regrouping": sum(it.regrouping_s for it in measured),
        "starting": sum(it.starting_s or 0 for it in measured),
        "since the last progress": job.unresolved_s,
    }
    split = ", ".join(f"{name} {wording.describe_duration(seconds)}" for name, seconds in parts.items() if seconds)
    sizes = [round.size for round in job.rounds] or [0]
    size = count_nodes(max(sizes)) if min(sizes) == max(sizes) else f"{min(sizes)} to {max(sizes)} nodes"
    whole, launch = map(wording.describe_duration, (job.ended - job.began, job.seconds_in("launch")))
    restarts = job.rounds[-1].restarts if job.rounds else 0
    figures = (
        ("Training", wording.describe_share(job), f"of {whole}; the first start took {launch}"),
        ("Time lost", wording.describe_time_lost(job.time_lost), split or "no interruption"),
        ("Rounds", f"{len(job.rounds):,}", f"with {size}"),
        ("Failures", f"{sum(it.times for it in job.failures):,}", f"restarts used: {restarts}"),
    )
    cards = (
        _tag("div", _tag("dt", name), _tag("dd.figure", it), _tag("dd.soft", _keep_units(note)))
        for name, it, note in figures
    )
    notes = [_tag("p.soft", wording.UNSEEN)] if job.seconds_in("unseen") else []
    return _tag("section", _tag("dl.figures", *cards), *notes)


# --- the timeline -----------------------------------------------------------------------------------------------------


def _percent(job: Job, moment: float) -> float:
    return 100 * min(1.0, max(0.0, (moment - job.began) / max(job.ended - job.began, 1e-3)))


def _draw_timeline(job: Job) -> _Markup:
    lanes, waits, marks = _find_lanes(job), _find_waits(job), _find_marks(job)
    names = sorted(lanes.keys() | waits.keys() | marks.keys(), key=natural_key)
    shown = set(sorted(names, key=lambda name: -len(marks.get(name, ())))[:MAX_LANES])
    rows = [
        _draw_row("round", _draw_round_labels(job), ".labels"),
        _draw_row("job", [*_draw_bars(job, job.periods), *_draw_brief_stalls(job)], ".job"),
    ]
    for name in filter(shown.__contains__, names):
        bars = [_draw_bar(job, "waiting", *wait) for wait in waits.get(name, ())]
        bars += _draw_bars(job, lanes.get(name, ()))
        crosses = {round(_percent(job, moment), 1): text for moment, text in marks.get(name, ())}
        bars += [_tag("b", "✕", style=f"left:{left}%", title=text) for left, text in crosses.items()]
        rows.append(_draw_row(name, bars))
    rows.append(_draw_row("", _draw_ticks(job), ".labels.ticks"))
    kinds = {period.kind for period in job.periods} | {"waiting"}
    legend = [_tag("li", _tag(f"i.{kind}"), text) for kind, text in KINDS.items() if kind in kinds]
    legend += [_tag("li", _tag("b", "✕"), "failure")] if marks else []
    more = f"These are {len(shown)} of {len(names):,} nodes, among them those that have failed most."
    return _tag(
        "section",
        _tag("h2", "Timeline"),
        _tag("div.timeline", *rows, role="img", aria_label="The nodes over time. The table of rounds has the facts."),
        _tag("ul.legend", *legend),
        *(_tag("p.soft", line) for line in wording.list_departures(job)),
        *([_tag("p.soft", more)] if len(shown) < len(names) else []),
    )


def _find_lanes(job: Job) -> dict[str, list[Period]]:
    """Return each node's periods as a member. If it is not in the next round, they end when training stops."""
    lanes: dict[str, list[Period]] = defaultdict(list)
    for round, following in zip(job.rounds, [*job.rounds[1:], None], strict=False):
        before_stall = [period for period in round.periods if period.kind not in ("stalled", "unknown")]
        lost = {it.node for it in job.final_failures if it.kind == "lost"}
        for agent in round.ranks:
            stays = agent in following.ranks if following else job.names[agent] not in lost
            lanes[job.names[agent]] += round.periods if stays else before_stall
    return lanes


def _find_waits(job: Job) -> dict[str, list[tuple[float, float]]]:
    """Return when each node's agents were alive. The bars of their periods as members cover parts of these spans."""
    waits = defaultdict(list)
    for agent, node in job.nodes.items():
        if node.first_sign is not None and node.last_sign is not None:
            waits[job.names[agent]].append((node.first_sign, node.last_sign))
    return waits


def _find_marks(job: Job) -> dict[str, list[tuple[float, str]]]:
    """Return the time and the description of each node's failures."""
    marks, names = defaultdict(list), set(job.names.values())
    sequels = [(round.failures, wording.describe_causes(job, round)) for round in job.rounds[1:]]
    for round, (failures, text) in zip(job.rounds, [*sequels, (job.final_failures, job.summary)], strict=False):
        moment = _find_failure_time(round)
        for failure in failures:
            marks[failure.node if failure.node in names else failure.host].append((moment, f"{_date(moment)}: {text}"))
    return marks


def _draw_row(name: str, content: Iterable[_Markup], classes: str = "") -> _Markup:
    return _tag(f"div.row{classes}", _tag("span.name", name, title=name), _tag("div.track", *content))


def _draw_bars(job: Job, periods: Iterable[Period]) -> list[_Markup]:
    column_s = (job.ended - job.began) / COLUMNS
    by_kind: dict[str, list[tuple[float, float]]] = defaultdict(list)
    for kind, start, end in periods:
        spans, tolerance_s = by_kind[kind], column_s if kind in ("training", "unseen") else 0.0
        spans.append((spans.pop()[0] if spans and start - spans[-1][1] <= tolerance_s else start, end))
    bars = ((kind, start, end) for kind, spans in by_kind.items() for start, end in spans)
    return [_draw_bar(job, kind, start, end) for kind, start, end in bars if end - start >= column_s]


def _draw_brief_stalls(job: Job) -> Iterator[_Markup]:
    """Yield a notch at the edge of the job's row for each stall that is too short for a bar."""
    column_s = (job.ended - job.began) / COLUMNS
    brief = (it.start for it in job.periods if it.kind == "stalled" and it.end - it.start < column_s)
    for left in sorted({round(_percent(job, moment), 1) for moment in brief}):
        yield _tag("i.stalled.brief", style=f"left:{left}%")


def _draw_bar(job: Job, kind: str, start: float, end: float) -> _Markup:
    left, right = _percent(job, start), _percent(job, end)
    title = f"{KINDS[kind]}: {_date(start)}, for {wording.describe_duration(end - start)}"
    if kind == "waiting":
        title = f"the agent ran from {_date(start)} to {_date(end)}"
    return _tag(f"i.{kind}", style=f"left:{left:.2f}%;width:{right - left:.2f}%", title=title)


def _draw_round_labels(job: Job) -> Iterator[_Markup]:
    free_from = 0.0
    for round in job.rounds:
        if free_from <= (left := _percent(job, round.started)) < 100 - ROUND_LABEL_PERCENT / 2:
            free_from = left + ROUND_LABEL_PERCENT + len(str(round.number))
            yield _tag("span", str(round.number), style=f"left:{left:.2f}%")


def _draw_ticks(job: Job) -> Iterator[_Markup]:
    least_s, day_s = (job.ended - job.began) / MAX_TICKS, TICK_STEPS_S[-1]
    step_s = next((step for step in TICK_STEPS_S if step >= least_s), day_s * math.ceil(least_s / day_s))
    form = "%H:%M:%S" if step_s < 60 else "%H:%M" if step_s < day_s / 4 else "%a %H:%M" if step_s < day_s else "%b %d"
    moment = job.began + -(job.began + time.localtime(job.began).tm_gmtoff) % step_s
    while (left := _percent(job, moment)) < 92:
        yield _tag("span", time.strftime(form, time.localtime(round(moment))), style=f"left:{left:.2f}%")
        moment += step_s


# --- the tables -------------------------------------------------------------------------------------------------------


def _draw_hosts(job: Job) -> _Markup:
    hosts = wording.rank_hosts(job.failures)
    cost: Counter[str] = Counter()
    pending: set[str] = set()
    partly_seen: set[str] = set()
    for round in job.rounds:
        pending |= {failure.host for failure in round.failures}
        if round.lost is not None:
            cost.update(dict.fromkeys(pending, int(1000 * round.lost.total.seconds)))
            partly_seen |= set() if round.lost.total.is_complete else pending
            pending = set()
    cost.update(dict.fromkeys(pending | {it.host for it in job.final_failures}, int(1000 * job.unresolved_s)))
    rows = [
        _tag(
            "tr",
            _tag("th", host, scope="row"),
            _tag("td.count", _tag("span", str(times)), _tag("i", style=f"width:{70 * times / hosts[0][1]:.0f}%")),
            _tag("td.wide", kinds),
            _tag("td.lost", wording.describe_time_lost(TimeLost(cost[host] / 1000, host not in partly_seen))),
        )
        for host, times, kinds in hosts[: wording.MAX_HOSTS]
    ]
    content = [
        _draw_table(("Host", "Failures", "What happened", "Time lost"), rows) if rows else _tag("p.soft", "None.")
    ]
    if len(hosts) > wording.MAX_HOSTS:
        content.append(_tag("p.soft", f"--json FILE has all {len(hosts)} hosts that have failed."))
    return _tag("section", _tag("h2", "Hosts that failed most"), *content)


def _draw_rounds(job: Job) -> _Markup:
    heads = "Round", "Began", "Nodes", "Cause", "Time lost before it"
    pairs = list(zip([None, *job.rounds], job.rounds, strict=False))
    rows = [_draw_round(job, before, round) for before, round in reversed(pairs[-MAX_ROUNDS:])]
    content = [_draw_table(heads, rows[:OPEN_ROUNDS]) if rows else _tag("p.soft", "No round has formed.")]
    if earlier := rows[OPEN_ROUNDS:]:
        content.append(_tag("details", _tag("summary", f"{len(earlier)} earlier rounds"), _draw_table(heads, earlier)))
    if len(job.rounds) > MAX_ROUNDS:
        content.append(_tag("p.soft", f"--json FILE has all {len(job.rounds):,} rounds."))
    return _tag("section", _tag("h2", "Rounds"), *content)


def _draw_round(job: Job, before: Round | None, round: Round) -> _Markup:
    lost = round.lost
    parts = (
        ()
        if lost is None
        else (wording.describe_time_lost(lost.total), _tag("small", _keep_units(lost.describe_parts())))
    )
    day, hour = _date(round.started).split()
    failed = [_tag("small", f"at {_date(_find_failure_time(before))}")] if before and round.failures else []
    return _tag(
        "tr",
        _tag("th.round", str(round.number), scope="row"),
        _tag("td.time", hour, _tag("small", day)),
        _tag("td.nodes", count_nodes(round.size), _tag("small", list_names(wording.list_members(job, round)))),
        _tag("td.wide", wording.describe_causes(job, round), *failed),
        _tag("td.lost", *parts),
    )


def _draw_table(heads: Sequence[str], rows: Iterable[_Markup]) -> _Markup:
    return _tag("table", _tag("thead", _tag("tr", *(_tag("th", head) for head in heads))), _tag("tbody", *rows))
