"""Finds PyTorch's own rendezvous tests, repairs a known bug in one of them, and classifies their failures.

The test files are read from the user's checkout. This package contains no part of them. They need the package
``expecttest``, because PyTorch's test helpers import it.
"""

from __future__ import annotations

import ast
import difflib
import hashlib
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from rallypoint.model.errors import UnusableError

FOLDER = "test/distributed/elastic/rendezvous"
PATTERNS = ("etcd_*test.py", "dynamic_rendezvous_test.py")
API, TEST_BUG, ENVIRONMENT = "API", "test's own bug", "environment"

NO_LOCAL_ADDR = (
    "it builds EtcdRendezvousHandler without local_addr, which has no default value in the handler (the files of "
    "2.6.0 to 2.10.0; repaired in that of 2.11.0)"
)


@dataclass(frozen=True)
class TestFile:
    """One of the user's test files. ``text`` is what is run, and differs from the file at ``path`` after a repair."""

    __test__ = False  # pytest must not collect this class.

    path: Path
    text: str
    repaired: bool = False
    patch: str = ""
    """The repair, as a unified diff."""
    stored_sha256: str = ""
    """The checksum of a file whose results were loaded from JSON, without its text."""

    @property
    def name(self) -> str:
        """The file's name without its suffix, with a note if it was repaired."""
        return f"{self.path.stem} (repaired)" if self.repaired else self.path.stem

    @property
    def sha256(self) -> str:
        return self.stored_sha256 or hashlib.sha256(self.text.encode()).hexdigest()

    def calls(self, name: str) -> list[ast.Call]:
        """Return the calls of the class with this name. A file that cannot be parsed has none."""
        try:
            nodes = ast.walk(ast.parse(self.text))
        except (SyntaxError, ValueError):
            return []
        return [node for node in nodes if isinstance(node, ast.Call) and getattr(node.func, "id", "") == name]

    @cached_property
    def incomplete_calls(self) -> list[ast.Call]:
        """The calls of EtcdRendezvousHandler that lack its second argument."""
        return [call for call in self.calls("EtcdRendezvousHandler") if len(call.args) == 1 and not call.keywords]


def find_tests(path: Path, *, dynamic: bool = False) -> list[TestFile]:
    """Return the test files in a checkout of PyTorch, or in a folder.

    The test of the dynamic handler uses none of our modules, so it is included only with ``dynamic``.
    A file that omits local_addr is followed by its repaired copy. Raises UnusableError if there is no file, or one
    cannot be read.
    """
    folder = next((place for place in (path / FOLDER, path) if any(place.glob(PATTERNS[0]))), None)
    if folder is None:
        raise UnusableError(
            f"no {PATTERNS[0]} in {path} or its {FOLDER}",
            "--tests",
            "name a checkout of PyTorch, in the version of the installed torch, or that folder of it",
        )
    files, patterns = [], PATTERNS if dynamic else PATTERNS[:1]
    for found in sorted({one for pattern in patterns for one in folder.glob(pattern)}):
        try:
            file = TestFile(found, found.read_text(encoding="utf-8"))
        except (OSError, UnicodeDecodeError) as error:
            raise UnusableError("a test file cannot be read", f"{found}: {error}", "see the file") from error
        files.append(file)
        if file.incomplete_calls:
            files.append(repair(file))
    return files


def repair(file: TestFile) -> TestFile:
    """Return a copy of the file that passes local_addr, and has a leading slash in each prefix.

    The argument alone is not enough. PyTorch's store finds no key below a prefix without that slash, so the test would
    wait for 300 s and fail (defect L-H).
    """
    places = []
    for word in (word for call in file.calls("EtcdRendezvous") for word in call.keywords if word.arg == "prefix"):
        if isinstance(it := word.value, ast.Constant) and isinstance(it.value, str) and not it.value.startswith("/"):
            places.append((it.lineno, it.col_offset, it.end_col_offset, repr("/" + it.value)))
    for it in (call.args[0] for call in file.incomplete_calls):
        places.append((it.end_lineno or 0, it.end_col_offset or 0, it.end_col_offset, ', local_addr="127.0.0.1"'))
    lines = file.text.encode().splitlines(keepends=True)
    for row, start, end, new in sorted(places, reverse=True):
        line = lines[row - 1]
        lines[row - 1] = line[:start] + new.encode() + line[end:]
    text, name = b"".join(lines).decode(), file.path.name
    patch = difflib.unified_diff(file.text.splitlines(keepends=True), text.splitlines(keepends=True), name, name)
    return TestFile(file.path, text, repaired=True, patch="".join(patch))


