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
from stored_data import stored

from rallypoint.testing.processes.network import isolated

BENCHMARKS = Path(__file__).resolve().parents[3] / "benchmarks"
sys.path.insert(0, str(BENCHMARKS))

import agents  # noqa: E402
import machine  # noqa: E402
import report  # noqa: E402
import scale  # noqa: E402
import training  # noqa: E402
from launchers import OUR_C10D, OUR_ETCD3, OUR_HANG_TIMEOUT, OUR_PRELOAD, Launcher  # noqa: E402
from plan import AT_SCALE, KILL, PLAN, RENDEZVOUS  # noqa: E402
from results import RESULTS, NotReachedError, Record, Results, current_origin, surroundings  # noqa: E402

MACHINE = {"cores": 2, "architecture": "x86_64", "system": "Linux"}


@pytest.fixture(scope="module")
def run() -> ModuleType:
    with mock.patch.dict(os.environ):  # The import sets variables for torch.
        import run

    return run


def record(repetition: int = 0, problem: str = "", **values: float) -> Record:
    return Record(KILL, OUR_C10D.name, 2, repetition, 1.0, values, problem=problem, commit="new")


@pytest.mark.slow
def test_a_measurement_is_stored_and_resumed(tmp_path: Path) -> None:
    file = tmp_path / "results.json"
    options = ["--parts=rendezvous", "--sizes=16", f"--out={file}", "--resume"]
    command = [sys.executable, str(BENCHMARKS / "run.py"), *options]
    kept = [Record(RENDEZVOUS, peer.name, 16, 0, 1.0, {}, "", *current_origin()) for peer in AT_SCALE[:-2]]
    Results(**surroundings(), records=kept).save(file)
    ran = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    *old, c10d, etcd3 = Results.load(file).records
    assert old == kept
    assert [(one.backend, one.problem) for one in (c10d, etcd3)] == [(OUR_C10D.name, ""), (OUR_ETCD3.name, "")]
    assert min(c10d.values["rendezvous_s"], etcd3.values["rendezvous_s"]) > 0


@pytest.mark.ci
@isolated(200)
def test_the_heartbeats_of_idle_agents_are_counted() -> None:
    machine.IDLE_S = 3
    assert agents.idle_agents(dataclasses.replace(OUR_C10D, conf="keep_alive_interval=1"), 2)["idle_kb_s"] > 0


@pytest.mark.parametrize(("exit_codes", "problem"), [({}, "not in 1 s"), ({"A": 1}, "the job fails")])
def test_neither_the_round_before_a_fault_nor_a_failed_job_is_a_recovery(exit_codes: Any, problem: str) -> None:
    notes = [training.Note("A", 1, step, step) for step in range(100)]
    job = mock.Mock(members="A", exit_codes=lambda: exit_codes, latest_workers=lambda: [notes])
    clock = mock.Mock(monotonic=iter([50, 51]).__next__)
    with mock.patch.object(training, "time", clock), pytest.raises(NotReachedError, match=problem):
        training.Training.wait_for_step(job, 50, 1)


@isolated(200)
def test_wrong_ranks_are_not_timed() -> None:
    create = Launcher.create_handler

    def create_with_rank_0(self: Launcher, *arguments: Any) -> Any:
        handler = create(self, *arguments)
        join = handler.next_rendezvous
        handler.next_rendezvous = lambda: mock.Mock(rank=0, info=join())
        return handler

    with mock.patch.object(Launcher, "create_handler", create_with_rank_0), pytest.raises(NotReachedError) as raised:
        scale.join(OUR_C10D, 2)
    assert str(raised.value) == "wrong ranks"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("faults", "launcher"),
    [(training.kill_nodes, OUR_PRELOAD), pytest.param(training.hang_workers, OUR_HANG_TIMEOUT, marks=pytest.mark.slow)],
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


def test_on_a_real_model_the_time_lost_counts_the_steps_since_the_checkpoint() -> None:
    with mock.patch.dict(os.environ):  # The import sets variables for torch.
        import time_lost

    def loss(*steps: tuple[float, int]) -> tuple[float, ...]:
        notes = [training.Note("A", 1, *step) for step in [*((2 * step, step) for step in range(1, 31)), *steps]]
        return tuple(time_lost.compute_loss(notes, killed_at=61).values())

    assert loss((62, 31), (64, 32)) == (0, 2, 0)
    assert loss((65, 31), (67, 32)) == (3, 2, 0)
    assert loss(*((2 * step + 25, step) for step in range(21, 33))) == (25, 2, 10)


