"""Jobs in the first format of schedules, which ``rallypoint.testing`` plays today. ``moved.txt`` leads here."""

from __future__ import annotations

import json
import os
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from hypothesis import strategies as st

from rallypoint.testing.real import RealCluster
from rallypoint.testing.results import Violation
from rallypoint.testing.run import replay
from rallypoint.testing.schedule_reader import load_schedule
from rallypoint.testing.simulation import BACKENDS, SimulatedCluster

EVENTS = ("kill", "terminate", "pause", "restart container", "fail", "join")


class Trap(NamedTuple):
    step: str
    fault: str
    skip: int = 0


class NodeSpec(NamedTuple):
    workers: int = 1
    role: str = "trainer"
    trap: Trap | None = None


class Event(NamedTuple):
    kind: str
    target: int = 0


class Schedule(NamedTuple):
    backend: str
    min_nodes: int
    max_nodes: int
    nodes: tuple[NodeSpec, ...]
    events: tuple[Event, ...] = ()
    ends_badly: bool = False

    def dumps(self) -> str:
        return json.dumps({"job": self})


class Setting(NamedTuple):
    device: str = ""
    environment: Mapping[str, str] = {}
    release: str = ""
    patience_s: float = 120


class Outcome(NamedTuple):
    violation: Violation | None
    logs: str
    counts: Counter[str]


def play_job(schedule: Schedule, setting: Setting) -> Outcome:
    """Play the job as ``rallypoint replay`` does: on real agents, or in the simulation if it has a trap."""
    is_ours = schedule.backend in BACKENDS  # The stored format knows no other backends.
    converted = load_schedule((schedule if is_ours else schedule._replace(backend="rallypoint-c10d")).dumps())
    job = replace(converted.job, backend=schedule.backend)
    cluster: SimulatedCluster | RealCluster
    if converted.is_simulated:
        cluster = SimulatedCluster(job)
    else:
        environment = {**os.environ, **setting.environment}
        cluster = RealCluster(job, device=setting.device, environment=environment, release=setting.release)
        cluster.slack_s = setting.patience_s
    run, violation = replay(replace(converted, job=job, policies=is_ours), cluster)
    return Outcome(violation, cluster.timeline(), run.counts)


def schedules(backend: str) -> st.SearchStrategy[Schedule]:
    nodes = st.lists(st.builds(NodeSpec, st.integers(1, 3), st.just("trainer"), st.none()), min_size=2, max_size=4)
    events = st.lists(st.builds(Event, st.sampled_from(EVENTS), st.integers(0, 2)), max_size=3)
    sizes = st.integers(1, 2), st.integers(2, 3)
    return st.builds(Schedule, st.just(backend), *sizes, nodes.map(tuple), events.map(tuple), st.booleans())
