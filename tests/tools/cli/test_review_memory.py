"""A review reuses a result only if nothing has changed that it may depend on."""

import math
import os
import pickle
import runpy
import subprocess
import sys

import pytest

from rallypoint.spec.definitions import parse_definitions
from rallypoint.tla.tools.tlc import Job
from rallypoint.tla.tools.values import Fn
from tools.review import execution, memory, quick_tests
from tools.review.changes import Change
from tools.review.results import Results

FILES = {
    "model/errors.py": "def used():\n    return 1\ndef unused():\n    return 2\nused()\n",
    "impl/a.py": "",
    "README.md": "",
    "tla/tools/a.py": "",
    "tla/A.tla": "EXTENDS Integers,\n    B\n",
    "tla/B.tla": "",
    "tla/AProof.tla": "EXTENDS A\n",
}
KINDS = {
    "model": lambda it, root: it.of_models("name", ()),
    "TLC": lambda it, root: it.of_tlc("name", [Job(root / "tla", "A", "")]),
    "test": lambda it, root: it.of_clone("name"),
}


@pytest.fixture
def root(tmp_path, monkeypatch):
    """A clone whose files were all written before the review began."""
    for file, text in FILES.items():
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text(text)
    monkeypatch.setattr(memory, "ROOT", tmp_path)
    monkeypatch.setattr(execution, "ROOT", tmp_path)
    monkeypatch.setattr(memory, "_find_start_time", lambda: math.inf)
    return tmp_path


def begin_review(root, measured=None):
    return memory.Memory(root / "memory", list(FILES), measured)


def find_repeated(root):
    """Return the kinds of computation that a new review runs."""
    remembering, repeated = begin_review(root), set()
    for kind, inputs in KINDS.items():
        remembering.call(inputs(remembering, root)._replace(name=kind), lambda kind=kind: repeated.add(kind) or "holds")
    return repeated


@pytest.mark.parametrize(
    ("file", "repeated"),
    [
        ("model/errors.py", {"model", "test"}),
        ("impl/a.py", {"test"}),
        ("README.md", {"test"}),
        ("tla/tools/a.py", {"model", "TLC", "test"}),
        ("tla/B.tla", {"TLC", "test"}),
        ("tla/AProof.tla", {"test"}),
    ],
)
def test_a_computation_is_repeated_once_one_of_its_inputs_has_changed(root, file, repeated):
    assert (find_repeated(root), find_repeated(root)) == ({*KINDS}, set())
    (root / file).write_text(FILES[file] + "\n")
    assert find_repeated(root) == repeated


def test_tests_are_repeated_in_another_environment(root, monkeypatch):
    find_repeated(root)
    monkeypatch.setenv("RALLYPOINT_OTHER", "1")
    assert find_repeated(root) == {"test"}


def test_a_damaged_result_is_computed_again(root):
    find_repeated(root)
    for file in (root / "memory").iterdir():
        file.write_bytes(file.read_bytes()[:-1])
    assert find_repeated(root) == {*KINDS}


def test_nothing_is_kept_if_its_files_were_written_while_the_process_ran(root, monkeypatch):
    monkeypatch.undo()
    monkeypatch.setattr(memory, "ROOT", root)
    assert (find_repeated(root), find_repeated(root)) == ({*KINDS}, {*KINDS})


@pytest.mark.parametrize(
    ("code", "verdict", "runs"), [(0, "holds", 1), (0, "not checked", 2), (1, "violated", 2), (None, "holds", 2)]
)
def test_only_a_run_in_which_each_test_has_passed_is_reused(root, monkeypatch, code, verdict, runs):
    started = []

    def run_pytest(python, batch, on_result, should_stop):
        started.append(batch)
        on_result("test_a.py::test_a", verdict, "")
        return code, ""

    monkeypatch.setattr(quick_tests, "run_pytest", run_pytest)
    first, second = (Results(memory=begin_review(root)) for _ in range(2))
    for results in first, second:
        with quick_tests.testing([quick_tests.Batch(["test_a.py"], quick_tests.QUICK, named=True)], results):
            pass
    assert (len(started), second.rows) == (runs, first.rows)


@pytest.mark.ci
@pytest.mark.parametrize("was_measured", [True, False])
def test_a_reused_result_counts_exactly_the_lines_that_it_has_executed(root, was_measured):
    file = "model/errors.py"
    changes = [Change(file, name, None, new) for name, new in parse_definitions(file, FILES[file]).items()]
    for measured in (
        execution.Execution(changes * was_measured, root / "old"),
        execution.Execution(changes, root / "old"),
    ):
        remembering = begin_review(root, measured)
        run = measured.measure()(lambda: list(runpy.run_path(str(root / file))))
        remembering.call(remembering.of_models("name", ()), run)
    assert (bool(remembering.reused), measured.unexecuted) == (was_measured, {file: [3, 4]})


def test_a_state_from_another_process_equals_its_twin_in_this_one():
    program = f"import pickle, sys; from {Fn.__module__} import Fn; pickle.dump({{Fn(dict(a='b'))}}, sys.stdout.buffer)"
    written = subprocess.check_output([sys.executable, "-c", program], env={**os.environ, "PYTHONHASHSEED": "1"})
    assert Fn({"a": "b"}) in pickle.loads(written)
