"""The benchmarks measure what they say, and the documentation shows the stored figures. No time is asserted."""

from __future__ import annotations

import dataclasses
import json
import os
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import mock

import pytest

from rallypoint.live.processes.network import isolated

BENCHMARKS = Path(__file__).resolve().parents[2] / "benchmarks"
sys.path.insert(0, str(BENCHMARKS))

import recovery  # noqa: E402
import report  # noqa: E402
import scale  # noqa: E402
import simulation  # noqa: E402
import training  # noqa: E402
from launchers import FT, OUR_C10D, OUR_ETCD3, OUR_HANG_TIMEOUT, OUR_PRELOAD, STATIC, Launcher  # noqa: E402
from results import RESULTS, SIDE_BY_SIDE, NotReachedError, Record, Results, current_origin, surroundings  # noqa: E402

COSTS = simulation.Costs(first=0.0, request=0.001, request_byte=0.0, read=0.0001, write=0.0002, byte=0.0)


@pytest.fixture(scope="module")
def run() -> ModuleType:
    with mock.patch.dict(os.environ):  # The import sets variables for torch.
        import run

    return run


def record(repetition: int = 0, problem: str = "", **values: float) -> Record:
    return Record("standby", OUR_C10D.name, 3, repetition, 1.0, values, problem=problem, commit="new")


@pytest.mark.ci
def test_a_measurement_is_stored_and_resumed(tmp_path: Path) -> None:
    file = tmp_path / "results.json"
    command = [sys.executable, str(BENCHMARKS / "run.py"), "--parts=failure", "--runs=1", f"--out={file}", "--resume"]
    origin = current_origin()._asdict()
    kept = [Record("failure", peer.name, 3, 0, 1.0, {"seconds": 99}, **origin) for peer in report.AGENTS[:-2]]
    outdated = Record("failure", OUR_C10D.name, 3, 0, 1.0, {"seconds": -1})
    Results(**surroundings(), records=[*kept, outdated]).save(file)
    ran = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    *old, c10d, etcd3 = Results.load(file).records
    assert old == kept
    assert [(one.backend, one.problem) for one in (c10d, etcd3)] == [(OUR_C10D.name, ""), (OUR_ETCD3.name, "")]
    assert min(c10d.values["seconds"], etcd3.values["seconds"]) > 0


@pytest.mark.ci
@pytest.mark.parametrize("event", [recovery.replace_node, recovery.shrink])
@isolated(200)
def test_a_job_recovers_from_an_event(event: Any) -> None:
    assert event(OUR_C10D, 3)["seconds"] > 0


@pytest.mark.ci
@isolated(200)
def test_the_round_before_an_event_is_no_recovery() -> None:
    recovery.RECOVERY_TIMEOUT_S = 2
    touch = recovery.Job.touch
    recovery.Job.touch = lambda job, name: None if name.startswith("fail-") else touch(job, name)
    with pytest.raises(NotReachedError, match="not in 2 s"):
        recovery.fail_worker(OUR_C10D, 2)


@pytest.mark.ci
@isolated(200)
def test_a_job_that_fails_is_no_recovery() -> None:
    without_restarts = dataclasses.replace(OUR_C10D, options=("--max-restarts=0",))
    with pytest.raises(NotReachedError, match="the job fails"):
        recovery.fail_worker(without_restarts, 2)


@pytest.mark.ci
@isolated(200)
def test_handlers_join_lose_a_node_and_join_again() -> None:
    values = scale.join_and_recover(OUR_C10D, 4)
    assert 0 < values["first_noticed_s"] < values["recovered_s"]


@isolated(200)
def test_wrong_ranks_are_not_timed() -> None:
    create = Launcher.create_handler

    def create_with_rank_0(self: Launcher, *arguments: Any) -> Any:
        handler = create(self, *arguments)
        join = handler.next_rendezvous
        handler.next_rendezvous = lambda: mock.Mock(rank=0, info=join())
        return handler

    with mock.patch.object(Launcher, "create_handler", create_with_rank_0), pytest.raises(NotReachedError) as raised:
        scale.join(STATIC, 2)
    assert (str(raised.value), raised.value.values) == ("wrong ranks", {})


@pytest.mark.ci
@pytest.mark.parametrize(
    ("faults", "launcher"), [(training.kill_nodes, OUR_PRELOAD), (training.hang_workers, OUR_HANG_TIMEOUT)]
)
@isolated(400)
def test_the_training_goes_on_after_a_fault(faults: Any, launcher: Launcher) -> None:
    values = next(faults(launcher, 2))
    assert 0 < values["restart_s"] < values["seconds"]


def test_the_time_lost_counts_the_pause_and_repeated_and_slow_steps() -> None:
    def lost(*steps: tuple[float, int]) -> float:
        return training.lost_seconds(training.Note("A", 1, 10, 10), [training.Note("A", 2, *step) for step in steps])

    assert lost((11, 11), (12, 12), (13, 13)) == 0
    assert lost((15, 11), (16, 12), (17, 13)) == 4
    assert lost((15, 6), (16, 7), (17, 8)) == 9
    assert lost((11, 11), (12, 12), (15, 13), (16, 14)) == 2


