"""The project's checks detect a model that is wrong in one place. CI tries a sample, and the slow suite the rest.

The project ships no kill matrix.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import stored_data
from samples import slow_except

ROOT = Path(__file__).parents[3]
sys.path.insert(0, str(ROOT / "tests" / "model"))

from layers import LAYERS, Judge  # noqa: E402
from matrix import fingerprint, record, store, stored  # noqa: E402
from mutate import Mutant, compiled  # noqa: E402
from reference import reference  # noqa: E402
from subjects import SUBJECTS  # noqa: E402
from survivors import REASONS  # noqa: E402
from tla_mutants import TLA_MUTANTS, judge_tla  # noqa: E402

SAMPLES = {
    "etcd": {
        "graph": "etcd.document._list not 1",
        "contracts": "etcd.document._int and-or 2",
        "tests": "etcd.worker.should_abort_wait guard 1",
    },
    "etcd3": {
        "graph": "etcd3.participant.is_closed comparison 1",
        "contracts": "etcd3.document._is_valid and-or 1",
        "tests": "etcd3.membership.watched_prefix branches 1",
    },
    "dynamic": {
        "graph": "dynamic.document.complete_round constant 1",
        "contracts": "dynamic.document.remove_nodes guard 1",
        "tests": "dynamic.worker.is_leaving comparison 1",
    },
    "job": {
        "graph": "agent.job.rules.Rules.is_worker_failure not 1",
        "contracts": "agent.job.ranks.find_rank_conflict guard 1",
        "tests": "core.run.check_bounds guard 1",
    },
}
"""For each protocol and layer, a mutant that this layer kills first if only the first space is used."""
ONE_IN_CI = slow_except(SUBJECTS, "etcd3")


def named(protocol: str, name: str) -> Mutant:
    return next(mutant for mutant in SUBJECTS[protocol].every_mutant() if mutant.name == name)


@pytest.mark.ci
@pytest.mark.parametrize("protocol", ONE_IN_CI)
def test_each_mutant_has_a_name_and_code_of_its_own(protocol: str) -> None:
    subject = SUBJECTS[protocol]
    every, chosen = subject.every_mutant(), subject.chosen()
    assert len({mutant.name for mutant in every}) == len(every)
    assert len(chosen) >= 90
    assert all(compiled(mutant).co_name == mutant.function.rpartition(".")[2] for mutant in chosen)
    assert {f"{mutant.module}.{mutant.function}" for mutant in chosen} >= (subject.thorough or set())


def test_each_mutant_of_the_specification_changes_exactly_one_place() -> None:
    assert all(mutant.texts() for mutant in TLA_MUTANTS)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", SUBJECTS)
def test_each_layer_passes_the_correct_code_and_kills_a_mutant(protocol: str, tmp_path: Path) -> None:
    subject, sample = SUBJECTS[protocol], SAMPLES[protocol]
    judge = Judge(subject, [reference(subject.spaces()[0], tmp_path)])
    assert judge.judge(None) == {}
    assert {name: [*judge.judge(named(protocol, name))] for name in sample.values()} == {
        name: [layer] for layer, name in sample.items()
    }
    if protocol == "etcd":
        assert judge.judge(None, every_layer=True) == {}
        assert {*judge.judge(named(protocol, sample["graph"]), every_layer=True)} == {*LAYERS}


@pytest.mark.slow
def test_tlc_passes_the_correct_specification_and_kills_a_mutant(tmp_path: Path) -> None:
    references, mutant = [reference(SUBJECTS["etcd"].spaces()[0], tmp_path)], TLA_MUTANTS[0]
    assert judge_tla(replace(mutant, new=mutant.old), references) == {}
    assert "graph" in judge_tla(mutant, references)


def test_a_protocol_replaces_only_its_own_part_of_the_matrix(tmp_path: Path) -> None:
    file, mutant = tmp_path / "mutation.json", Mutant("agent.job.node", "decide", "guard", 1)
    other = record("etcd3", Mutant("etcd3.worker", "step", "guard", 1), {"graph": "a space"})
    store(file, "job", [record("job", mutant, {})], possible=1, head={})
    store(file, "etcd3", [other], possible=1, head={})
    store(file, "job", [record("job", mutant, {"tests": "a test"})], possible=1, head={})
    assert stored(file, "etcd3") == {other["name"]: other}
    assert [one["told"] for one in stored(file, "job").values()] == [{"tests": "a test"}]
    file.write_text(file.read_text().replace(fingerprint("job"), "of other sources"))
    assert (len(stored(file, "job")), len(stored(file, "etcd3"))) == (0, 1)


@pytest.mark.parametrize("commit", ["fe4b8a2", "1e64590"])
def test_a_stored_matrix_opens(commit: str, tmp_path: Path) -> None:
    text, file = stored_data.stored(commit, "results/mutation.json").read_bytes(), tmp_path / "mutation.json"
    file.write_bytes(text)
    assert stored(file, "etcd") == {}, "it is about other sources"
    store(file, "job", [], possible=0, head={})
    assert len(stored(file, "etcd", current=False)) == len(json.loads(text)["mutants"])


@pytest.mark.ci
def test_each_reason_names_an_existing_mutant() -> None:
    names = {it.name for subject in SUBJECTS.values() for it in (*subject.every_mutant(), *subject.tla_mutants)}
    assert REASONS.keys() <= names


def test_the_documented_example_plants_something() -> None:
    page = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
    [(protocol, wanted)] = re.findall(r"benchmarks/mutation.py (\w+) --only (\S+)", page)
    assert any(wanted in mutant.name for mutant in SUBJECTS[protocol].every_mutant())


@pytest.mark.slow
@pytest.mark.timeout(0)  # It needs a quarter of an hour of one processor, and has a deadline of its own.
@pytest.mark.parametrize("protocol", [name for name, subject in SUBJECTS.items() if subject.needs_reasons])
def test_every_survivor_has_a_reason(protocol: str, tmp_path: Path) -> None:
    command = [sys.executable, ROOT / "benchmarks" / "mutation.py", protocol, "--out", tmp_path / "mutation.json"]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=4 * 3600, check=False)
    assert ended.returncode == 0, ended.stdout[-3000:] + ended.stderr
