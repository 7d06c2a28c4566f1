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
from launchers import FT, OUR_C10D, OUR_ETCD3, STATIC, Launcher  # noqa: E402
from results import RESULTS, SIDE_BY_SIDE, NotReachedError, Record, Results, surroundings  # noqa: E402

COSTS = simulation.Costs(first=0.0, request=0.001, request_byte=0.0, read=0.0001, write=0.0002, byte=0.0)


@pytest.fixture(scope="module")
def run() -> ModuleType:
    with mock.patch.dict(os.environ):  # The import sets variables for torch.
        import run

    return run


def record(repetition: int = 0, problem: str = "", **values: float) -> Record:
    return Record("standby", OUR_C10D.name, 3, repetition, 1.0, values, problem=problem)


@pytest.mark.ci
def test_a_measurement_is_stored_and_resumed(tmp_path: Path) -> None:
    file = tmp_path / "results.json"
    command = [sys.executable, str(BENCHMARKS / "run.py"), "--parts=failure", "--runs=1", f"--out={file}", "--resume"]
    kept = [Record("failure", name, 3, 0, 1.0, {"seconds": 99}) for name in (one.name for one in report.AGENTS[:-2])]
    Results(**surroundings(), records=kept).save(file)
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
    with mock.patch.object(recovery.Job, "touch"), pytest.raises(NotReachedError, match="not in 2 s"):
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


def test_progress_counts_neither_restarts_nor_repeated_steps() -> None:
    assert recovery.progress_share(range(21), 5, 10) == 1
    assert recovery.progress_share([*range(6), *range(10, 21)], 5, 10) == 0.6
    assert recovery.progress_share(range(6), 5, 10) == 0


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
    stalled = record(problem="not in 60 s")
    assert report.cell(runs, "seconds") == "3.0 (1.0–50.0)"
    assert report.cell([*runs[:4], stalled], "seconds", brief=True) == "2.5; 1 of 5: not in 60 s"
    assert report.cell([stalled] * 5, "seconds") == "not in 60 s"
    assert report.cell([dataclasses.replace(runs[0], mode=SIDE_BY_SIDE)], "seconds") == "1.0; 1 run †"
    assert report.cell([], "seconds") == "not measured"


def test_the_plan_times_the_figures_of_the_readme_without_load(run: ModuleType) -> None:
    """ft_launcher never replaces a silent node, so that run has no time."""
    records = [
        Record(*one.key, 1.0, {} if one.key[:2] == ("silent", FT.name) else {"seconds": 1}, problem="no", mode=one.mode)
        for one in run.PLAN
    ]
    results = Results({"cores": 2}, {}, records=records)
    for size in report.SIZES:
        assert [len(report.handler_runs(results, one, size, "rendezvous_s")) for one in (FT, OUR_C10D)] == [5, 5]
    summary = report.summary(results, report.ENGLISH)
    assert [text for text in ("side by side", "not measured", "; ") if text in summary] == []
    results.records = [dataclasses.replace(one, mode=SIDE_BY_SIDE) for one in records]
    assert "side by side" in report.summary(results, report.ENGLISH)


def test_only_the_chosen_runs_are_measured_anew(run: ModuleType, tmp_path: Path) -> None:
    file, records = tmp_path / "results.json", [record(0, seconds=1), record(1, seconds=2)]
    Results(**surroundings(), records=records).save(file)
    chosen = [one for one in run.PLAN if one.key == records[0].key]
    assert run.open_results(file, chosen, resume=False).records == records[1:]
    assert run.open_results(file, chosen, resume=True).records == records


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
