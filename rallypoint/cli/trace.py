"""``rallypoint trace``: validate recorded runs against the protocol, both with the model and with TLC.

``watch.py`` has the other form of the command, which follows a running job.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import click

from rallypoint.cli.shared.diagrams import describe_items
from rallypoint.cli.shared.inspector import inspector_options
from rallypoint.cli.shared.options import file_option, json_option, write_json, write_text
from rallypoint.cli.watch import watch_job
from rallypoint.layers import additions
from rallypoint.model.errors import UnusableError
from rallypoint.model.text import printable
from rallypoint.model.verdicts import HOLDS
from rallypoint.spec.clauses import load_clauses
from rallypoint.spec.sequence import svg
from rallypoint.testing.traces import protocols
from rallypoint.testing.traces.files import Source, read_runs
from rallypoint.testing.traces.recorded import RecordedRun
from rallypoint.testing.traces.validation import Judged, Rejection, judge_runs

DRAWN = 60  # The diagram shows this many events before the rejected one.
RULES = ("recorded", "hardened", "upstream")


@click.command("trace")
@click.argument("files", nargs=-1, metavar="[FILE]...", type=click.Path(exists=True, path_type=Path))
@partial(inspector_options, is_endpoint_required=False)
@click.option("--run-id", help="The --rdzv-id of the job to watch. It is not needed if there is only one run.")
@click.option(
    "--rules",
    type=click.Choice(RULES),
    default="recorded",
    show_default=True,
    help="The protocol rules to validate against: those stored in the files (recorded), rallypoint's with all its "
    "fixes (hardened), or those of PyTorch's own handler (upstream).",
)
@file_option("--svg", "svg_file", "Draw the first rejected run, up to the rejected event, as a sequence diagram.")
@json_option
def command(files: tuple[Path, ...], rules: str, svg_file: Path | None, json_file: Path | None, **job: Any) -> int:
    """Validate the runs in FILE..., the files or folders that nodes with RALLYPOINT_TRACE=DIRECTORY have written.

    Each run is replayed in the model, and TLC looks for a behaviour of the specification that explains it. For a
    folder, TLC also validates the agents' decisions against Job.tla. The exit
    code is 0 if all runs hold, 1 if one is violated or could not be validated, and 2 if a FILE is not a trace.

    With --endpoint or --run-id in place of FILE..., watch a job of the backend etcd or rallypoint-etcd, and explain
    each change of its document by a step of the model. Nothing is written. The watch waits for a job that has not
    begun, and ends when the run is closed, at the first change that does not hold, or with Ctrl-C. The exit code is 0
    only if it holds, and 2 if the server or the run cannot be watched.
    """
    is_watch = job["endpoint"] is not None or job["run_id"] is not None
    if is_watch == bool(files):
        raise click.UsageError("Give either FILE..., or the --endpoint or --run-id of a job to watch")
    if is_watch:
        if svg_file is not None or rules != "recorded":
            raise click.UsageError("--rules and --svg are only for recorded runs")
        watched = watch_job(**job)
        write_json(json_file, watched)
        return int(watched["verdict"] != HOLDS)
    start = time.monotonic()
    decisions = [layer.Decisions(files) for layer in additions("cli", "trace")]
    judged = judge_runs([run.judged_by(rules) for run in read_runs(files)])
    for one in judged:
        for line in _describe_run(one):
            click.echo(printable(line))
    verdicts = [one.verdict for one in judged]
    events = sum(len(one.timeline.trace.items) for one in judged)
    counts = ", ".join(f"{verdicts.count(word)} {word}" for word in dict.fromkeys(verdicts))
    version = max((one.tlc.version for one in judged), default="")
    tool = f"; TLC {version}" if version else ""
    size = f"{_count(len(verdicts), 'run')}, {_count(events, 'event')}"
    click.echo(f"{size}: {counts}; {time.monotonic() - start:.1f} s{tool}")
    result: dict[str, Any] = {"runs": [_run_json(one) for one in judged], "tools": {"TLC": version}}
    for each in decisions:
        verdicts += each.judge(result, has_untraced_nodes=any(one.untraced for one in judged))
    if svg_file is not None:
        _draw(judged, svg_file)
    write_json(json_file, result)
    return int(any(verdict != HOLDS for verdict in verdicts))


def _count(number: int, singular: str, plural: str = "") -> str:
    return f"1 {singular}" if number == 1 else f"{number} {plural or singular + 's'}"


def _describe_run(judged: Judged) -> list[str]:
    """Return the lines that describe the validation of one run."""
    sources = judged.run.sources
    items = len(judged.timeline.trace.items)
    lines = [f"{judged.verdict}: {judged.run.root}, {_count(len(sources), 'file')}, {_count(items, 'event')}"]
    if judged.replayed is not None:
        expiries, writes = _count(judged.replayed.expiries, "expiry", "expiries"), _count(judged.replayed.lost, "write")
        lines[0] += f", {expiries} and {writes} without a reply inferred"
    for source in sources:
        if source.cut:
            lines.append(f"  {source.path}: the last line was cut off, it is left out")
        if source.unanswered:
            lines.append(f"  {source.path}: {_count(source.unanswered, 'request')} without a reply at its end")
    if judged.verdict != HOLDS and (other := judged.run.other_etcd) is not None:
        lines.append(f"  {other.path}: begun on another etcd, or on one that has lost its data; validate it separately")
    if judged.untraced:
        return [*lines, f"  {judged.model.reason}"]
    for name, judge in (("model", judged.model), ("TLC", judged.tlc)):
        lines.append(f"  {name}: {judge.verdict}{f' ({judge.reason})' if judge.reason else ''}")
        if judge.rejection is not None:
            lines += [f"    {text}" for text in _describe_rejection(judged, judge.rejection)]
    return lines


def _describe_rejection(judged: Judged, rejection: Rejection) -> list[str]:
    source, line = _find_line(judged, rejection)
    clauses = ", ".join(_violated_clauses(judged, rejection))
    lines = [f"{source.path}, line {line}: {rejection.found}", f"refused by: {rejection.guard}"]
    lines[1] += f" (clause {clauses})" if clauses else ""
    return [*lines, f"possible instead: {rejection.possible}"] if rejection.possible else lines


def _violated_clauses(judged: Judged, rejection: Rejection) -> list[str]:
    protocol = protocols.PROTOCOLS[protocols.of(judged.run.rules)]
    return rejection.clauses([clause for clause in load_clauses() if clause.protocol == protocol])


def _find_line(judged: Judged, rejection: Rejection) -> tuple[Source, int]:
    history, item = judged.timeline.sources[rejection.place]
    source = judged.run.sources[history]
    return source, source.lines[item]


def _draw(judged: Sequence[Judged], file: Path) -> None:
    rejected = next((one for one in judged if one.rejection is not None), None)
    if rejected is None or rejected.rejection is None:
        raise UnusableError("nothing to draw", "no run is rejected", "leave --svg out")
    source, line = _find_line(rejected, rejected.rejection)
    title = f"{source.path.name}, line {line}: refused by {rejected.rejection.guard}"
    run, rejection = rejected.run, rejected.rejection
    lanes = tuple(f"node {number}" for number in range(len(run.sources)))
    events = describe_items(RecordedRun("", run.rules, lanes, (*run.histories,), (), None), rejected.timeline)
    *before, refused = islice(events, max(0, rejection.place - DRAWN), rejection.place + 1)
    instead = f"{refused.reply} (refused by {rejection.guard}; possible: {rejection.possible or '-'})"
    write_text(file, svg(title, [*before, refused._replace(reply=instead, fault=True)]), "the drawing")


def _run_json(judged: Judged) -> dict[str, Any]:
    record: dict[str, Any] = {
        "root": judged.run.root,
        "verdict": judged.verdict,
        "files": [str(source.path) for source in judged.run.sources],
        "cut": [str(source.path) for source in judged.run.sources if source.cut],
        "events": len(judged.timeline.trace.items),
        "untraced": judged.untraced,
    }
    for name, judge in (("model", judged.model), ("tlc", judged.tlc)):
        record[name] = {"verdict": judge.verdict, "reason": judge.reason, "rejection": None}
        if (rejection := judge.rejection) is not None:
            source, line = _find_line(judged, rejection)
            record[name]["reason"] = f"{source.path}, line {line}: {rejection.found}"
            record[name]["rejection"] = {
                "file": str(source.path),
                "line": line,
                "found": rejection.found,
                "guard": rejection.guard,
                "clauses": _violated_clauses(judged, rejection),
                "possible": rejection.possible,
            }
    # Programs that read the results of v3 runs rely on this field.
    record["rejection"] = record["model"]["reason"] or None
    return record
