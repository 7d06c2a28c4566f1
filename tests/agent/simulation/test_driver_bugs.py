"""Bugs in the drivers break an invariant, because the simulation runs their code, and makes races common."""

from typing import NamedTuple

import pytest
from samples import slow_except
from scripted_jobs import C10D, ETCD3

from rallypoint.testing import Fault, FaultKind, JobSpec, NodeSpec, Settle, Start, Wait
from rallypoint.testing.agent.campaign import simulate
from rallypoint.testing.agent.generator import BATCHING_MAX_NODES
from rallypoint.testing.schedule import Schedule
from rallypoint.testing.simulation import Program
from rallypoint.testing.simulation.loader import PACKAGE

pytestmark = pytest.mark.ci
SEEDS = range(40)
"""A planted race may take several seeds to show."""
SLOW_NODE = NodeSpec(2, stop_s=5, habits="handler,idle child")
TRAINING = Start("A"), Start("B", SLOW_NODE), Settle(), Wait(3)
PAUSE = Fault(FaultKind.PAUSE, "B", 70)
RACE = Fault(FaultKind.STORE_ERRATIC, seconds=8), *(Fault(FaultKind.FAIL_WORKER, name) for name in "BC")


class Bug(NamedTuple):
    file: str
    right: str
    wrong: str
    steps: tuple
    backend: str = ETCD3
    max_nodes: int = 3


BUGS = {
    "the guard kills late": Bug(
        "agent/workers/guard.py", "float(values[0])", "float(values[0]) + 30", (*TRAINING, PAUSE)
    ),
    "the guard spares the children of a dead agent": Bug(
        "agent/workers/guard.py",
        'round.doom(b"its agent has died")',
        "pass",
        (*TRAINING, Fault(FaultKind.KILL_AGENT, "B")),
    ),
    "a new guard gets no orders": Bug(
        "agent/workers/fencing.py",
        'b"".join(self._orders.values())',
        'b""',
        (*TRAINING, Fault(FaultKind.KILL_GUARD, "B"), Fault(FaultKind.KILL_AGENT, "B")),
    ),
    "a signal is forwarded twice": Bug(
        "agent/signals.py", "if skips_first else 0", "if False else 0", (*TRAINING, Fault(FaultKind.TERMINATE, "B"))
    ),
    "a lost race for the record counts as won": Bug(
        "agent/job/record.py",
        "self._record_text, text) == text",
        "self._record_text, text)",
        (*map(Start, "ABC"), Settle(), *RACE),
        C10D,
    ),
    "nobody writes a batch": Bug(
        "dynamic/batch.py", "entry.count == 1", "False", tuple(map(Start, "ABC")), C10D, BATCHING_MAX_NODES
    ),
}


@pytest.mark.parametrize("name", slow_except(BUGS, next(iter(BUGS))))
def test_a_planted_bug_breaks_a_job_that_holds_without_it(name):
    bug = BUGS[name]
    source = (PACKAGE / "impl" / bug.file).read_text()
    assert source.count(bug.right) == 1
    program = Program(sources={f"impl/{bug.file}": source.replace(bug.right, bug.wrong)})
    conf = {"last_call_timeout": "1", "outage_timeout": "15"}
    schedules = (Schedule(JobSpec(bug.backend, 2, bug.max_nodes, 1, conf, seed=seed), bug.steps) for seed in SEEDS)
    violation = next(filter(None, (simulate(schedule, program) for schedule in schedules)), None)
    assert violation is not None
    assert violation.invariant != "NoCrash", violation.evidence
    assert simulate(violation.schedule) is None
