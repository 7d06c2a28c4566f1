"""The benchmark of the etcd classes measures both sides, and hides no failure."""

import subprocess
import sys
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).resolve().parents[3] / "benchmarks"
sys.path.insert(0, str(BENCHMARKS))

import etcd_report  # noqa: E402
from distant_server import DistantServer  # noqa: E402
from etcd_report import DISTANT, FIRST, NEXT, OURS, OURS_V3, PYTORCH  # noqa: E402
from results import Record, Results  # noqa: E402


def test_a_failed_run_is_in_the_table_and_its_size_is_not_the_headline() -> None:
    times = {(PYTORCH, 2): (3000, 5000), (OURS, 2): (1000, 1000), (PYTORCH, 8): (9000,), (OURS, 8): (2000, 2000)}
    records = [
        Record(FIRST, side, size, run, 0, {"ms": ms, "requests": 7}, commit="new")
        for (side, size), runs in times.items()
        for run, ms in enumerate(runs)
    ]
    failed = Record(FIRST, PYTORCH, 8, 1, 0, {}, "wrong ranks", commit="new")
    results = Results({"cores": 2}, {}, records=[*records, failed])
    assert "| 2 | 4,000 (3,000–5,000) | 1,000 | 7 | 7 |" in etcd_report.rounds_table(results, FIRST)
    assert "| 8 | 9,000; one run; wrong ranks | 2,000 | 7 | 7 |" in etcd_report.rounds_table(results, FIRST)
    assert etcd_report.headline(results, "{size}: {ours} and {theirs}") == "2: 1.0 and 4.0"


def test_only_sequential_requests_count_as_round_trips(etcd_server) -> None:
    def ask(*lines: HTTPConnection) -> int:
        before = distant.round_trips.value
        for line in lines:
            line.request("GET", "/version")
        for line in lines:
            line.getresponse().read()
        return distant.round_trips.value - before

    with closing(DistantServer(etcd_server.get_port(), 0.2)) as distant, ExitStack() as stack:
        lines = [stack.enter_context(closing(HTTPConnection("127.0.0.1", distant.port, 10))) for _ in range(3)]
        assert ask(lines[0]) == 2, "the connection, and the request"
        ask(*lines)
        assert (ask(*lines), ask(lines[0]) + ask(lines[1])) == (1, 2)


@pytest.mark.slow
def test_both_sides_are_measured_and_their_requests_are_counted(tmp_path: Path) -> None:
    file = tmp_path / "results.json"
    subprocess.run([sys.executable, BENCHMARKS / "etcd_classes.py", "--sizes=2", "--runs=1", "--out", file], check=True)
    results = Results.load(file)
    assert {record.problem for record in results.records} == {""}
    for side in (PYTORCH, OURS):
        assert results.runs(NEXT, side, 2)[0].values["requests"] > 2
        assert results.runs("`get_state`", side, 1)[0].values["requests"] == 1
    for side in (PYTORCH, OURS, OURS_V3):
        assert results.runs("`store.get`" + DISTANT, side, 1)[0].values["round trips"] == 1
