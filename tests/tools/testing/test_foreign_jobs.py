"""``JobMachine`` on a backend that is not ours, and the commands around it."""

import dataclasses
import json
import runpy
from pathlib import Path

import pytest
from hypothesis import Phase, settings
from hypothesis.stateful import run_state_machine_as_test
from torch.distributed.elastic.agent.server.api import SimpleElasticAgent
from torch.distributed.elastic.rendezvous import rendezvous_handler_registry

from rallypoint.cli.main import main
from rallypoint.testing import JobMachine, Violation
from rallypoint.testing.agent import comparison
from rallypoint.testing.schedule_reader import load_schedule

ROOT = Path(__file__).parents[3]
EXAMPLE = runpy.run_path(str(ROOT / "examples/sqlite_backend/sqlite_backend.py"))
ONE_JOB = settings(max_examples=1, stateful_step_count=2, phases=[Phase.generate], deadline=None)


def create_handler_with_rank_zero(parameters):
    parameters.backend = "sqlite"
    assign = SimpleElasticAgent._assign_worker_ranks

    def assign_zero(*arguments):
        workers = assign(*arguments)
        for worker in workers:
            worker.global_rank = 0
        return workers

    SimpleElasticAgent._assign_worker_ranks = assign_zero  # This happens only in the agent's process.
    return EXAMPLE["create_sqlite_handler"](parameters)


@pytest.fixture(autouse=True)
def backends(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(rendezvous_handler_registry._registry, "sqlite", EXAMPLE["create_sqlite_handler"])
    monkeypatch.setitem(rendezvous_handler_registry._registry, "rank-zero", create_handler_with_rank_zero)


@pytest.mark.slow
def test_a_wrong_rank_is_found_and_its_schedule_shows_it_again(capsys):
    class Broken(JobMachine):
        backend = "rank-zero"

    with pytest.raises(Violation, match="WorkerRanksUnique"):
        run_state_machine_as_test(Broken, settings=ONE_JOB)
    assert main(["replay", ".hypothesis/schedules/Broken-WorkerRanksUnique.json"]) == 1
    assert "WorkerRanksUnique" in capsys.readouterr().out


@pytest.mark.ci
def test_a_backend_that_forms_no_group_does_not_pass(monkeypatch):
    class Crashing(JobMachine):
        backend = "crashing"

    monkeypatch.setitem(rendezvous_handler_registry._registry, "crashing", lambda parameters: 1 / 0)
    with pytest.raises(Violation, match=r"JobRecovers: .* without a group"):
        run_state_machine_as_test(Crashing, settings=ONE_JOB)


@pytest.mark.ci
def test_compare_writes_a_table_and_a_shrunk_schedule(monkeypatch):
    with_a_standby = comparison.scenarios

    def one_scenario(target):
        return [next(with_a_standby(target))]

    def only_the_starts(schedule):
        return [dataclasses.replace(schedule, steps=schedule.steps[:2])] if schedule.steps[2:] else []

    monkeypatch.setattr(comparison, "scenarios", one_scenario)
    monkeypatch.setattr("rallypoint.testing.agent.run.simplifications", only_the_starts)
    assert main(["compare", "rank-zero", "rallypoint-c10d", "absent", "--examples", "0"]) == 0
    row = "| WorkerRanksUnique | [**violated**](rank-zero-WorkerRanksUnique.json) | holds | not checked |"
    assert row in Path("comparison/README.md").read_text()
    saved = json.loads(Path("comparison/rank-zero-WorkerRanksUnique.json").read_text())
    assert (len(saved["steps"]), saved["only"]) == (2, ["WorkerRanksUnique"])


@pytest.mark.ci
def test_live_runs_whole_jobs_on_a_running_etcd(etcd3_server, capsys):
    assert main(["live", "--endpoint", etcd3_server.get_endpoint(), "--examples", "1", "--seed", "2"]) == 0
    assert "job 1 of 1 on rallypoint-etcd3: holds" in capsys.readouterr().out


def test_live_says_what_it_cannot_do(capsys):
    assert main(["live", "walks", "--examples", "3"]) == 2
    assert "the part walks does not take --examples" in capsys.readouterr().err
    assert main(["live", "--backend", "absent", "--examples", "1"]) == 1
    assert "absent: not checked" in capsys.readouterr().out


def test_each_stored_schedule_is_that_of_its_cell():
    files = sorted((ROOT / "benchmarks/results/comparison").glob("*.json"))
    assert files
    page = (ROOT / "benchmarks/results/comparison/README.md").read_text()
    for file in files:
        schedule = load_schedule(file.read_text())
        assert file.stem == f"{schedule.job.backend}-{schedule.only[0]}"
        assert f"[{comparison.label_violation(schedule)}]({file.name})" in page
