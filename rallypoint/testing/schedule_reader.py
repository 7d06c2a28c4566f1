"""Reads a saved schedule of any release, and refuses one that cannot be played."""

from __future__ import annotations

import json
from difflib import get_close_matches
from typing import Any, get_args

from rallypoint.impl.core.options import BACKENDS, parse_options
from rallypoint.layers import additions
from rallypoint.parsing import check_choice
from rallypoint.testing.cluster import Fault, FaultKind, HostKind, JobSpec, KillPoint, NodeKind
from rallypoint.testing.gates.faults import AGAIN, FAULTS, Symptom, split_faults
from rallypoint.testing.old_schedules import convert_old_schedule, convert_timed_steps, from_json
from rallypoint.testing.schedule import (
    FORMAT_VERSION,
    Begin,
    HandlerStep,
    Schedule,
    Start,
    Step,
)

MAX_NODES = 64
MAX_WORKERS = 16
MAX_SKIPPED = 1000
_FIELDS = {"version", "cluster", "job", "policies", "only", "steps"}
_BACKENDS_IN_OPTION_TABLE = {"rallypoint": "etcd", **{f"rallypoint-{name}": name for name in BACKENDS}}
_STEPS: dict[str, type[Step]] = {kind.__name__.lower(): kind for kind in get_args(Step)}


def load_schedule(text: str) -> Schedule:
    """Read a schedule in any of its stored formats. Raises ValueError."""
    data = json.loads(text)
    try:
        schedule = convert_old_schedule(from_json(data, dict, "the file")) or _read_schedule(data)
        _validate(schedule)
    except KeyError as error:
        raise ValueError(f"not the schedule of a job: {error} is unknown or missing") from None
    except (TypeError, AttributeError, IndexError) as error:
        raise ValueError(f"not the schedule of a job: {error}") from None
    return schedule


def _read_schedule(data: dict[str, Any]) -> Schedule:
    if data.get("version", FORMAT_VERSION) != FORMAT_VERSION:
        raise ValueError(f"version: this release reads version {FORMAT_VERSION}; use the one that wrote the schedule")
    for name in sorted(data.keys() - _FIELDS):  # Other fields are people's notes.
        for meant in get_close_matches(name, _FIELDS - {"version", *data}, n=1, cutoff=0.7):
            raise ValueError(f"{name!r:.40} is unknown: write {meant!r}")
    steps = []
    for index, step in enumerate(convert_timed_steps(from_json(data["steps"], list[dict[str, Any]], "steps"))):
        path = f"steps[{index}]"
        for name, value in from_json(step, dict, path).items():
            check_choice(name, _STEPS, path)
            steps.append(from_json(value, _STEPS[name], f"{path}.{name}"))
    check_choice(data["cluster"], ("simulated", "real"), "cluster")
    policies = from_json(data.get("policies", True), bool, "policies")
    only = from_json(data.get("only", []), tuple[str, ...], "only")
    job = from_json(data["job"], JobSpec, "job")
    return Schedule(job, tuple(steps), data["cluster"] == "simulated", policies, only)


def _validate(schedule: Schedule) -> None:
    if schedule.job.kind is NodeKind.FOREIGN_HANDLER:
        raise ValueError("job.kind: a schedule cannot say how to create a foreign handler")
    has_agents = schedule.job.kind is NodeKind.AGENT
    for index, step in enumerate(schedule.steps):
        if isinstance(step, Start) and (step.spec.kind is NodeKind.AGENT) != has_agents:
            raise ValueError(f"steps[{index}].start.spec.kind: a job has agents or bare handlers, as job.kind says")
        if has_agents and isinstance(step, HandlerStep):
            raise ValueError(f"steps[{index}]: this step is only for bare handlers")
        if isinstance(step, Fault) and not 1 <= step.exit_code <= 255:
            raise ValueError(f"steps[{index}].fault.exit_code: a worker fails with a code from 1 to 255")
    if has_agents:
        _validate_agents(schedule)
    else:
        _validate_handlers(schedule)
    if schedule.job.backend in _BACKENDS_IN_OPTION_TABLE:
        _validate_options(schedule)


