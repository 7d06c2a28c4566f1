"""``python -m tools.scenarios`` writes ``spec/agent/scenarios``: a node's steps, one in a line.

A test keeps these files current, so a change of the machine's behaviour shows as a diff in a review.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from rallypoint.model.agent.job.events import Stepped
from rallypoint.spec.sources import ROOT
from rallypoint.testing.agent.simulation.cluster import SimulatedCluster
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec
from rallypoint.tla.tools.agent.trace_job import parse_trace

FOLDER = ROOT / "spec/agent/scenarios"


class Scenario(NamedTuple):
    about: str
    members: str
    faults: tuple[Fault, ...]
    seconds: float
    shown: str = "A"
    """The node whose steps are shown. If it is no member, it waits as a standby."""


SCENARIOS = {
    "failure": Scenario(
        "The worker of the only node fails, and restarts.", "A", (Fault(FaultKind.FAIL_WORKER, "A"),), 2
    ),
    "signal": Scenario("A member is told to leave.", "AB", (Fault(FaultKind.TERMINATE, "A"),), 2),
    "takeover": Scenario(
        "A standby takes over from a member that is cut off.", "A", (Fault(FaultKind.CUT_STORE, "A", 99),), 60, "S"
    ),
}


def play(scenario: Scenario) -> str:
    size = len(scenario.members)
    job = JobSpec("rallypoint-etcd3", size, size, max_restarts=1, conf={"outage_timeout": "5"})
    with SimulatedCluster(job) as cluster:
        cluster.make_punctual()
        traces = cluster.record_traces()
        for name in dict.fromkeys(scenario.members + scenario.shown):
            cluster.start_node(name)
            cluster.advance(2)
        known = traces[scenario.shown].count(b"\n")
        for fault in scenario.faults:
            cluster.inject(fault)
        cluster.advance(scenario.seconds)
        events = parse_trace("", bytes(traces[scenario.shown])).events
    steps = (_describe(event) for number, event in events if number > known and isinstance(event, Stepped))
    heading = f"# {scenario.about}\n# event -> phase: actions (reason). A step that repeats an earlier one is left out."
    return "\n".join([heading, *dict.fromkeys(steps), ""])


def _describe(step: Stepped) -> str:
    line = f"{next(iter(step.event))} -> {step.phase}"
    if step.actions:
        line += f": {', '.join(step.actions)}"
    return f"{line} ({step.reason})" if step.reason else line


def files() -> dict[Path, str]:
    return {FOLDER / f"{name}.txt": play(scenario) for name, scenario in SCENARIOS.items()}


if __name__ == "__main__":
    for file, text in files().items():
        file.write_text(text, encoding="utf-8")
