"""``rallypoint status``: shows a live run to its operator, as text or as JSON.

``cli/shared/inspector.py`` reads the run, and ``report.py`` has what is said about it. This module lays that out.

The report shows less for a run of ``c10d`` or ``etcd-v2``, whether its nodes are PyTorch's or ours:

* ``missing`` is only a count, which can be too low if all nodes are PyTorch's. The id of such a node ends with
  ``/plain``.
* Heartbeats are compared with this machine's clock and PyTorch's timeout. Slower ones need ``--keep-alive-ttl``.
* The model does not validate these runs, so there is no table of next steps.
* The store of an old torch cannot list its runs, so the command then needs ``--run-id``.
* For a TCPStore on a port other than the default, the command takes longer, because it first looks for an etcd.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any, NoReturn

import click
from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from rallypoint.cli.agent.status import wording
from rallypoint.cli.agent.status.folders import show_folders
from rallypoint.cli.agent.status.report import MISSING, JobInspector, JobReport
from rallypoint.cli.shared.console import table, wide_console
from rallypoint.cli.shared.inspector import find_local_endpoint, inspector_options, no_such_run, only_run_id
from rallypoint.cli.shared.options import NEW_FOLDER, file_option, json_option, write_json
from rallypoint.cli.shared.report import Member, clock, span
from rallypoint.impl.etcd_options import OPTIONS
from rallypoint.model.agent.job.evidence import Failure
from rallypoint.model.agent.job.history import STOPPED, UNKNOWN
from rallypoint.model.agent.job.roster import RoundSummary
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd.forecast import PossibleStep
from rallypoint.model.text import printable

PERIOD = 0.5  # The seconds between two reads of --watch.
ROWS = 40  # The most nodes that the text lists. --json has all of them.
MAX_MISSING_ROWS = 10

MAX_DOCUMENT_LENGTH = 400


@click.command("status")
@click.argument("folders", nargs=-1, type=NEW_FOLDER, metavar="[LOG_DIR]...")
@partial(inspector_options, is_endpoint_required=False)
@click.option("--run-id", help="The id of the run: torchrun's --rdzv-id. It is not needed if there is only one run.")
@click.option("--watch", is_flag=True, help="Follow the run until Ctrl-C. Nothing is written to it.")
@click.option("--metrics", is_flag=True, help="Print metrics for Prometheus instead.")
@click.option(
    "--internals", is_flag=True, help="Add the protocol's own view: its state, node ids, leases and next steps."
)
@click.option(
    "--keep-alive-ttl",
    default=str(OPTIONS["keep_alive_ttl"].default),
    show_default=True,
    help="The run's keep_alive_ttl in seconds, to compute when each lease was renewed. "
    "On c10d and etcd-v2, it counts only if it is above PyTorch's 15 s.",
)
@json_option
@file_option("--html", "html_file", "With LOG_DIR: also draw the job's history as one page.")
def command(
    folders: tuple[Path, ...],
    run_id: str | None,
    json_file: Path | None,
    html_file: Path | None,
    **options: Any,
) -> int:
    """Show a run: its state, its missing nodes, its first failure, and what happens next.

    With LOG_DIR, show the history that the agents have written under torchrun's --log-dir, during the job or after it.
    Give several folders if each node has its own.

    The job's round is the "round N" of the log and the workers' RALLYPOINT_ROUND. Nodes have the names and
    ranks of the log.

    Without --run-id, this shows the only run, or lists the runs if there are several. The exit code is 0, or 1 if a
    run's document is invalid or in a state that the protocol cannot reach. It is 2 with one line on stderr if the
    server cannot be used, or has no such run. With --watch, it is 0 after Ctrl-C.
    """
    watch, metrics, endpoint = options.pop("watch"), options.pop("metrics"), options.pop("endpoint")
    internals = options.pop("internals")
    if folders:
        if watch or endpoint or internals:
            raise UnusableError(
                "unusable options", "--endpoint, --watch and --internals are for a store", "leave them or LOG_DIR out"
            )
        show_folders(folders, run_id, json_file, html_file, metrics=metrics)
        return 0
    if html_file is not None:
        raise UnusableError(
            "nothing to draw", "--html", "give the job's --log-dir: rallypoint status LOG_DIR --html FILE"
        )
    if watch and metrics:
        raise UnusableError("nothing to follow", "--watch", "leave out --metrics")
    if endpoint is None:
        endpoint = find_local_endpoint(run_id, **options)
    with closing(JobInspector(endpoint, **options)) as inspector:
        if not watch:
            return _show_once(inspector, run_id, json_file, metrics=metrics, internals=internals)
        followed_id = only_run_id(inspector, "nothing to follow") if run_id is None else run_id
        with suppress(KeyboardInterrupt), Live(console=wide_console(), auto_refresh=False) as live:
            _follow(inspector, followed_id, json_file, live, internals=internals)
        return 0


def _show_once(
    inspector: JobInspector, run_id: str | None, json_file: Path | None, *, metrics: bool, internals: bool
) -> int:
    """Print one run or all of them, and return the exit code."""
    if run_id is None:
        reports = inspector.reports(leases=metrics or json_file is not None)
    else:
        reports = {run_id: read_report(inspector, run_id)}
    if metrics:
        from rallypoint.cli.agent.status.metrics import exposition

        click.echo(exposition(reports), nl=False)
    elif run_id is not None:
        wide_console().print(_render_report(inspector, run_id, reports[run_id], internals=internals))
    elif len(reports) == 1 and not inspector.refused:
        [(only_id, summary)] = reports.items()
        report = _with_details(inspector, only_id, summary)
        wide_console().print(_render_report(inspector, only_id, report, internals=internals))
    else:
        _show_all(reports, inspector)
    if json_file:
        runs = {name: _report_json(inspector, name, report) for name, report in reports.items()}
        write_json(json_file, {"runs": runs} if run_id is None else runs[run_id])
    return 1 if any(report.doubts for report in reports.values()) else 0


def _with_details(inspector: JobInspector, run_id: str, summary: JobReport) -> JobReport:
    """Read a listed run again, with its leases and its job. If it cannot be read by its id, keep the summary."""
    with suppress(UnusableError):
        return inspector.report(run_id) or summary
    return summary


def read_report(inspector: JobInspector, run_id: str) -> JobReport:
    """Return the report of a run. Raises UnusableError if there is no such run."""
    report = inspector.report(run_id)
    if report is None:
        raise no_such_run(inspector, run_id)
    return report


def _show_all(reports: Mapping[str, JobReport], inspector: JobInspector) -> None:
    """Print one line per run. Runs that need attention come first: broken ones, then those with missing nodes."""
    rows = [("run", "state", "missing", "since")]
    for run_id in sorted(reports, key=lambda run_id: (not reports[run_id].doubts, not reports[run_id].missing)):
        report = reports[run_id]
        state = f"{report.state}: impossible state" if report.doubts and not report.broken else report.state
        missing = str(len(report.missing)) if report.missing else ""
        rows.append((run_id, state, missing, _time_of_day(report.since)))
    summary = "1 run" if len(reports) == 1 else f"{len(reports)} runs"
    inspector.show(rows, f"{summary}; --run-id shows one" if reports else summary)


# --- text and JSON ----------------------------------------------------------------------------------------------------


def _render_report(inspector: JobInspector, run_id: str, report: JobReport, *, internals: bool) -> Group:
    """Return the full report of one run: its facts, its nodes, and whether the model forbids its state."""
    parts: list[Table | Text] = [_facts_table(inspector, run_id, report)]
    if report.nodes:
        parts.append(_nodes_table(report))
    if internals:
        parts += _render_internals(report)
    if report.doubts:
        parts += [Text.assemble(("impossible state: ", "bold red"), printable(doubt)) for doubt in report.doubts]
        parts.append(Text(_advice(report), "bold"))
    return Group(*parts)


def _facts_table(inspector: JobInspector, run_id: str, report: JobReport) -> Table:
    """Return the head of a report: one labelled row for each fact that is known."""
    facts = Table.grid(padding=(0, 2))
    facts.add_row("run", printable(f"{run_id} (on {inspector.first.endpoint})"))
    facts.add_row("state", Text(printable(report.state), "bold"))
    for label, text in _job_rows(report):
        facts.add_row(label, text)
    if missing := report.missing_names:
        facts.add_row("missing", Text(_list_missing(missing), "bold red"))
    if report.awaited:
        facts.add_row("waiting for", printable(report.awaited_names))
    if report.since is not None:
        facts.add_row("since", f"{clock(report.since)}, for {span(time.time() - report.since)}")
    if report.then:
        facts.add_row("next", printable(report.then))
    if report.directory_left is not None:
        expires = f"all its keys expire in {report.directory_left} s (defect L-A)"
        facts.add_row("directory", f"a node of PyTorch has created it, so {expires}")
    return facts


def _list_missing(missing: Sequence[str]) -> str:
    lines = [printable(node) for node in missing[:MAX_MISSING_ROWS]]
    if len(missing) > MAX_MISSING_ROWS:
        lines.append(f"and {len(missing) - MAX_MISSING_ROWS} more (--json FILE has all)")
    return "\n".join(lines)


def _job_rows(report: JobReport) -> Iterator[tuple[str, Text]]:
    """Yield the rows about the job above the protocol, if the run has one."""
    record = report.record
    roster = report.roster
    if record is None:
        return
    size = f"nodes: {len(roster.members)} (largest {roster.largest_size}); restarts: {record.restarts}"
    phase = {STOPPED: "stopped by an operator", UNKNOWN: "without a known outcome"}.get(report.ending, record.phase)
    yield "job", Text(printable(f"round {record.round} {phase}; {size}"))
    if roster.time_lost.seconds:
        remark = f", without the start of round {record.round} (the job's --log-dir has that, too)"
        yield "time lost", Text(wording.describe_time_lost(roster.time_lost) + remark)
    if record.first_failure is not None:
        yield "first failure", Text(printable(_describe_failure(record.first_failure)), "bold red")
    if report.failures:
        yield "failures", Text(wording.list_failed_hosts(report.failures))
    yield "history", Text("\n".join(printable(f"{_time_of_day(it.started)} {it}") for it in roster.history))


def _nodes_table(report: JobReport) -> Table:
    """Return the table of nodes. If not all fit, missing nodes have priority, and members have the lowest."""
    urgent_first = sorted(enumerate(report.nodes), key=lambda pair: (pair[1].role != MISSING, pair[1].role == "member"))
    rows = (
        (name, "" if rank is None else str(rank), role, "" if ago is None else f"{ago:g} s ago")
        for _, (name, rank, role, ago) in sorted(urgent_first[:ROWS])
    )
    nodes = _table("nodes", ("node", "rank", "role", "last heartbeat"), rows)
    if len(report.nodes) > ROWS:
        nodes.caption = f"and {len(report.nodes) - ROWS} more (--json FILE has all)"
    return nodes


def _render_internals(report: JobReport) -> Iterator[Table | Text]:
    """Yield the protocol's own view, whose numbers and ranks differ from those of the job."""
    facts, document = Table.grid(padding=(0, 2)), report.document
    if len(document) >= MAX_DOCUMENT_LENGTH:
        document = f"{document[:MAX_DOCUMENT_LENGTH]}..."
    facts.add_row("protocol", printable(document))
    facts.add_row("keys", printable(report.directory))
    if report.missing:
        facts.add_row("missing", _list_missing(report.missing))
    yield facts
    if report.members:
        yield _members_table(report)
    if prospects := report.prospects():
        yield _table("what can happen next", ("who", "what", "when"), _forecast_rows(report, prospects))
    if report.doubts == ():
        yield Text("the model can be in this state", "green")


