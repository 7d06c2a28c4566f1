"""What a test has done to one job, as data: saved with a failure, and read by ``rallypoint replay``."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping
from dataclasses import MISSING, dataclass, fields, is_dataclass
from enum import Enum
from typing import Any, TypeAlias, get_origin, get_type_hints

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec

MAX_NODES = 64
MAX_WORKERS = 16
MAX_SECONDS = 100_000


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


Step: TypeAlias = Start | Fault | Wait | Settle | Finish
_STEPS: dict[str, type[Step]] = {kind.__name__.lower(): kind for kind in (Start, Fault, Wait, Settle, Finish)}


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
        checks = {"policies": self.policies, "only": self.only}
        return json.dumps({"cluster": cluster, "job": _to_json(self.job), **checks, "steps": steps})


def describe_step(step: Step) -> str:
    """Return one line for a person to read."""
    given = _to_json(step)
    given.update(given.pop("spec", {}))
    words = [str(given.pop(name)) for name in ("kind", "name", "node") if name in given]
    if not isinstance(step, Fault):
        words.insert(0, type(step).__name__.lower())
    return " ".join([*words, *(f"{name}={value}" for name, value in given.items())])


def is_schedule(data: object) -> bool:
    """Is this JSON meant to be the schedule of a whole job, of today or of an earlier release?"""
    return isinstance(data, dict) and "job" in data


def load_schedule(text: str) -> Schedule:
    """Read what ``Schedule.dumps`` or an earlier release has written. Raises ValueError."""
    data = json.loads(text)
    try:
        schedule = _convert_first_format(*data["job"]) if isinstance(data["job"], list) else _read_schedule(data)
    except KeyError as error:
        raise ValueError(f"not the schedule of a job: {error} is unknown or missing") from None
    except (TypeError, AttributeError, IndexError) as error:
        raise ValueError(f"not the schedule of a job: {error}") from None
    _validate(schedule)
    return schedule


def _read_schedule(data: dict[str, Any]) -> Schedule:
    steps = []
    for index, step in enumerate(_from_json(list, data["steps"], "steps")):
        path = f"steps[{index}]"
        for name, value in _from_json(dict, step, path).items():
            _check_choice(name, _STEPS, path)
            steps.append(_from_json(_STEPS[name], value, f"{path}.{name}"))
    _check_choice(data["cluster"], ("simulated", "real"), "cluster")
    policies = _from_json(bool, data.get("policies", True), "policies")
    only = tuple(_from_json(str, name, "only") for name in _from_json(list, data.get("only", []), "only"))
    job = _from_json(JobSpec, data["job"], "job")
    return Schedule(job, tuple(steps), data["cluster"] == "simulated", policies, only)


def _validate(schedule: Schedule) -> None:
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


def _from_json(kind: Any, value: Any, path: str) -> Any:
    """Raises TypeError, whose message begins with the path of the field that is wrong."""
    if isinstance(kind, type) and is_dataclass(kind):
        kinds = get_type_hints(kind)
        for name in _from_json(dict, value, path):
            _check_choice(name, kinds, path)
        for field in fields(kind):
            if field.name not in value and field.default is MISSING and field.default_factory is MISSING:
                raise TypeError(f"{path}.{field.name}: this field is missing")
        return kind(**{name: _from_json(kinds[name], item, f"{path}.{name}") for name, item in value.items()})
    if get_origin(kind) is Mapping:
        entries = _from_json(dict, value, path)
        return {name: _from_json(str, item, f"{path}[{name!r:.40}]") for name, item in entries.items()}
    if kind is FaultKind:
        _check_choice(value, [member.value for member in FaultKind], path)
        return FaultKind(value)
    if type(value) is not kind and not (kind is float and type(value) is int):
        raise TypeError(f"{path}: {value!r:.40} is no {kind.__name__}")
    if kind in (int, float) and not 0 <= value <= (MAX_SECONDS if kind is float else math.inf):
        raise TypeError(f"{path}: {value!r:.40} is out of range")
    return value


def _check_choice(value: object, choices: Collection[str], path: str) -> None:
    if value not in choices:
        raise TypeError(f"{path}: {value!r:.40} is unknown (known: {', '.join(choices) or 'none'})")


_FIRST_FAULTS = {
    "kill": FaultKind.KILL,
    "restart container": FaultKind.KILL,
    "terminate": FaultKind.TERMINATE,
    "pause": FaultKind.PAUSE,
    "fail": FaultKind.FAIL_WORKER,
}
_FIRST_TRAPS = {
    "join": "next_rendezvous",
    "exchange": "_assign_worker_ranks",
    "offer": "publish_offer",
    "plan": "publish_assignments",
    "assignment": "wait_for_assignment",
    "address": "publish_address",
    "start": "_run_round",
    "started": "_run_round",
    "record": "replace_record",
    "report": "write_report",
    "stop": "_restart_workers",
    "barrier": "_exit_barrier",
    "close": "close_run",
}
"""The first format named steps of an agent. Each becomes the next request, which is sent below this function."""


def _convert_first_format(
    backend: str, min_nodes: int, max_nodes: int, nodes: Any, events: Any = (), ends_badly: bool = False
) -> Schedule:
    """A job with a fault at a named step is simulated, because only the simulation can strike at a request."""
    has_heartbeats = backend in ("rallypoint-c10d", "rallypoint-etcd-v2")
    if not has_heartbeats and backend not in ("rallypoint-etcd", "rallypoint-etcd3"):
        raise KeyError(backend)
    names, pause_s = [f"N{number}" for number in range(1, len(nodes) + 1)], 5
    steps: list[Step] = []
    defaults: list[Any] = [1, "trainer", None]
    for name, node in zip(names, nodes, strict=True):
        workers, role, trap = list(node) + defaults[len(node) :]
        steps.append(Start(name, _from_json(NodeSpec, {"workers": workers, "role": role}, name)))
        if trap is not None:
            kind = _FIRST_FAULTS["pause" if backend == "rallypoint-c10d" and name == "N1" else trap[1]]
            request = 1 + _from_json(int, [*trap, 0][2], f"{name}.trap")
            steps.append(Fault(kind, name, pause_s * (kind is FaultKind.PAUSE), "", request, _FIRST_TRAPS[trap[0]]))
    living = list(names)
    for number, event in enumerate(events):
        spares_host = backend == "rallypoint-c10d" and event[0] not in ("fail", "pause")
        targets = living[spares_host:max_nodes]
        steps.append(Settle())
        if event[0] != "join" and (kind := _FIRST_FAULTS[event[0]]) and targets:
            target = targets[[*event, 0][1] % len(targets)]
            steps.append(Fault(kind, target, pause_s * (kind is FaultKind.PAUSE)))
            if kind in (FaultKind.KILL, FaultKind.TERMINATE):
                living.remove(target)
        if event[0] in ("join", "restart container") or not targets:
            living.append(f"J{number + 1}")
            steps.append(Start(living[-1], NodeSpec(host=target if event[0] != "join" and targets else "")))
    max_restarts = sum(event[0] == "fail" for event in events) + (min_nodes > 1)
    if ends_badly:
        steps += [Settle(), Fault(FaultKind.FAIL_WORKER, living[0])] * (max_restarts + 1)
    conf = {"last_call_timeout": "1", **({"keep_alive_interval": "1"} if has_heartbeats else {"keep_alive_ttl": "3"})}
    low, high = _from_json(int, min_nodes, "job[1]"), _from_json(int, max_nodes, "job[2]")
    job = JobSpec(backend, low, high, max_restarts, conf)
    return Schedule(job, tuple(steps), is_simulated=any(isinstance(step, Fault) and step.at_request for step in steps))
