"""The machine that runs is the one that is checked, and its stored scenarios are current."""

import shutil
import subprocess
import sys

import pytest
from scripted_jobs import ETCD3

from rallypoint.testing import Fault, FaultKind, JobSpec, Settle, Start, Wait
from rallypoint.testing.campaign import simulate
from rallypoint.testing.schedule import Schedule
from rallypoint.testing.simulation import Program, scenarios
from rallypoint.testing.simulation.loader import PACKAGE

CHECK_MODEL = """
from rallypoint.cli.shared import spaces
from rallypoint.tla.tools.graph import compare
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.tlc import state_graphs
config = next(it for it in load_manifest() if it.name == "job-cut-off")
[(_, _, graph)] = state_graphs([config.job()], 1)
print(bool(compare(graph, spaces.graph(config))))
"""


@pytest.mark.parametrize("name", scenarios.SCENARIOS)
def test_a_stored_scenario_is_what_the_machine_does(name):
    """``python -m rallypoint.testing.simulation.scenarios`` stores an intended change."""
    assert scenarios.play(scenarios.SCENARIOS[name]) == (scenarios.FOLDER / f"{name}.txt").read_text()


@pytest.mark.ci
def test_one_wrong_takeover_rule_fails_the_explorer_the_comparison_with_tlc_and_the_simulation(tmp_path):
    package = shutil.copytree(PACKAGE, tmp_path / "rallypoint")
    file, rule = package / "model/job/machine/doubting.py", "phase.since > takeover_s"
    assert file.read_text().count(rule) == 1
    file.write_text(file.read_text().replace(rule, f"{rule} / 2"))

    def run(*arguments):
        return subprocess.run([sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True, check=False)

    explored = run("-m", "rallypoint", "explore", "job-cut-off")
    assert (explored.returncode, "OneRoundAtATime" in explored.stdout) == (1, True), explored
    assert run("-c", CHECK_MODEL).stdout == "True\n"
    steps = Start("A"), Settle(), Start("S"), Wait(3), Fault(FaultKind.CUT_STORE, "A", 200), Wait(150)
    schedule = Schedule(JobSpec(ETCD3, 1, 1), steps)
    assert simulate(schedule) is None
    assert simulate(schedule, Program(package)).invariant == "OneRoundAtATime"