@dataclass(frozen=True)
class Failure:
    """How a test in a file has failed: the exception, its causes and the traceback."""

    file: TestFile
    error: str
    causes: str
    trace: str


@dataclass(frozen=True)
class Reason:
    """Why a test has failed. ``kind`` is API, TEST_BUG or ENVIRONMENT."""

    kind: str
    text: str


def reason_of(failure: Failure) -> Reason:
    """Return the first reason that fits. A failure that none explains is blamed on the tested modules."""
    for kind, text, fits in REASONS:
        if fits(failure):
            return Reason(kind, text)
    return Reason(API, failure.error)


def _matches(pattern: str) -> Callable[[Failure], bool]:
    return lambda failure: re.search(pattern, f"{failure.error} <- {failure.causes}") is not None


def _lacks_local_addr(failure: Failure) -> bool:
    return bool(failure.file.incomplete_calls) and "local_addr" in failure.error and "TypeError" in failure.error


def _mocks_utcnow(failure: Failure) -> bool:
    """Does the file mock ``utcnow``, although the tested module calls ``now(timezone.utc)``?"""
    replaced = "dynamic_rendezvous.datetime" in failure.file.text and "utcnow.return_value" in failure.file.text
    return replaced and "MagicMock" in failure.trace


def _gives_timedelta(failure: Failure) -> bool:
    """Does the file pass a timedelta for an option that the module reads as whole seconds?"""
    given = "keep_alive_interval=timedelta(" in failure.file.text and "get_as_int" in failure.trace
    return given and failure.error.startswith("TypeError: int()")


def _hides_the_error(failure: Failure) -> bool:
    return failure.error.startswith("UnboundLocalError") and "in find_free_port" in failure.trace


# The order matters: a cause that explains a failure by itself comes first.
REASONS: tuple[tuple[str, str, Callable[[Failure], bool]], ...] = (
    (ENVIRONMENT, "a Python package that the test needs is missing", _matches(r"^ModuleNotFoundError: (?!.*etcd)")),
    (ENVIRONMENT, "no client: python-etcd is missing", _matches(r"No module named 'etcd'|name 'etcd' is not defined")),
    (ENVIRONMENT, "the client does not fit: another etcd module, or urllib3 2.6.0", _matches(r"'Client'|getheaders?'")),
    (
        ENVIRONMENT,
        "missing binary: no etcd in PATH or TORCHELASTIC_ETCD_BINARY_PATH",
        _matches(
            r"(FileNotFoundError|PermissionError|NotADirectoryError): .*etcd"
            r"|no etcd found|cannot run etcd|no such program|is no etcd"
        ),
    ),
    (
        ENVIRONMENT,
        "no v2 API: the server lacks it",
        _matches(r"404 page not found|enable-v2|no v2 API|exited with the code"),
    ),
    (ENVIRONMENT, "port: it cannot be bound", _matches(r"[Aa]ddress already in use|Cannot assign requested address")),
    (ENVIRONMENT, "no room or no permission for files and processes", _matches(r"No space left|Resource temporarily")),
    (
        ENVIRONMENT,
        "the file is of another version of torch: it imports a private name that is not there",
        _matches("^ImportError: cannot import name '_"),
    ),
    (ENVIRONMENT, "the file is not written for this version of Python", _matches("^SyntaxError")),
    (ENVIRONMENT, "the file ends before its tests, as PyTorch's do where CIRCLECI is set", _matches("^SystemExit")),
    (TEST_BUG, NO_LOCAL_ADDR, _lacks_local_addr),
    (TEST_BUG, "it gives a mock as the spec of a mock, which Python 3.11 refuses", _matches(r"^InvalidSpecError")),
    (TEST_BUG, "it replaces datetime.utcnow; the code calls datetime.now(timezone.utc)", _mocks_utcnow),
    (TEST_BUG, "it gives keep_alive_interval as a timedelta; the option is a number of seconds", _gives_timedelta),
    (API, "defect R74: the real error is hidden in this version of torch", _hides_the_error),
)
