"""Converts stored schedules: three other formats, and the steps with which 0.7.0 has tried time limits."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from rallypoint.parsing import strict_converter, structure
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, KillPoint, NodeKind, NodeSpec
from rallypoint.testing.schedule import (
    Advance,
    Call,
    Method,
    Race,
    Recover,
    Reuse,
    Schedule,
    Settle,
    Start,
    Step,
    Until,
    Wait,
)

MAX_SECONDS = 100_000
from_json = partial(structure, converter=strict_converter(largest={int: math.inf, float: MAX_SECONDS}))
"""Converts a part of a schedule of any format. No number in a schedule is negative."""
_APIS = {"v2": "rallypoint-etcd", "v3": "rallypoint-etcd3"}
_WAIT_S = {"rallypoint-etcd": 1.8, "rallypoint-etcd3": 2.8, "rallypoint-c10d": 3.8, "rallypoint-etcd-v2": 3.8}
_KINDS = {"ours": NodeKind.HANDLER, "upstream": NodeKind.PYTORCH_HANDLER}
_KILL_POINTS = dict(zip(("before", "after", "member", "grouped"), KillPoint, strict=True))
_MAX_GAP = 99
_TIMED_STEPS = ("meet", "absence", "outage", "standstill")
_BRIEF_FAULT_S, _LONG_FAULT_S = 1, 30
_JOB_COMMANDS: Mapping[str, Step] = {
    "run": Race(),
    "reuse": Reuse(),
    "expire document": Fault(FaultKind.STORE_EXPIRE_STATE),
    "expire directory": Fault(FaultKind.STORE_EXPIRE_RUN),
    "restart": Fault(FaultKind.STORE_RESTART),
    "restart_etcd": Fault(FaultKind.STORE_RESTART),
    "kill_leader": Fault(FaultKind.STORE_KILL_LEADER),
    "clear_history": Fault(FaultKind.STORE_CLEAR_HISTORY),
}


def convert_old_schedule(data: dict[str, Any]) -> Schedule | None:
    """Return None if the data has none of the old formats. Raises what bad data causes, for ``load_schedule``."""
    if isinstance(data.get("job"), list):
        return _convert_first_format(*data["job"])
    if "min_workers" not in data:
        return None
    try:
        return _convert_commands(**data) if "steps" in data else _convert_arrivals(**data)
    except TypeError as error:  # Python names the function that lacks or does not know a field.
        raise TypeError(str(error).rpartition("() ")[2]) from None


def convert_timed_steps(steps: list[Any]) -> list[Any]:
    """Replace the steps that tried a time limit by their calls and faults, which then last a fixed time.

    These steps had nodes with timeouts of their own. Such nodes get the job's options.
    """
    named = [(name, value) for step in steps for name, value in step.items()]
    if not any(name in _TIMED_STEPS or (name == "idle" and "outage_s" in value) for name, value in named):
        return steps
    converted: list[Any] = []
    nodes: list[str] = []
    guests: list[str] = []
    for name, value in named:
        if name == "start":
            nodes.append(value["name"])
            guests += [value["name"]] * bool(value.get("spec", {}).pop("conf", None))
        if name == "idle" and (outage_s := value.pop("outage_s", 0)):
            converted += _lasting(FaultKind.CUT_STORE.value, nodes, [{"wait": {"seconds": outage_s}}])
        converted += _convert_timed_step(name, value, nodes, guests) if name in _TIMED_STEPS else [{name: value}]
    return converted


def _convert_timed_step(name: str, value: Any, nodes: list[str], guests: list[str]) -> list[Any]:
    if name == "meet":
        gap = {"wait": {"seconds": value.get("gap_s", 0)}}
        joins = [{"call": {"node": node, "method": Method.JOIN.value}} for node in guests]
        return [*(step for join in joins for step in (join, gap)), {"race": {}}]
    wait = {"wait": {"seconds": _BRIEF_FAULT_S if value.get("is_brief") else _LONG_FAULT_S}}
    if name == "standstill":
        return _lasting(FaultKind.PAUSE.value, nodes, [wait])
    calls = [{"call": {"node": value["node"], "method": value["call"]}}] if name == "outage" else []
    return _lasting(value["kind"], [value["node"]], [*calls, wait])


def _lasting(kind: str, nodes: list[str], meanwhile: list[Any]) -> list[Any]:
    faults = [{"kind": kind, "node": node} for node in nodes]
    return [*({"fault": it} for it in faults), *meanwhile, *({"recover": it} for it in faults)]


def _node_commands(node: str) -> Mapping[str, Step]:
    return {
        "meet": Call(node, Method.JOIN),
        "look": Call(node, Method.COUNT_WAITING),
        "leave": Call(node, Method.LEAVE),
        "close": Call(node, Method.CLOSE),
        "shutdown": Call(node, Method.SHUTDOWN),
        "advance request": Advance(node, Until.REQUEST),
        "advance write": Advance(node, Until.WRITE),
        "advance end": Advance(node, Until.WAIT),
        **{f"lose_reply {nth}": Fault(FaultKind.LOSE_REPLY, node, at_request=nth) for nth in range(1, 7)},
        "lose_request": Fault(FaultKind.LOSE_REQUEST, node),
        "delay": Fault(FaultKind.DELAY_REPLY, node, 0.4),
        "cut": Fault(FaultKind.RESET, node),
        "isolate": Fault(FaultKind.CUT_STORE, node),
        "reconnect": Recover(node, FaultKind.CUT_STORE),
        "kill": Fault(FaultKind.KILL, node),
        "stop": Fault(FaultKind.PAUSE, node),
        "resume": Recover(node, FaultKind.PAUSE),
        "expire_lease": Fault(FaultKind.EXPIRE_LEASE, node),
    }


def _convert_command(text: str, new_node: str, wait_s: float) -> list[Step]:
    match text.split(" "):
        case ["start", kind]:
            return [Start(new_node, NodeSpec(kind=_KINDS[kind])), Call(new_node, Method.JOIN)]
        case ["start_doomed", point, count] if count.isdecimal() and int(count):
            kill = Fault(FaultKind.KILL, new_node, at_request=int(count), within=_KILL_POINTS[point].value)
            return [Start(new_node, NodeSpec(kind=NodeKind.HANDLER)), kill, Call(new_node, Method.JOIN)]
        case ["wait"]:
            return [Wait(wait_s)]
        case [command, node, *words] if node.isdecimal():
            return [_node_commands(str(int(node)))[" ".join([command, *words])]]
    return [_JOB_COMMANDS[text]]


def _convert_commands(
    min_workers: int,
    max_workers: int,
    steps: Any,
    members: int = 1,
    fault: str | None = None,
    backend: str = _APIS["v2"],
    last_call: int = 0,
) -> Schedule:
    """Each step was a few words, such as "advance 0 write". The nodes keep their numbers as their names."""
    wait_s = _WAIT_S[from_json(backend, str, "backend")]
    converted: list[Step] = []
    kinds: list[NodeKind] = []
    for index, text in enumerate(from_json(steps, list, "steps")):
        try:
            new_steps = _convert_command(from_json(text, str, f"steps[{index}]"), str(len(kinds)), wait_s)
        except KeyError:
            raise TypeError(f"steps[{index}]: {text!r:.40} is not a step") from None
        converted += new_steps
        kinds += [step.spec.kind for step in new_steps if isinstance(step, Start)]
    job = JobSpec(
        backend,
        from_json(min_workers, int, "min_workers"),
        from_json(max_workers, int, "max_workers"),
        conf={"last_call_timeout": str(from_json(last_call, int, "last_call"))},
        kind=NodeKind.PYTORCH_HANDLER if set(kinds) == {NodeKind.PYTORCH_HANDLER} else NodeKind.HANDLER,
        store_members=from_json(members, int, "members"),
        bug="" if fault is None else from_json(fault, str, "fault"),
    )
    return Schedule(job, tuple(converted), is_simulated=False, policies=False)


def _convert_arrivals(
    min_workers: int, max_workers: int, entries: Any, last_call: int, fault: Any, api: str
) -> Schedule:
    """An entry said after how many requests of the previous node a node starts, and when it is killed."""

    def commands(number: int, /, gap: int, kill: Any) -> Iterator[str]:
        requests = min(from_json(gap, int, f"entries[{number}].gap"), _MAX_GAP)
        if number:
            yield from [f"advance {number - 1} request"] * requests
        yield "start ours" if kill is None else f"start_doomed {kill['moment']} {kill['count']}"

    if not entries:
        raise KeyError("entries")
    steps = [command for number, entry in enumerate(entries) for command in commands(number, **entry)]
    return _convert_commands(min_workers, max_workers, steps, 1, fault, _APIS[api], last_call)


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
        steps.append(Start(name, from_json({"workers": workers, "role": role}, NodeSpec, name)))
        if trap is not None:
            kind = _FIRST_FAULTS["pause" if backend == "rallypoint-c10d" and name == "N1" else trap[1]]
            request = 1 + from_json([*trap, 0][2], int, f"{name}.trap")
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
    low, high = from_json(min_nodes, int, "job[1]"), from_json(max_nodes, int, "job[2]")
    job = JobSpec(backend, low, high, max_restarts, conf)
    return Schedule(job, tuple(steps), is_simulated=any(isinstance(step, Fault) and step.at_request for step in steps))