def test_each_second_of_a_delay_is_in_one_of_its_parts() -> None:
    with mock.patch.dict(os.environ):  # The import sets variables for torch.
        import time_lost

    notes = [training.Note("A", 1, *step) for step in [(60, 30), (70, 31), (74, 32), (76, 33)]]
    parts = time_lost.split_loss(notes, attempts=[(60, 61), (65, 68), (64, 69)], step_s=2)
    assert parts == {"interrupted_s": 1, "handover_s": 4, "first_step_s": 3, "later_steps_s": 2}


def test_a_cell_hides_neither_failed_nor_missing_runs() -> None:
    def cell(*records: Record) -> str:
        return report.cell(Results({}, {}, records=list(records)), report.planned(KILL, OUR_C10D))

    stalled = record(problem="not in 60 s")
    assert cell(record(seconds=1), record(seconds=3), record(seconds=50)) == "3.0 (1.0–50.0)"
    assert cell(record(seconds=1), stalled) == "1.0; 1 of 2: not in 60 s"
    assert cell(stalled) == "not in 60 s"
    assert cell(record(seconds=1)) == "1.0; only 1 of 3 faults"
    assert cell() == "not measured"


def test_a_run_replaces_only_its_predecessor() -> None:
    other = dataclasses.replace(record(seconds=7), part="other")
    results = Results({}, {}, records=[other, record(0, seconds=1), record(1, seconds=2)])
    results.add([record(0, seconds=3)])
    assert results.records == [other, record(0, seconds=3)]


@pytest.mark.parametrize("change", [{"commit": "another"}, {"cpu": "faster"}])
def test_figures_of_two_origins_are_never_mixed(run: ModuleType, change: dict[str, Any], tmp_path: Path) -> None:
    file, ours = tmp_path / "results.json", dataclasses.replace(record(seconds=1), **current_origin()._asdict())
    results = Results(**surroundings(), records=[ours, dataclasses.replace(ours, **change)])
    results.save(file)
    with pytest.raises(ValueError, match="not all of one commit"):
        report.figures(results)
    with pytest.raises(ValueError, match="measure everything"):
        run.open_results(file, is_partial=True)
    assert run.open_results(file, is_partial=False).records == []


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
    assert {one.key for one in results.records} == {one.key for one in PLAN}, "run make figures, with ft_launcher"
    texts, pages = report.figures(results), [page.read_text(encoding="utf-8") for page in report.PAGES]
    for page in pages:
        assert report.fill(page, texts) == page, advice
    assert sorted(name for page in pages for _, name in report.REGION.findall(page)) == sorted(texts)


def test_only_the_marked_regions_of_a_page_are_written() -> None:
    page = "before\n<!-- figures: a -->\n{}<!-- end of figures -->\nafter\n"
    for old in ("", "old\n"):
        assert report.fill(page.format(old), {"a": r"new \1"}) == page.format("\nnew \\1\n\n")
    with pytest.raises(LookupError, match="no figures with the name a"):
        report.fill(page.format(""), {})


def test_a_stored_result_file_opens_and_none_of_its_figures_is_shown() -> None:
    file = stored("fe4b8a2", "results/rendezvous.json")
    results = Results.load(file)
    assert [it.values for it in results.records] == [it["values"] for it in json.loads(file.read_text())["records"]]
    with pytest.raises(ValueError, match="not all of one commit"):
        report.figures(results)


@pytest.mark.slow
def test_the_overhead_is_measured_for_each_launcher() -> None:
    command = [sys.executable, str(BENCHMARKS / "overhead.py"), "--starts=1", "--turns=1"]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    assert ran.returncode == 0, ran.stderr
    rows = [line.split(" | ") for line in ran.stdout.splitlines()[-3:]]
    assert [row[0] for row in rows] == ["| c10d again", "| rallypoint-c10d", "| rallypoint-c10d, hang_timeout"]
    assert all(float(cell.split()[0]) > 0 for row in rows for cell in row[1:])
