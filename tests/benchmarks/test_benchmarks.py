"""The benchmarks measure what they say; how long anything takes is not tested. The stored figures are those that the
documentation shows."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[2]
BENCHMARKS = ROOT / "benchmarks"
sys.path.insert(0, str(BENCHMARKS))
OURS = {"rallypoint-etcd", "rallypoint-etcd3"}
DYNAMIC = {"rallypoint-c10d", "rallypoint-etcd-v2"}


@pytest.fixture(scope="module")
def quick(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    """The result file of the quick mode, and what it printed."""
    file = tmp_path_factory.mktemp("results") / "quick.json"
    command = [sys.executable, str(BENCHMARKS / "rendezvous.py"), "--quick", "--out", str(file)]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")
    return file, ran.stdout


def found(file: Path, part: str) -> dict[str, dict[str, float]]:
    records = json.loads(file.read_text())["records"]
    return {record["backend"]: record["values"] for record in records if record["part"] == part}


@pytest.mark.ci
def test_the_quick_mode_measures_both_sides(quick: tuple[Path, str]) -> None:
    file, _ = quick
    assert found(file, "processes").keys() - {"ft_launcher"} == {"etcd", "etcd-v2", "c10d", *OURS, *DYNAMIC}
    assert ("ft_launcher" in found(file, "processes")) != ("not checked: ft_launcher" in quick[1])
    assert {backend for backend, values in found(file, "processes").items() if values.get("floor")} == OURS | DYNAMIC
    for part in ("processes", "threads", "moved", "idle", "store"):
        for backend, values in found(file, part).items():
            assert found(file, part).keys() >= OURS
            assert min(values.values()) >= 0, (part, backend, values)
            assert next(iter(values.values())) > 0, (part, backend, values)


@pytest.mark.ci
def test_the_simulated_workers_ask_as_often_as_real_ones(quick: tuple[Path, str]) -> None:
    from scale import VARIANTS
    from simulation import Costs, Run, Site

    costs = Costs(first=0.0, ask=0.001, ask_byte=0.0, read=0.0001, write=0.0002, byte=0.0)
    for backend, values in found(quick[0], "barrier").items():
        simulated = Run(VARIANTS[backend](1), 1, costs, Site(cores=2)).outcome(60).requests
        # Some are no matter of the protocol: a first renewal (etcd), the record of who met (ours).
        others = {"etcd": 1, "rallypoint-etcd": 1, "rallypoint-etcd3": 2}[backend]
        assert simulated <= values["requests"] <= simulated + others, backend


@pytest.mark.ci
def test_a_result_file_tells_the_machine_but_not_which(quick: tuple[Path, str]) -> None:
    data: dict[str, Any] = json.loads(quick[0].read_text())
    assert data["machine"].keys() == {"cores", "architecture", "system"}
    assert {"python", "torch", "etcd", "rallypoint"} <= data["versions"].keys()
    assert re.fullmatch(r"\d{4}-\d\d-\d\d", data["date"])


@pytest.mark.ci
def test_every_target_is_judged(quick: tuple[Path, str]) -> None:
    from targets import TARGETS

    _, _, told = quick[1].partition("\nTargets\n")
    verdicts = [re.split(r"  +", line)[0] for line in told.splitlines()]
    assert len(verdicts) == len(TARGETS)
    assert set(verdicts) <= {"reached", "not reached", "not checked"}


@pytest.mark.ci
def test_a_run_goes_on_where_it_was_interrupted(quick: tuple[Path, str], tmp_path: Path) -> None:
    import rendezvous

    data = json.loads(quick[0].read_text())
    missing = data["records"].pop()
    file = tmp_path / "interrupted.json"
    file.write_text(json.dumps(data))
    plan = [key for key in rendezvous.keys(rendezvous.QUICK) if rendezvous.available(key[1])]
    there = {record.key for record in rendezvous.begun(file, plan, resume=True).records}
    assert set(plan) - there == {tuple(missing[name] for name in ("part", "backend", "size", "repetition"))}
    assert not rendezvous.begun(file, plan, resume=False).records


def test_a_file_that_is_no_result_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    import rendezvous

    file = tmp_path / "other.json"
    file.write_text("[]")
    monkeypatch.setattr(sys, "argv", ["rendezvous.py", "--quick", "--out", str(file)])
    assert rendezvous.main() == 2
    assert len(capsys.readouterr().err.splitlines()) == 1


def test_the_documentation_shows_the_stored_figures() -> None:
    import report
    from results import RESULTS, Results

    results, scale = Results.load(RESULTS), json.loads(RESULTS.with_name("scale.json").read_text())
    advice = "run python benchmarks/report.py"
    assert report.PAGE.read_text() == report.page(results, scale), advice
    for readme, say in report.READMES.items():
        assert report.summary(results, say) in readme.read_text(), advice


def test_a_result_file_without_floors_and_dates_of_records_opens(tmp_path: Path) -> None:
    """As release fe4b8a2 has written them."""
    from results import Results
    from targets import judged

    record = {"part": "again", "backend": "rallypoint-etcd", "size": 16, "repetition": 0, "took": 1.0}
    old = {"machine": {}, "versions": {}, "date": "2026-12-17", "records": [{**record, "values": {"seconds": 0.05}}]}
    (tmp_path / "old.json").write_text(json.dumps(old))
    results = Results.load(tmp_path / "old.json")
    assert results.records[0].date == "2026-12-17"
    assert [one.figure for one in judged(results) if one.verdict != "not checked"] == ["0.05 s"]


@pytest.mark.parametrize(
    ("ours", "verdict"), [({"seconds": 3}, "reached"), ({"seconds": 6}, "not reached"), ({"ended": 1}, "not reached")]
)
def test_a_job_that_is_slow_or_ends_misses_its_targets(ours: dict[str, float], verdict: str) -> None:
    from results import Record, Results
    from targets import RACES, judged

    sides = {"rallypoint-c10d": ours, "c10d": {"seconds": 4}}
    records = [Record(part, side, size, 0, 1, values) for part, size in RACES for side, values in sides.items()]
    told = {one.target.text: one.verdict for one in judged(Results({}, {}, records=records))}
    assert told["seconds when a node joins"] == told["time beside `c10d`, at worst"] == verdict
    assert told["time beside `ft_launcher`, at worst"] == "not checked"


def test_a_mutant_that_is_judged_anew_replaces_its_line_in_the_matrix(tmp_path: Path) -> None:
    from mutation import renewed, store

    file = tmp_path / "mutation.json"
    lived, told = ({"name": "b", "side": "worker", "told": {}, "reason": ""}, {"name": "b", "told": {"graph": "other"}})
    other = {"name": "a", "side": "worker", "told": {"graph": "other"}, "reason": ""}
    store(file, [other, lived], whole=True)
    assert renewed(file, [told]) == ([other, told], True)
    file.write_text(file.read_text().replace('"fingerprint": "', '"fingerprint": "of other sources '))
    assert renewed(file, [told]) == ([], False)