def _describe_failure(failure: Failure) -> str:
    return f"in round {failure.round}, {failure}"


def _time_of_day(seconds: float | None) -> str:
    """Format a time, or return "" if it is unknown or out of range, as it may be in a damaged roster."""
    with suppress(OverflowError, OSError, ValueError):
        return "" if seconds is None else clock(int(seconds))
    return ""


def _members_table(report: JobReport) -> Table:
    """Return the protocol's table of nodes. Lost ones come first, so that they are shown if the table is cut short."""
    shown = sorted(report.members, key=lambda member: member.alive)[:ROWS]
    rows = (
        (report.name_of(member.who), member.who, member.role, _describe_lease(member), _time_of_day(member.since))
        for member in shown
    )
    nodes = _table("nodes in the protocol", ("node", "protocol id", "protocol role", "lease", "joined at"), rows)
    if len(report.members) > ROWS:
        nodes.caption = f"and {len(report.members) - ROWS} more (--json FILE has all)"
    return nodes


def _table(title: str, heads: Sequence[str], rows: Iterator[Sequence[str]]) -> Table:
    return table(title, heads, (list(map(printable, row)) for row in rows), long_names=True)


def _describe_lease(member: Member) -> str:
    if member.ttl_left is None:
        return "none yet" if member.alive else "gone: it has left, or was lost"
    ago = "" if member.renewed_ago is None else f"renewed about {member.renewed_ago:g} s ago, "
    return f"{ago}{member.ttl_left} s left"


