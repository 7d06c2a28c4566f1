"""The benchmark of live mutants draws from a fixed population, and skips only examples that a mutant cannot change."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from live_code import LiveCode
from live_runs import Verdict, run_in_forks

ROOT = Path(__file__).parents[3]
SOURCE = '''
def clamp(value, limit):
    """Return at most the limit."""
    if value is None:
        raise ValueError(f"no value below {limit + 1}")
    if value == 7:
        logger.warning("%d", value + 1)
    return value if value < limit else limit
'''


@pytest.fixture
def code(tmp_path, monkeypatch):
    (tmp_path / "etcd_store.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    return LiveCode(tmp_path)


def in_fork(job):
    [(_, result, _)] = run_in_forks([("", job)], 1)
    return result


def test_the_population_has_no_messages_and_a_later_sample_can_exclude_an_earlier_one(code):
    assert sorted(code.describe(mutant).partition(": ")[2] for mutant in code.probes) == [
        "value < limit -> not value < limit",
        "value < limit -> value <= limit",
        "value is None -> False",
        "value is None -> value is not None",
    ]
    first = code.draw(3, seed=1)
    assert {*first, *code.draw(3, 2, [mutant.name for mutant in first])} == set(code.probes)


@pytest.mark.parametrize("arguments", [(1, 2), (2, 2.0), (None, 2)])
def test_a_mutant_changes_a_call_exactly_if_the_call_reaches_its_probe(code, arguments):
    def call(mutant):
        def job(finish):
            reached = set()
            code.plant(mutant) if mutant else code.plant_probes(reached)
            try:
                finish((repr(__import__("etcd_store").clamp(*arguments)), reached))
            except Exception as error:
                finish((repr(error), reached))

        return in_fork(job)

    result, reached = call(None)
    for mutant, probe in code.probes.items():
        assert (call(mutant)[0] != result) == (probe in reached), mutant.name


@pytest.mark.parametrize(("number", "verdict"), [(signal.SIGPROF, Verdict.HUNG), (signal.SIGKILL, Verdict.CRASHED)])
def test_a_fork_that_dies_has_a_verdict_of_its_own(number, verdict):
    assert in_fork(lambda _: signal.raise_signal(number)).verdict is verdict


@pytest.mark.slow
def test_a_sample_is_measured_and_resumed(tmp_path):
    command = [sys.executable, ROOT / "benchmarks" / "live_mutants.py", tmp_path, "--size=1", "--processes=2"]
    first, second = (subprocess.run(command, capture_output=True, text=True, check=True).stdout for _ in range(2))
    assert len(json.loads((tmp_path / "verdicts.json").read_text())) == 1
    assert first.endswith(second)
    assert "passes without a mutant" in first.removesuffix(second)
