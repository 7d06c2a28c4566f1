"""Measure with coverage.py which of the changed lines the checks execute.

Measuring slows a check down, so it covers only the files that still have an unexecuted line, and those that read their
changed constants. Only coverage.py's raw record is used, on which neither a user's configuration nor
``pragma: no cover`` has any effect.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import threading
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from rallypoint.model.errors import UnusableError
from rallypoint.spec.sources import ROOT
from tools.review.changes import Change, module_name, shipped_python
from tools.review.lines import Arc, Source

if TYPE_CHECKING:
    from coverage import CoverageData

IMPORT_TIMEOUT_S = 60.0
_SETTINGS = """[run]
branch = true
core = ctrace
disable_warnings = no-data-collected, already-imported, no-ctracer
include = {patterns}
"""
_CHILD_SETTINGS = """parallel = true
patch = {patches}
sigterm = {sigterm}
concurrency = {concurrency}
"""


class _Reader(NamedTuple):
    """The lines of one file that read a constant."""

    constant: str
    file: str
    lines: set[int]


class Execution:
    """Keeps track of the changed lines of Python that no check has executed yet."""

    def __init__(self, changes: Iterable[Change] = (), old_root: Path = ROOT) -> None:
        self.can_measure = find_spec("coverage") is not None
        self.unexecuted: dict[str, list[int]] = {}
        """The numbers of those lines, for each file that has any."""
        self._lock = threading.Lock()
        self._thread = threading.local()
        self._sources: dict[str, Source] = {}
        self._arcs: dict[str, set[Arc]] = defaultdict(set)
        self._readers: dict[str, list[_Reader]] = {}
        names = defaultdict(list)
        for change in changes:
            if change.after and not change.is_tla:
                names[change.file].append(change.name)
        for file, changed in names.items():
            old, new = _read_source(old_root, file), _read_source(ROOT, file)
            if lines := {line for name in changed for line in new.changed_lines(name, old)}:
                self._sources[file], self.unexecuted[file] = new, sorted(lines)
        constants = {file: self._sources[file].constants_in(set(lines)) for file, lines in self.unexecuted.items()}
        readers = list(_find_readers(set().union(*constants.values())))
        for file, own in constants.items():
            self._readers[file] = [reader for reader in readers if reader.constant in own and reader.file != file]

    def _with_readers(self, files: Iterable[str]) -> set[str]:
        unfinished = self.unexecuted.keys() & files
        return unfinished | {reader.file for file in unfinished for reader in self._readers[file]}

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Count the lines that this process executes during the block."""
        if not (self.can_measure and any(module_name(file) in sys.modules for file in self.unexecuted)):
            yield
            return
        from coverage import Coverage

        with self._settings_file() as settings:
            coverage = Coverage(data_file=None, config_file=settings)
        coverage.start()
        try:
            yield
        finally:
            coverage.stop()
            with self._lock:
                self._add(coverage.get_data())

    @contextmanager
    def measured_python(self, *, with_subprocesses: bool = False) -> Iterator[list[str]]:
        """Yield a command to use in place of ``python``, and then count the lines that it and its forks executed."""
        if not (self.can_measure and self.unexecuted):
            yield [sys.executable]
            return
        from coverage import CoverageData, CoverageException

        concurrency = "thread, greenlet" if find_spec("greenlet") else "thread"  # The simulation runs on greenlets.
        patches = "_exit, subprocess" if with_subprocesses else "_exit"
        more = _CHILD_SETTINGS.format(concurrency=concurrency, patches=patches, sigterm=with_subprocesses)
        with self._settings_file(more) as settings:
            folder = settings.parent
            yield [sys.executable, "-m", "coverage", "run", f"--rcfile={settings}", f"--data-file={folder / 'data'}"]
            for file in folder.glob("data.*"):
                with self._lock, suppress(CoverageException):  # A fork may have been killed while it wrote its file.
                    data = CoverageData(file)
                    data.read()
                    self._add(data)

    def measure_imports(self, files: Iterable[str]) -> None:
        """Count the lines that ran when this process imported these files, by importing them again in a child."""
        modules = {module_name(file) for file in self._with_readers(files)} & sys.modules.keys()
        if not (self.can_measure and modules):
            return
        with self.measured_python() as python, tempfile.TemporaryDirectory(prefix="rallypoint-review-") as folder:
            script = Path(folder, "imports.py")
            script.write_text(f"import {', '.join(sorted(modules))}\n", encoding="utf-8")
            environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
            with suppress(subprocess.SubprocessError):  # The lines then remain unexecuted.
                command = [*python, str(script)]
                subprocess.run(command, env=environment, capture_output=True, timeout=IMPORT_TIMEOUT_S, check=True)

    @contextmanager
    def recording(self) -> Iterator[dict[str, set[Arc]]]:
        """Yield what this thread's measurements find during the block, for each file that they cover throughout."""
        found: dict[str, set[Arc]] = {}
        self._thread.found = found
        try:
            yield found
        finally:
            del self._thread.found
        with self._lock:
            for file in self._with_readers(self.unexecuted):
                found.setdefault(file, set())

    def replay(self, recorded: Mapping[str, set[Arc]], files: Collection[str]) -> bool:
        """Count what an earlier review has recorded in these unchanged files. Return whether it has covered enough."""
        with self._lock:
            self._count({file: arcs for file, arcs in recorded.items() if file in files})
            return all(file in recorded for file in self._with_readers(self.unexecuted) if file in files)

    @contextmanager
    def _settings_file(self, more: str = "") -> Iterator[Path]:
        with tempfile.TemporaryDirectory(prefix="rallypoint-review-", ignore_cleanup_errors=True) as folder:
            settings = Path(folder, "coveragerc")
            patterns = ", ".join(f"*/{file}" for file in self._with_readers(self.unexecuted))
            settings.write_text(_SETTINGS.format(patterns=patterns) + more, encoding="utf-8")
            yield settings

    def _add(self, data: CoverageData) -> None:
        files = self._with_readers(self.unexecuted)
        found = {file: set(data.arcs(str((ROOT / file).resolve())) or ()) for file in files}
        for file, arcs in found.items():
            getattr(self._thread, "found", {}).setdefault(file, set()).update(arcs)
        self._count(found)

    def _count(self, found: Mapping[str, set[Arc]]) -> None:
        for file, arcs in found.items():
            self._arcs[file].update(arcs)
        for file, lines in self.unexecuted.items():
            elsewhere: dict[str, bool] = defaultdict(bool)
            for reader in self._readers[file]:
                elsewhere[reader.constant] |= any(line in reader.lines for _, line in self._arcs[reader.file])
            if self._arcs[file]:
                self.unexecuted[file] = self._sources[file].unexecuted(lines, self._arcs[file], elsewhere)
        self.unexecuted = {file: lines for file, lines in self.unexecuted.items() if lines}


def _find_readers(constants: set[str]) -> Iterator[_Reader]:
    for file, text in shipped_python(ROOT).items() if constants else ():
        if mentioned := [constant for constant in constants if constant in text]:
            source = _read_source(ROOT, file)
            yield from (_Reader(name, file, lines) for name in mentioned if (lines := source.lines_reading(name)))


def _read_source(root: Path, file: str) -> Source:
    try:
        return Source(file, (root / file).read_text(encoding="utf-8") if (root / file).is_file() else "")
    except SyntaxError as error:
        raise UnusableError(f"{file} cannot be parsed", str(error), "correct the file") from error