def _forecast_rows(report: JobReport, steps: Sequence[PossibleStep]) -> Iterator[tuple[str, str, str]]:
    """Yield the rows (who, what, when). Nodes with the same step share a row, as do expiries with the same effect."""

    def seconds_left(step: PossibleStep) -> int:
        return report.left.get(step.key or "", 0)

    actions = [step for step in steps if step.key is None]
    for what, alike in groupby(actions, key=lambda step: step.what):
        yield _join_names([step.who for step in alike]), what, ""
    expiries = [step for step in steps if step.key is not None]
    effects = set()
    for step in sorted(expiries, key=seconds_left):
        effect = step.what.rpartition(": ")[2]
        if effect not in effects:
            effects.add(effect)
            yield step.who, step.what, f"in {seconds_left(step)} s, unless it is renewed"


def _join_names(names: list[str]) -> str:
    return ", ".join(names) if len(names) < 4 else f"{names[0]}, {names[1]} and {len(names) - 2} more"


def _advice(report: JobReport) -> str:
    """Say what an impossible state means, and what to do about it."""
    if report.broken:
        return (
            "Nodes of this run get a RendezvousStateError. Another program has written to "
            f"{report.key}; once no node is left, remove that key."
        )
    return "Another program has written here, keys were lost, or this is a defect of PyTorch's handler."