def _validate_options(schedule: Schedule) -> None:
    """Raise ValueError if the job or one of its nodes has an invalid option.

    A node with an invalid option exits at once, which would look like a job that does not recover.
    """
    job = schedule.job
    confs = {"job.conf": job.conf}
    for index, step in enumerate(schedule.steps):
        if isinstance(step, Start) and step.spec.conf:
            confs[f"steps[{index}].start.spec.conf"] = {**job.conf, **step.spec.options}
    for path, conf in confs.items():
        try:
            options = parse_options(conf, _BACKENDS_IN_OPTION_TABLE[job.backend])
            for layer in additions("testing", "options"):
                layer.check_options(job, options)
        except ValueError as error:
            raise ValueError(f"{path}: {error}") from None


def _validate_handlers(schedule: Schedule) -> None:
    if schedule.is_simulated and schedule.job.backend == "rallypoint-c10d":
        raise ValueError('cluster: bare handlers need a "real" one, unless their store is etcd')
    if not 1 <= schedule.job.min_nodes <= min(schedule.job.max_nodes, MAX_NODES):
        raise ValueError(f"job.min_nodes: the minimum of a job is 1 to {MAX_NODES}, and not above its maximum")
    if not 1 <= schedule.job.workers <= MAX_WORKERS:
        raise ValueError(f"job.workers: a job has nodes of 1 to {MAX_WORKERS} workers")
    if schedule.job.store_members not in (1, 3):
        raise ValueError("job.store_members: etcd has 1 or 3 members")
    if schedule.job.endpoints not in (1, 2):
        raise ValueError("job.endpoints: a node has 1 or 2 endpoints")
    for index, step in enumerate(schedule.steps):
        if isinstance(step, Start) and step.spec.conf:
            raise ValueError(f"steps[{index}].start.spec.conf: all bare handlers have the options of job.conf")
        if isinstance(step, Begin):
            check_choice(step.losses, [symptom.value for symptom in Symptom], f"steps[{index}].begin.losses")
            if step.skipped > MAX_SKIPPED:
                raise ValueError(f"steps[{index}].begin.skipped: a fault lets at most {MAX_SKIPPED} requests pass")
            for text in split_faults(step.faults):
                check_choice(text, [*FAULTS, AGAIN], f"steps[{index}].begin.faults")
        if isinstance(step, Fault):
            path = f"steps[{index}].fault"
            check_choice(step.within or KillPoint.BEFORE, [point.value for point in KillPoint], f"{path}.within")
            if step.seconds and step.kind is not FaultKind.DELAY_REPLY:
                raise ValueError(f'{path}.seconds: the step "recover" ends the fault of a bare handler')
            if step.at_request and step.kind not in (FaultKind.KILL, FaultKind.LOSE_REPLY):
                raise ValueError(f'{path}.at_request: the step "advance" takes a bare handler to a request')


def _validate_agents(schedule: Schedule) -> None:
    if schedule.job.bug or schedule.job.store_members != 1:
        raise ValueError("job: bug and store_members are only for bare handlers")
    if schedule.job.endpoints != 1:
        raise ValueError("job.endpoints: this is only for bare handlers")
    if schedule.job.hosts is not HostKind.ORDINARY:
        raise ValueError("job.hosts: this is only for bare handlers")
    if schedule.job.workers != 1:
        raise ValueError('job.workers: this is only for bare handlers; give each "start" a spec with its workers')
    starts = {index: step for index, step in enumerate(schedule.steps) if isinstance(step, Start)}
    if not 1 <= schedule.job.max_nodes <= MAX_NODES:
        raise ValueError(f"job.max_nodes: a job has 1 to {MAX_NODES} nodes")
    if not 1 <= schedule.job.min_nodes <= schedule.job.max_nodes:
        raise ValueError("job.min_nodes: the minimum of a job is at least 1, and not above its maximum")
    if len(starts) > MAX_NODES:
        raise ValueError(f"steps: a job starts at most {MAX_NODES} nodes")
    for index, start in starts.items():
        if not 1 <= start.spec.workers <= MAX_WORKERS:
            raise ValueError(f"steps[{index}].start.spec.workers: a job has nodes of 1 to {MAX_WORKERS} workers")
