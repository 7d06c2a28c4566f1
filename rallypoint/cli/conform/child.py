"""The child process that runs one of PyTorch's test files, on PyTorch's modules or on ours.

It writes each finding to a file at once, as one line of JSON, so that a crash or a hang loses none of them.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
import time
import traceback
import unittest
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType, TracebackType
from typing import IO, Any, TypeAlias

UPSTREAM, OURS = "upstream", "ours"
PACKAGE = "torch.distributed.elastic.rendezvous"
REPLACED = ("etcd_server", "etcd_store", "etcd_rendezvous", "etcd_rendezvous_backend")

Raised: TypeAlias = "tuple[type[BaseException], BaseException, TracebackType] | tuple[None, None, None]"


class Recorder(unittest.TestResult):
    """Writes a line for each test that starts and for each that ends."""

    def __init__(self, report: IO[str]) -> None:
        super().__init__()
        self._report = report
        self._began = 0.0
        self._found: dict[str, str] = {}

    def startTest(self, test: unittest.TestCase) -> None:  # noqa: N802  (unittest's names)
        self._found = {"outcome": "ok"}
        say(self._report, "started", test=test.id())
        self._began = time.monotonic()

    def stopTest(self, test: unittest.TestCase) -> None:  # noqa: N802
        say(self._report, "ended", test=test.id(), seconds=round(time.monotonic() - self._began, 3), **self._found)

    def addError(self, test: unittest.TestCase, err: Raised) -> None:  # noqa: N802
        if isinstance(test, unittest.TestCase):
            self._note("error", err)
        else:  # The setup of a class or a module has failed, so its tests never start.
            say(self._report, "unprepared", test=test.id(), **told(err[1]))

    def addFailure(self, test: unittest.TestCase, err: Raised) -> None:  # noqa: N802
        self._note("failed", err)

    def addSubTest(self, test: unittest.TestCase, subtest: unittest.TestCase, err: Raised | None) -> None:  # noqa: N802
        if err is not None:
            self._note("failed" if isinstance(err[1], test.failureException) else "error", err)

    def addSkip(self, test: unittest.TestCase, reason: str) -> None:  # noqa: N802
        self._found = {"outcome": "skipped", "error": reason}

    def addUnexpectedSuccess(self, test: unittest.TestCase) -> None:  # noqa: N802
        self._found = {"outcome": "failed", "error": "expected to fail, and did not"}

    def _note(self, outcome: str, err: Raised) -> None:
        """Record only the first failure of a test."""
        if self._found.get("outcome") == "ok":
            self._found = {"outcome": outcome, **told(err[1])}


def told(error: BaseException | None) -> dict[str, str]:
    """Describe an exception, with its causes and its traceback."""
    trace = "".join(traceback.format_exception(error)) if error is not None else ""
    chain: list[str] = []
    while error is not None and len(chain) < 10:
        chain.append(f"{type(error).__name__}: {' '.join(str(error).split())[:300]}")
        error = error.__cause__ or error.__context__
    return {"error": chain[0] if chain else "", "causes": " <- ".join(chain[1:]), "trace": trace[-4000:]}


def say(report: IO[str], kind: str, **more: object) -> None:
    report.write(json.dumps({"kind": kind, **more}) + "\n")
    report.flush()


def redirect() -> None:
    """Make every later import of PyTorch's etcd modules return ours."""
    package = importlib.import_module(PACKAGE)
    for name in REPLACED:
        module = importlib.import_module(f"rallypoint.impl.{name}")
        sys.modules[f"{PACKAGE}.{name}"] = module
        setattr(package, name, module)


def sources(module: ModuleType) -> dict[str, str]:
    """Return the module of each class and function of the etcd rendezvous that a test file has imported."""
    found = {name: str(getattr(value, "__module__", "")) for name, value in vars(module).items()}
    return {name: where for name, where in found.items() if where.startswith((f"{PACKAGE}.etcd", "rallypoint.impl."))}


def tests_of(suite: unittest.TestSuite) -> Iterator[unittest.TestCase]:
    for one in suite:
        if isinstance(one, unittest.TestSuite):
            yield from tests_of(one)
        else:
            yield one


def versions(with_npu: bool) -> dict[str, Any]:
    torch = importlib.import_module("torch")
    found: dict[str, Any] = {"torch": torch.__version__}
    if with_npu:
        extension = importlib.import_module("torch_npu")
        found |= {"torch_npu": extension.__version__, "devices": extension.npu.device_count()}
    return found


def main(side: str, file: str, with_npu: bool, report: IO[str]) -> None:
    """Run the tests of ``file`` on the modules of ``side``. With ``with_npu``, import torch_npu first."""
    try:
        found = versions(with_npu)
        if side == OURS:
            redirect()
    except Exception as error:  # An import of foreign code can raise anything.
        say(report, "no environment", **told(error))
        return
    sys.path.insert(0, str(Path(file).parent))
    try:
        module = importlib.import_module(Path(file).stem)
    except BaseException as error:  # A test file may also call sys.exit.
        say(report, "unloadable", **told(error))
        return
    loaded = unittest.defaultTestLoader.loadTestsFromModule(module)
    npu_seen = "torch_npu" in sys.modules
    tests = [test.id() for test in tests_of(loaded)]
    say(report, "loaded", versions=found, sources=sources(module), torch_npu_loaded=npu_seen, tests=tests)
    loaded.run(Recorder(report))
    say(report, "done")


if __name__ == "__main__":
    with open(sys.argv[4], "w", encoding="utf-8") as lines:
        main(sys.argv[1], sys.argv[2], sys.argv[3] == "with", lines)
    sys.stdout.flush()
    os._exit(0)  # Threads and timers that a test has left running must not delay the exit.