@pytest.mark.parametrize("site", [simulation.CLUSTER, simulation.Site(shared_cores=2)])
def test_the_simulated_job_replaces_its_lost_node_with_a_linear_number_of_requests(site: simulation.Site) -> None:
    for size in (4, 40):
        job = simulation.Simulation(size, COSTS, site)
        job.join()
        assert job.requests == 4 * size + 3
        lost = next(number for number, node in job.nodes.items() if node.rank == 1)
        first = job.nodes[0].version
        job.replace_node()
        assert job.nodes.keys() == set(range(size + 1)) - {lost}
        assert job.nodes[size].version > first
        assert job.requests == 5 * size + 3


def test_a_cell_hides_neither_failed_nor_missing_runs() -> None:
    runs = [record(number, seconds=seconds) for number, seconds in enumerate((1, 2, 3, 4, 50))]
    results = Results({}, {}, records=runs)
    stalled = record(problem="not in 60 s")
    assert report.cell(results, runs, "seconds") == "3.0 (1.0–50.0)"
    assert report.cell(results, [*runs[:4], stalled], "seconds", brief=True) == "2.5; 1 of 5: not in 60 s"
    assert report.cell(results, [stalled] * 5, "seconds") == "not in 60 s"
    assert report.cell(results, [dataclasses.replace(runs[0], mode=SIDE_BY_SIDE)], "seconds") == "1.0; 1 run †"
    assert report.cell(results, [], "seconds") == "not measured"


def test_the_plan_measures_every_figure_and_those_of_the_readme_without_load(run: ModuleType) -> None:
    names = ("seconds", "restart_s", "lost_s", "rendezvous_s", "idle_kb_s", "first_noticed_s", "rejoin_s")
    values = dict.fromkeys((*names, "requests", "etcd_cpu_s", "mb", "cpu_share", "worker_mib", "warm_mib"), 3.0)
    records = [
        Record(*one.key[:3], one.repetition + fault, 1.0, values, mode=one.mode, commit="new")
        for one in run.PLAN
        for fault in range(one.faults)
    ]
    results = Results({"cores": 2, "architecture": "", "system": ""}, {}, records=records)
    for size in report.SIZES:
        assert [len(report.handler_runs(results, one, size, "rendezvous_s")) for one in (FT, OUR_C10D)] == [5, 5]
    assert "not measured" not in report.page(results)
    summary = report.summary(results, report.ENGLISH)
    assert [text for text in ("†", "‡", "not measured", "; ") if text in summary] == []
    assert "| 90.0 | 90.0 | 90.0 | 90.0 |" in summary
    assert "| Trainer: a node is killed | 3.0 | 3.0 | 3.0 | 3.0 |" in summary


def test_a_run_replaces_only_its_predecessor() -> None:
    results = Results({}, {}, records=[record(0, seconds=1), record(1, seconds=2)])
    results.add([record(0, seconds=3)])
    assert results.records == [record(1, seconds=2), record(0, seconds=3)]


@pytest.mark.parametrize("change", [{"commit": "newer"}, {"cpu": "faster"}])
def test_figures_of_another_origin_are_marked_and_never_mixed(change: dict[str, Any]) -> None:
    shrink = dataclasses.replace(record(seconds=7), part="shrink")
    results = Results({}, {}, records=[shrink, record(0, seconds=1), record(1, seconds=2)])
    assert report.event_cell(results, "shrink", OUR_C10D) == "7.0; 1 run"
    results.add([dataclasses.replace(record(0, seconds=3), **change)])
    assert report.event_cell(results, "standby", OUR_C10D) == "3.0; 1 run"
    assert report.event_cell(results, "shrink", OUR_C10D) == "7.0; 1 run ‡"


def test_stored_runs_stay_until_new_ones_have_ended(run: ModuleType, tmp_path: Path) -> None:
    file, records = tmp_path / "results.json", [record(0, seconds=1), record(1, seconds=2)]
    Results(**surroundings(), records=records).save(file)
    assert run.open_results(file, run.PLAN).records == records


@pytest.mark.parametrize("is_result", [False, True])
def test_a_foreign_file_is_refused_and_stays(
    run: ModuleType, is_result: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "other.json"
    file.write_text("[]")
    if is_result:
        Results({"cores": 999}, {}, records=[record(seconds=1)]).save(file)
    before = file.read_text()
    assert run.main(["--resume", "--out", str(file)]) == 2
    assert len(capsys.readouterr().err.splitlines()) == 1
    assert file.read_text() == before


def test_the_documentation_shows_the_stored_figures() -> None:
    results, advice = Results.load(RESULTS), "run python benchmarks/report.py"
    assert report.PAGE.read_text() == report.page(results), advice
    for readme, words in report.READMES.items():
        assert report.summary(results, words) in readme.read_text(), advice


def test_a_result_file_of_a_release_opens_and_none_of_its_figures_is_shown(tmp_path: Path) -> None:
    old = {"part": "again", "backend": "rallypoint-etcd", "size": 16, "repetition": 0, "took": 1.0}
    machine = {"cores": 2, "architecture": "x86_64", "system": "Linux"}
    data = {"machine": machine, "versions": {}, "date": "2026-12-17", "records": [{**old, "values": {"seconds": 0.05}}]}
    (tmp_path / "old.json").write_text(json.dumps(data))
    results = Results.load(tmp_path / "old.json")
    assert results.records[0].date == "2026-12-17"
    assert report.page(results) == report.page(Results(machine, {}))
