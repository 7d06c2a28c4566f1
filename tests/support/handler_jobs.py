"""Schedules of bare handlers for tests. They are written in the short commands of a stored format."""

import json
from dataclasses import replace
from functools import partial, wraps

from rallypoint.testing.handlers.session import SimulatedSession, play_on_new_store
from rallypoint.testing.processes.child import call_in_fork
from rallypoint.testing.processes.logs import silence_logs
from rallypoint.testing.results import defect_of
from rallypoint.testing.schedule import Wait
from rallypoint.testing.schedule_reader import load_schedule

ETCD, ETCD3, C10D, ETCD_V2 = "rallypoint-etcd", "rallypoint-etcd3", "rallypoint-c10d", "rallypoint-etcd-v2"


def with_warm_nodes(test):
    """Run a test in a fork. A fork has a single thread, so its ``ForkServer`` need not import torch again."""

    @wraps(test)
    def run(*arguments, **named):
        call_in_fork(partial(test, *arguments, **named), 600)

    return run


def schedule(size, commands, kind="ours", **fields):
    """In the commands, K stands for the kind of node."""
    steps = commands.replace("K", kind).split(", ")
    return load_schedule(json.dumps({"min_workers": size[0], "max_workers": size[1], **fields, "steps": steps}))


def with_ttl(given, ttl_s):
    """With a longer lease on etcd, a node that stalls for a second stays a member."""
    job = replace(given.job, conf={**given.job.conf, "keep_alive_ttl": str(ttl_s)})
    steps = tuple(Wait(ttl_s + 1) if isinstance(step, Wait) else step for step in given.steps)
    return replace(given, job=job, steps=steps)


def play(given):
    """Run a schedule on the simulator."""
    with silence_logs():
        return SimulatedSession().play(replace(given, is_simulated=True))


def play_all(schedules):
    """Run the values of a dictionary on one store, and return their results under the same keys."""
    results = call_in_fork(partial(play_on_new_store, list(schedules.values())), 600)  # as in ``with_warm_nodes``
    return dict(zip(schedules, results, strict=True))


def outcome(result):
    """Return the verdict, or the violated invariant together with PyTorch's defect."""
    print(result.failure)
    assert not result.errors
    return next((f"{it.invariant} {defect_of(it)}".strip() for it in result.violations), result.verdict)


def counts_below(result, floors):
    return {name: result.counts[name] for name, floor in floors.items() if result.counts[name] < floor}