def _report_json(inspector: JobInspector, run_id: str, report: JobReport) -> dict[str, Any]:
    """Return what ``--json`` writes for one run. Programs rely on these field names."""
    return {
        "run_id": run_id,
        "directory": report.directory,
        "endpoint": inspector.first.endpoint,
        "status": report.status,
        "state": report.state,
        "outcome": report.ended or None,
        "ending": report.ending or None,
        "missing": list(report.missing),
        "awaited": report.awaited,
        "since": report.since,
        "then": report.then,
        "text": report.text,
        "broken": bool(report.broken),
        "document_ttl_left": report.left.get(report.key),
        "written_index": report.written,
        "etcd_index": report.at,
        "directory_ttl_left": report.directory_left,
        "versions": report.versions,
        "members": [member._asdict() for member in report.members],
        "nodes": [row._asdict() for row in report.nodes],
        "next": [{**step._asdict(), "seconds": report.left.get(step.key or "")} for step in report.prospects()],
        "reachable": None if report.doubts is None else not report.doubts,
        "doubts": list(report.doubts or ()),
        "job": _job_json(report),
    }


def _job_json(report: JobReport) -> dict[str, Any] | None:
    if report.record is None:
        return None
    failure = report.record.first_failure
    return {
        "round": report.record.round,
        "phase": report.record.phase,
        "restarts": report.record.restarts,
        "first_failure": None if failure is None else {**failure._asdict(), "text": _describe_failure(failure)},
        "nodes": [member.label for member in report.roster.members],
        "largest_size": report.roster.largest_size,
        "total_down_s": report.roster.total_down_s,
        "time_lost_s": report.roster.time_lost.seconds,
        "failures": [{"host": it.host, "kind": it.kind, "times": it.times} for it in report.failures],
        "history": [_round_json(summary) for summary in report.roster.history],
    }


def _round_json(summary: RoundSummary) -> dict[str, Any]:
    fields = {name: value for name, value in summary._asdict().items() if name not in ("total_lost", "round_id")}
    failures = [{"host": it.host, "node": it.node, "kind": it.kind} for it in summary.failures]
    return {**fields, "failures": failures, "text": str(summary)}


# --- --watch ----------------------------------------------------------------------------------------------------------


def _follow(inspector: JobInspector, run_id: str, json_file: Path | None, live: Live, *, internals: bool) -> NoReturn:
    """Follow a run until Ctrl-C. A terminal is updated in place, and any other output gets one report per change."""
    console = live.console
    previous = object()
    while True:
        started = time.monotonic()
        try:
            report = inspector.report(run_id)
            message = f"waiting for a run '{run_id}' in {inspector.first.place}{inspector.unseen}"
        except UnusableError as error:
            report = None
            message = str(error)
        current = message if report is None else report.changes
        has_changed = current != previous
        previous = current
        if report is not None:
            if has_changed and json_file:
                write_json(json_file, _report_json(inspector, run_id, report))
            rendered = _render_report(inspector, run_id, report, internals=internals)
            shown = Group(Text(time.strftime("%H:%M:%S"), "dim"), rendered)
            if console.is_terminal:
                live.update(shown, refresh=True)
            elif has_changed:
                console.print(shown)
        elif has_changed:
            console.print(printable(f"{time.strftime('%H:%M:%S')} {message}"))
        time.sleep(max(0.0, started + PERIOD - time.monotonic()))
