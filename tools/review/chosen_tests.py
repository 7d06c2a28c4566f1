"""Choose the tests that a change concerns, and divide them into runs of pytest, the most telling ones first."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from rallypoint.spec.protocols import Protocol
from rallypoint.spec.sources import ROOT
from rallypoint.testing.cluster import NodeKind
from tools.review.call_map import CallMap
from tools.review.changes import Change, module_name
from tools.review.quick_tests import AS_IN_CI, QUICK, WITH_SLOW, Batch

if TYPE_CHECKING:
    from rallypoint.testing.handlers.machine import RendezvousMachine

MODEL_TESTS = "tests/model/"
BATCH_S = 60
"""A run of pytest gets files of about this duration, which repays its start."""
UNKNOWN_FILE_S = 10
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
    calls: CallMap,
    *,
    of_clauses: Collection[str] = (),
    of_edited_clauses: Collection[str] = (),
    edited: Sequence[str] = (),
    protocols: Sequence[Protocol] = (),
    everything: bool = False,
) -> list[Batch]:
    """Return the runs of pytest.

    Args:
        changes: The files that execute these definitions run, and those that import their modules.
        files: The changed files. The test files among them run.
        calls: The record of which files execute what. Test files that are newer than it run, too.
        of_clauses: The tests of the clauses that the change concerns.
        of_edited_clauses: The tests of new or reworded clauses, which run even if they are marked ``ci``.
        edited: The tests whose own code has changed. The review cannot pass without them.
        protocols: Their stateful tests run on the simulator, with a few examples.
        everything: Whether the tests of CI run, too, and the slow ones among ``edited``.
    """
    existing = _test_files()
    changed_files = [file for file in existing if file in files]
    importing = list(_importing_files(changes, existing))
    executing = executing_files(changes, calls)
    unknown = [file for file in existing if file not in calls.tests] if executing or importing else []
    others = [file for file in dict.fromkeys([*executing, *importing, *unknown]) if file not in changed_files]
    usual = AS_IN_CI if everything else QUICK
    named = [test for test in sorted(of_clauses) if test not in of_edited_clauses]
    first = Batch([*named, *changed_files], usual, named=True)
    rest = [Batch(group, usual) for group in divide(others)]
    batches = [
        first,
        *rest[:1],
        Batch(edited, WITH_SLOW if everything else AS_IN_CI, named=True, required=True),
        Batch(sorted(of_edited_clauses), AS_IN_CI, named=True),
        *_stateful_batches(protocols),
        *rest[1:],
    ]
    return [batch for batch in batches if batch.tests]


def spare_batches(calls: CallMap, chosen: Iterable[Batch]) -> list[Batch]:
    """Return all other quick tests if the record is out of date, because any of them may execute a change by now."""
    others = set(_test_files() if calls.outdated else ()).difference(*(batch.tests for batch in chosen))
    edited_first = sorted(others, key=lambda file: (file in calls.tests and file not in calls.outdated, file))
    return [Batch(files, QUICK, is_spare=True) for files in divide(edited_first)]


def _test_files() -> list[str]:
    return sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py"))


def executing_files(changes: Iterable[Change], calls: CallMap) -> list[str]:
    """Return the test files that execute a changed definition. The short and the irreplaceable ones come first."""
    rivals: dict[str, int] = {}
    for tests in sorted(map(calls.tests_of, changes), key=len, reverse=True):
        rivals |= dict.fromkeys(tests, len(tests))
    seconds = _durations()
    existing = (file for file in rivals if (ROOT / file).is_file())
    return sorted(existing, key=lambda file: (rivals[file] * (1 + seconds.get(file, UNKNOWN_FILE_S)), file))


def divide(files: Sequence[str]) -> list[list[str]]:
    """Cut the files into groups of about ``BATCH_S``, and keep their order."""
    seconds, total_s = _durations(), BATCH_S
    groups: list[list[str]] = []
    for file in files:
        if total_s >= BATCH_S:
            groups.append([])
            total_s = 0
        groups[-1].append(file)
        total_s += 1 + seconds.get(file, UNKNOWN_FILE_S)
    return groups


def _durations() -> dict[str, int]:
    with suppress(OSError, ValueError, LookupError):  # They only decide the order.
        return dict(json.loads((ROOT / "tests/durations.json").read_bytes())["quick"])
    return {}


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
    """Yield the files that import a changed module, whose tests may read a constant without calling anything.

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
