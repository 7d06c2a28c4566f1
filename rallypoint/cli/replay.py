"""``rallypoint replay``: run a job or a walk again, from the schedule that a failure has printed or saved."""

from __future__ import annotations

import json
import re
from dataclasses import asdict
from importlib import import_module
from pathlib import Path
from typing import Any

import click

from rallypoint.cli.shared.options import FILE, json_option, write_json
from rallypoint.layers import additions
from rallypoint.model.errors import UnusableError
from rallypoint.model.text import printable
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED
from rallypoint.testing.cluster import NodeKind
from rallypoint.testing.handlers.checker import HANDLER_INVARIANTS
from rallypoint.testing.handlers.registry import PROTOCOLS
from rallypoint.testing.handlers.session import replay_handlers
from rallypoint.testing.handlers.subclasses import find_bugs
from rallypoint.testing.model_walks import paths, walks
from rallypoint.testing.model_walks.paths import ModelPath
from rallypoint.testing.model_walks.walks import Walk
from rallypoint.testing.results import Violation, defect_of, describe_count
from rallypoint.testing.schedule import Schedule, Start
from rallypoint.testing.schedule_reader import load_schedule

LONGEST = 1 << 20  # The largest schedule in bytes. A generated one has fewer than a thousand.
SIZES = {
    **{"examples": "examples", "processes": "processes", "kills": "kills", "groups_formed": "groups"},
    **{"requests_replayed": "requests replayed", "expiries": "expiries replayed"},
}
"""The counts that are fields of their own in the JSON."""


@click.command("replay")
@click.argument("file", type=FILE)
@click.option("--launcher", default="", help="For a whole job of real agents: a command in place of torchrun.")
@click.option("--endpoint", default="", help="For such a job: a store that is already running.")
@click.option("--device", type=click.Choice(["cpu", "npu"]), help="For such a job: workers use gloo, or hccl.")
@json_option
def command(
    file: Path, json_file: Path | None, launcher: str = "", endpoint: str = "", device: str | None = None
) -> int:
    """Run the schedule in FILE again, and check the invariants.

    FILE is a schedule that a failed test has saved, the message of a failure with its line "schedule:", or a path that
    you have saved in `rallypoint explore --serve`. A simulated job repeats exactly, and all others run with real
    processes. For a whole job, the logs of all nodes are shown in one timeline.

    The exit code is 0 if they hold, 1 if one is violated or none was checked, and 2 if FILE is not a schedule or cannot
    be run here.
    """
    written, schedule = read(file)
    if (launcher or endpoint or device) and not (
        isinstance(schedule, Schedule) and schedule.job.kind is NodeKind.AGENT and not schedule.is_simulated
    ):
        raise click.UsageError("--launcher, --endpoint and --device are only for a whole job of real agents")
    if not isinstance(schedule, Schedule):
        size, result = _replay_walk(schedule)
    elif schedule.job.kind is not NodeKind.AGENT:
        size, result = _replay_handlers(schedule)
    elif layers := additions("cli", "replay"):
        size, result = layers[0].replay_job(schedule, launcher, endpoint, device or "")
    else:
        raise UnusableError("cannot run the schedule", "it is that of a whole job", "install rallypoint with its agent")
    click.echo(f"{result['verdict']}: {size}, {result['seconds']:.1f} s")
    if result["failure"] is not None:
        click.echo(printable(result["failure"], "\n"))
    write_json(json_file, {"schedule": written, **result})
    return int(result["verdict"] != HOLDS)


def _replay_handlers(schedule: Schedule) -> tuple[str, dict[str, Any]]:
    result = replay_handlers(schedule)
    violation = next(iter(result.violations), None)
    if violation:
        click.echo(printable(violation.timeline, "\n"))
    found = {
        "verdict": result.verdict_of_only(schedule.only),
        "failure": str(violation or result.failure) or None,
        "finding": violation and _finding(violation),
        "counts": dict(result.counts),
        "seconds": result.seconds,
        **{field: result.counts[name] for field, name in SIZES.items()},
    }
    return result.size, found


def _finding(violation: Violation) -> dict[str, str]:
    defect = defect_of(violation)
    text = violation.evidence.removesuffix(f" [{defect}]")
    blame = "ours" if violation.schedule.job.kind is NodeKind.HANDLER else "upstream"
    return {"judge": violation.invariant, "text": text, "blame": blame, "defect": defect}


def _replay_walk(walk: Walk | ModelPath) -> tuple[str, dict[str, Any]]:
    result = walks.replay_walk(walk) if isinstance(walk, Walk) else walks.replay_path(walk)
    if result.verdict == NOT_CHECKED:
        raise UnusableError("cannot run the walk", str(result.failure), "`rallypoint doctor` may help")
    found = {name: getattr(result, name) for name in ("verdict", "walks", "steps", "seconds", "failure")}
    size = f"{describe_count(result.walks, 'walks')}, {describe_count(result.steps, 'steps')}"
    return size, {"schedule": asdict(walk), **found}


def read(file: Path) -> tuple[Any, Schedule | Walk | ModelPath]:
    """Return the JSON in a file, and the schedule that it describes. Raises UnusableError if it is none."""
    todo = "name a file with one line of JSON, as a failed test or `rallypoint simulate` saves or prints it"
    try:
        with file.open("rb") as stream:
            data = stream.read(LONGEST + 1)
        if len(data) > LONGEST:
            raise ValueError(f"not a schedule: more than {LONGEST} bytes")
        text = data.decode(json.detect_encoding(data))
        if line := re.search(r"(?m)^[^{\n]*\bschedule: *(\{.*)", text):
            text = line[1]
        return json.loads(text), _parse_schedule(text)
    except (OSError, ValueError, RecursionError) as error:
        raise UnusableError("cannot read the schedule", f"{file}: {error}", todo) from error


def _parse_schedule(text: str) -> Schedule | Walk | ModelPath:
    """Parse a schedule of any kind. Raises ValueError if it is none."""
    data = json.loads(text)
    if isinstance(data, dict) and "steps" not in data and data.keys() & {"path", "walk"}:
        return paths.loads(text) if "path" in data else walks.loads(text)
    schedule = load_schedule(text)
    if schedule.job.kind is not NodeKind.AGENT:
        _check_handlers_exist(schedule)
    return schedule


def _check_handlers_exist(schedule: Schedule) -> None:
    job = schedule.job
    if job.backend not in PROTOCOLS:
        raise ValueError(f"job.backend: {job.backend!r:.40} is unknown (known: {', '.join(PROTOCOLS)})")
    if job.bug and job.bug not in (bugs := import_module(find_bugs()).FAULTS):
        raise ValueError(f"job.bug: {job.bug!r:.40} is unknown (known: {', '.join(bugs)})")
    if unknown := set(schedule.only) - set(HANDLER_INVARIANTS):
        raise ValueError(f"only: {min(unknown)!r:.40} is no invariant of bare handlers")
    kinds = {step.spec.kind for step in schedule.steps if isinstance(step, Start)}
    if NodeKind.PYTORCH_HANDLER in kinds and not PROTOCOLS[job.backend].has_pytorch_handler:
        raise ValueError(f"PyTorch has no handler for {job.backend}")
    if NodeKind.PYTORCH_HANDLER_ON_OUR_BACKEND in kinds and job.backend != "rallypoint-etcd-v2":
        raise ValueError("job.backend: PyTorch's handler runs on our backend only with rallypoint-etcd-v2")
