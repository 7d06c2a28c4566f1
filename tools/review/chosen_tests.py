"""Choose the tests that a change concerns, and divide them into runs of pytest, the most telling ones first."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from rallypoint.spec.parts import Protocol
from rallypoint.spec.sources import ROOT
from rallypoint.testing.cluster import NodeKind
from tools.review.changes import REVIEWED_FOLDERS, Change, module_name
from tools.review.quick_tests import AS_IN_CI, QUICK, WITH_SLOW, Batch

if TYPE_CHECKING:
    from rallypoint.testing.handlers.machine import RendezvousMachine

MODEL_TESTS = "tests/model/"
TEST_FILES = "tests/**/test_*.py"
FILES_PER_BATCH = 40
"""A run of pytest gets so many files, which repays its start."""
STATEFUL_FILE = "tests/stateful/test_rendezvous.py"
HANDLER_EXAMPLES, HISTORY_EXAMPLES = 10, 50
_PROTOCOL_OF_MACHINE = {
    ("rallypoint-etcd", NodeKind.HANDLER): "etcd",
    ("rallypoint-etcd3", NodeKind.HANDLER): "etcd3",
    ("rallypoint-etcd-v2", NodeKind.HANDLER): "dynamic",
    ("rallypoint-etcd-v2", NodeKind.PYTORCH_HANDLER_ON_OUR_BACKEND): "register",
}
HISTORIES = {"register": ("BackendMachine",), "store": ("V2StoreMachine", "V3StoreMachine")}


def choose_tests(
    changes: Sequence[Change],
    files: Sequence[str],
    *,
    of_clauses: Collection[str] = (),
    of_edited_clauses: Collection[str] = (),
    edited: Sequence[str] = (),
    protocols: Sequence[Protocol] = (),
    everything: bool = False,
) -> list[Batch]:
    """Return the runs of pytest.

    Args:
        changes: If shipped Python is among them, all quick tests run, because any of them may execute it.
        files: The changed files. The test files among them run.
        of_clauses: The tests of the clauses that the change concerns.
        of_edited_clauses: The tests of new or reworded clauses, which run even if they are marked ``ci``.
        edited: The tests whose own code has changed. The review cannot pass without them.
        protocols: Their stateful tests run on the simulator, with a few examples.
        everything: Whether the tests of CI run, too, and the slow ones among ``edited``.
    """
    changed_files = [file for file in _test_files() if file in files]
    importing = [file for file in _importing_files(changes, _test_files()) if file not in files]
    others = [file for file in nearest_files(changes) if file not in (*files, *importing)]
    usual = AS_IN_CI if everything else QUICK
    named = [test for test in sorted(of_clauses) if test not in of_edited_clauses]
    batches = [
        Batch([*named, *changed_files], usual, named=True),
        Batch(importing, usual),
        Batch(edited, WITH_SLOW if everything else AS_IN_CI, named=True, required=True),
        Batch(sorted(of_edited_clauses), AS_IN_CI, named=True),
        *_stateful_batches(protocols),
    ]
    for start in range(0, len(others), FILES_PER_BATCH):
        batches.append(Batch(others[start : start + FILES_PER_BATCH], QUICK, may_be_unrelated=True))
    return [batch for batch in batches if batch.tests]


def _test_files() -> list[str]:
    return sorted(str(path.relative_to(ROOT)) for path in ROOT.glob(TEST_FILES))


def nearest_files(changes: Sequence[Change]) -> list[str]:
    """Return all test files if shipped Python has changed, or else none.

    Those that import a changed module come first, and then those whose paths share the most words with a changed file.
    """
    python = [change for change in changes if change.file.startswith(REVIEWED_FOLDERS) and not change.is_tla]
    files = _test_files() if python else []
    importing = set(_importing_files(python, files))
    words = {word for change in python for word in _words(change.file)}
    return sorted(files, key=lambda file: (file not in importing, -len(words & _words(file))))


def _words(file: str) -> set[str]:
    return set(re.split(r"[/_.]", file))


def machines_of(protocol: Protocol) -> dict[str, type[RendezvousMachine]]:
    """Return the state machines that run a protocol's handlers, by their names."""
    from rallypoint.testing.handlers.machines import MACHINES  # Many reviews need no hypothesis.

    return {
        name: it for name, it in MACHINES.items() if _PROTOCOL_OF_MACHINE.get((it.backend, it.kind)) == protocol.name
    }


def _stateful_batches(protocols: Sequence[Protocol]) -> Iterator[Batch]:
    machines = {protocol.name: tuple(machines_of(protocol)) for protocol in protocols}
    kinds = ("test_simulated", machines, HANDLER_EXAMPLES), ("test_simulated_histories", HISTORIES, HISTORY_EXAMPLES)
    for test, cases, examples in kinds:
        tests = [f"{STATEFUL_FILE}::{test}[{case}]" for it in protocols for case in cases.get(it.name, ())]
        options = f"--simulated={examples}", "--hypothesis-seed=0"
        yield Batch(tests, WITH_SLOW, named=True, options=options, kind="stateful")


def _importing_files(changes: Sequence[Change], files: Sequence[str]) -> Iterator[str]:
    """Yield the files that import a changed module.

    Tests of all kinds import a model, so only the models' own count for it.
    """
    changed = {change.file for change in changes if not change.is_tla}
    modules = set(map(module_name, changed))
    outside_models = {module_name(file) for file in changed if not file.startswith("model/")}
    for file in files if changed else ():
        if set(_imported_names(ROOT / file)) & (modules if file.startswith(MODEL_TESTS) else outside_models):
            yield file


def _imported_names(file: Path) -> Iterator[str]:
    text = file.read_text(encoding="utf-8", errors="replace") if file.is_file() else ""
    for module, names in re.findall(r"^ *(?:from|import) (rallypoint[\w.]*)(?: import (\([^)]*\)|.*))?", text, re.M):
        yield from (module, *(f"{module}.{name}" for name in re.findall(r"\w+", names)))
