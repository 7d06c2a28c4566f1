"""The machine that runs is the one that is checked, and its stored scenarios are current."""

import re
import shutil
import subprocess
import sys

import pytest
from scripted_jobs import ETCD3

from rallypoint.model.agent.job.machine import life
from rallypoint.model.agent.job.machine.phases import Errand
from rallypoint.testing import Fault, FaultKind, JobSpec, Settle, Start, Wait
from rallypoint.testing.agent.campaign import simulate
from rallypoint.testing.schedule import Schedule
from rallypoint.testing.simulation import Program
from rallypoint.testing.simulation.loader import PACKAGE
from tools import scenarios

CHECK_MODEL = """
from rallypoint.cli.shared import spaces
from rallypoint.tla.tools.graph import compare
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.tlc import state_graphs
config = next(it for it in load_manifest() if it.name == "job-cut-off")
[(_, _, graph)] = state_graphs([config.job()], 1)
print(bool(compare(graph, spaces.graph(config))))
"""
VALIDATE_STEPS = """
from rallypoint.testing import Fault, FaultKind, JobSpec
from rallypoint.testing.simulation import SimulatedCluster
from rallypoint.tla.tools.agent.trace_job import parse_trace, validate_jobs
with SimulatedCluster(JobSpec("rallypoint-etcd3", 1, 1, conf={"outage_timeout": "20"})) as cluster:
    traces = cluster.record_traces()
    for name in "AS":
        cluster.start_node(name)
        cluster.advance(3)
    cluster.inject(Fault(FaultKind.CUT_STORE, "A", 99))
    cluster.advance(40)
print(validate_jobs([[parse_trace(name, bytes(text)) for name, text in traces.items()]]).problems)
"""


def plant(package, file, right, wrong):
    path = package / "model/agent/job/machine" / file
    assert path.read_text().count(right) == 1
    path.write_text(path.read_text().replace(right, wrong))


@pytest.mark.parametrize("name", scenarios.SCENARIOS)
def test_a_stored_scenario_is_what_the_machine_does(name):
    """``python -m tools.scenarios`` stores an intended change."""
    assert scenarios.play(scenarios.SCENARIOS[name]) == (scenarios.FOLDER / f"{name}.txt").read_text()


@pytest.mark.slow
def test_one_wrong_takeover_rule_fails_the_explorer_the_comparison_with_tlc_and_the_simulation(tmp_path):
    package = shutil.copytree(PACKAGE, tmp_path / "rallypoint")
    plant(package, "doubting.py", "phase.since > takeover_s", "phase.since > takeover_s / 2")

    def run(*arguments):
        return subprocess.run([sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True, check=False)

    explored = run("-m", "rallypoint", "explore", "job-cut-off")
    assert (explored.returncode, "OneRoundAtATime" in explored.stdout) == (1, True), explored
    assert run("-c", CHECK_MODEL).stdout == "True\n"
    steps = Start("A"), Settle(), Start("S"), Wait(3), Fault(FaultKind.CUT_STORE, "A", 200), Wait(150)
    schedule = Schedule(JobSpec(ETCD3, 1, 1), steps)
    assert simulate(schedule) is None
    assert simulate(schedule, Program(package)).invariant == "OneRoundAtATime"


@pytest.mark.slow
def test_tlc_rejects_the_steps_of_a_wrong_machine_although_their_replay_agrees(tmp_path):
    package = shutil.copytree(PACKAGE, tmp_path / "rallypoint")
    plant(package, "joining.py", "if record.doubt and", "if not record and")
    early_mark = "BestEffort(MarkStopped(node.member_ticket)), RestartWorkers(phase.order)"
    plant(package, "stopping.py", "RestartWorkers(phase.order)", early_mark)
    problems = subprocess.check_output([sys.executable, "-c", VALIDATE_STEPS], cwd=tmp_path, text=True)
    assert "no step from Withdrawing with stopped workers to Joining" in problems
    assert "to Running with running workers, with the effect 'stopped'" in problems
    assert "the node's machine" not in problems


def test_the_specification_names_the_phases_of_the_machine():
    definition = (PACKAGE / "tla/agent/Job.tla").read_text().partition("StatesOf(phase) ==")[2].partition("OTHER")[0]
    phases = {phase.__name__ for phase in life.TABLE if not issubclass(phase, Errand)}
    assert set(re.findall(r'"([A-Z]\w+)"', definition)) == phases - {"Stopping", "ShutOut", "Mixed"} | {"Queuing"}
