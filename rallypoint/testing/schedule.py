"""What a test has done to one job, as data: saved with a failure, and read by ``rallypoint replay``."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping
from dataclasses import MISSING, dataclass, fields, is_dataclass
from difflib import get_close_matches
from enum import Enum
from typing import Any, TypeAlias, get_args, get_origin, get_type_hints

from rallypoint.impl.core.options import BACKENDS, parse_options
from rallypoint.model.job.rules import Rules
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, KillPoint, NodeKind, NodeSpec

FORMAT_VERSION = 2
MAX_NODES = 64
MAX_WORKERS = 16
MAX_SECONDS = 100_000
_FIELDS = {"version", "cluster", "job", "policies", "only", "steps"}
_BACKENDS_IN_OPTION_TABLE = {"rallypoint": "etcd", **{f"rallypoint-{name}": name for name in BACKENDS}}


@dataclass(frozen=True)
class Start:
    """Start a node."""

    name: str
    spec: NodeSpec = NodeSpec()  # noqa: RUF009


@dataclass(frozen=True)
class Wait:
    """Let time pass."""

    seconds: float


@dataclass(frozen=True)
class Settle:
    """Wait until all faults are over, and the job trains with all nodes that it has room for, or has ended.

    Meanwhile, start nodes as a job manager does: in place of a lost host of the store, and until there are MIN.
    """


@dataclass(frozen=True)
class Finish:
    """Let the workers come to the end of their training."""


class Method(str, Enum):
    JOIN = "next_rendezvous"
    COUNT_WAITING = "num_nodes_waiting"
    IS_CLOSED = "is_closed"
    LEAVE = "leave"
    CLOSE = "set_closed"
    SHUTDOWN = "shutdown"


@dataclass(frozen=True)
class Call:
    """Call a method of an idle bare handler. The requests of ``next_rendezvous`` are held at its gate."""

    node: str
    method: Method


class Until(str, Enum):
    REQUEST = "request"
    WRITE = "write"
    WAIT = "wait"


@dataclass(frozen=True)
class Advance:
    """Let a bare handler go on until its next request, until its next write, or until it waits or returns."""

    node: str
    until: Until


@dataclass(frozen=True)
class Recover:
    """End the pause of a bare handler, or its cut from the store. For these nodes, the two faults have no duration."""

    node: str
    kind: FaultKind


@dataclass(frozen=True)
class Race:
    """Let all bare handlers run at once, as their agents would, until they have completed a round."""


@dataclass(frozen=True)
class Reuse:
    """If the run is closed, end all bare handlers and wait for ``closed_ttl``, so that new ones can use its id."""


HandlerStep: TypeAlias = Call | Advance | Recover | Race | Reuse
Step: TypeAlias = Start | Fault | Wait | Settle | Finish | HandlerStep
_STEPS: dict[str, type[Step]] = {kind.__name__.lower(): kind for kind in get_args(Step)}


@dataclass(frozen=True)
class Schedule:
    """One job. After its last step it settles, finishes and settles again.

    ``policies`` says whether rallypoint's own rules are checked, beside those of every rendezvous. ``only`` names the
    invariants to check, if not all.
    """

    job: JobSpec
    steps: tuple[Step, ...] = ()
    is_simulated: bool = True
    policies: bool = True
    only: tuple[str, ...] = ()

    def dumps(self) -> str:
        """Return one line of JSON."""
        steps = [{type(step).__name__.lower(): _to_json(step)} for step in self.steps]
        cluster = "simulated" if self.is_simulated else "real"
        head = {"version": FORMAT_VERSION, "cluster": cluster, "job": _to_json(self.job)}
        checks = {"policies": self.policies, "only": self.only}
        return json.dumps({**head, **checks, "steps": steps})


def describe_step(step: Step) -> str:
    """Return one line for a person to read."""
    given = _to_json(step)
    given.update(given.pop("spec", {}))
    words = [str(given.pop(name)) for name in ("kind", "name", "node", "method") if name in given]
    if not isinstance(step, Fault):
        words.insert(0, type(step).__name__.lower())
    return " ".join([*words, *(f"{name}={value}" for name, value in given.items())])


def load_schedule(text: str) -> Schedule:
    """Read what ``Schedule.dumps`` or an earlier release has written. Raises ValueError."""
    from rallypoint.testing.old_schedules import convert_old_schedule  # It is written in this module's terms.

    data = json.loads(text)
    try:
        schedule = convert_old_schedule(from_json(dict, data, "the file")) or _read_schedule(data)
        _validate(schedule)
    except KeyError as error:
        raise ValueError(f"not the schedule of a job: {error} is unknown or missing") from None
    except (TypeError, AttributeError, IndexError) as error:
        raise ValueError(f"not the schedule of a job: {error}") from None
    return schedule


def _read_schedule(data: dict[str, Any]) -> Schedule:
    if data.get("version", FORMAT_VERSION) != FORMAT_VERSION:
        raise ValueError(f"version: this release reads version {FORMAT_VERSION}; use the one that wrote the schedule")
    for name in sorted(data.keys() - _FIELDS):  # Other fields are people's notes, which earlier releases accept.
        for meant in get_close_matches(name, _FIELDS - {"version", *data}, n=1, cutoff=0.7):
            raise ValueError(f"{name!r:.40} is unknown: write {meant!r}")
    steps = []
    for index, step in enumerate(from_json(list, data["steps"], "steps")):
        path = f"steps[{index}]"
        for name, value in from_json(dict, step, path).items():
            _check_choice(name, _STEPS, path)
            steps.append(from_json(_STEPS[name], value, f"{path}.{name}"))
    _check_choice(data["cluster"], ("simulated", "real"), "cluster")
    policies = from_json(bool, data.get("policies", True), "policies")
    only = tuple(from_json(str, name, "only") for name in from_json(list, data.get("only", []), "only"))
    job = from_json(JobSpec, data["job"], "job")
    return Schedule(job, tuple(steps), data["cluster"] == "simulated", policies, only)


def _validate(schedule: Schedule) -> None:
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
    """A node with an invalid option exits at once, which would look like a job that does not recover."""
    job = schedule.job
    confs = {"job.conf": job.conf}
    for index, step in enumerate(schedule.steps):
        if isinstance(step, Start) and step.spec.conf:
            confs[f"steps[{index}].start.spec.conf"] = {**job.conf, **step.spec.options}
    for path, conf in confs.items():
        try:
            Rules(job.min_nodes, job.max_nodes, parse_options(conf, _BACKENDS_IN_OPTION_TABLE[job.backend]).node_unit)
        except ValueError as error:
            raise ValueError(f"{path}: {error}") from None


def _validate_handlers(schedule: Schedule) -> None:
    if schedule.is_simulated:
        raise ValueError('cluster: bare handlers run only on a "real" one')
    if not 1 <= schedule.job.min_nodes <= min(schedule.job.max_nodes, MAX_NODES):
        raise ValueError(f"job.min_nodes: the minimum of a job is 1 to {MAX_NODES}, and not above its maximum")
    if schedule.job.store_members not in (1, 3):
        raise ValueError("job.store_members: etcd has 1 or 3 members")
    for index, step in enumerate(schedule.steps):
        if isinstance(step, Fault):
            path = f"steps[{index}].fault"
            _check_choice(step.within or KillPoint.BEFORE, [point.value for point in KillPoint], f"{path}.within")
            if step.seconds and step.kind is not FaultKind.DELAY_REPLY:
                raise ValueError(f'{path}.seconds: the step "recover" ends the fault of a bare handler')
            if step.at_request and step.kind not in (FaultKind.KILL, FaultKind.LOSE_REPLY):
                raise ValueError(f'{path}.at_request: the step "advance" takes a bare handler to a request')


def _validate_agents(schedule: Schedule) -> None:
    if schedule.job.bug or schedule.job.store_members != 1:
        raise ValueError("job: bug and store_members are only for bare handlers")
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


def _to_json(value: Any) -> Any:
    """Leave out the fields that have their default."""
    if is_dataclass(value):
        given = (
            field for field in fields(value) if field.default is MISSING or getattr(value, field.name) != field.default
        )
        return {field.name: _to_json(getattr(value, field.name)) for field in given}
    return value.value if isinstance(value, Enum) else value


def from_json(kind: Any, value: Any, path: str) -> Any:
    """Raises TypeError, whose message begins with the path of the field that is wrong."""
    if isinstance(kind, type) and is_dataclass(kind):
        kinds = get_type_hints(kind)
        for name in from_json(dict, value, path):
            _check_choice(name, kinds, path)
        for field in fields(kind):
            if field.name not in value and field.default is MISSING and field.default_factory is MISSING:
                raise TypeError(f"{path}.{field.name}: this field is missing")
        return kind(**{name: from_json(kinds[name], item, f"{path}.{name}") for name, item in value.items()})
    if get_origin(kind) is Mapping:
        entries = from_json(dict, value, path)
        return {name: from_json(str, item, f"{path}[{name!r:.40}]") for name, item in entries.items()}
    if issubclass(kind, Enum):
        _check_choice(value, [member.value for member in kind], path)
        return kind(value)
    if type(value) is not kind and not (kind is float and type(value) is int):
        raise TypeError(f"{path}: {value!r:.40} is no {kind.__name__}")
    if kind in (int, float) and not 0 <= value <= (MAX_SECONDS if kind is float else math.inf):
        raise TypeError(f"{path}: {value!r:.40} is out of range")
    return value


def _check_choice(value: object, choices: Collection[str], path: str) -> None:
    if value not in choices:
        raise TypeError(f"{path}: {value!r:.40} is unknown (known: {', '.join(choices) or 'none'})")
