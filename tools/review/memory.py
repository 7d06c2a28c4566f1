"""Remembers what the long computations of a review have returned, so that the next review repeats only some of them.

A result is reused only if all its inputs are the same: its arguments, the installed packages, and each file of the
clone that is not known to be irrelevant. The review draws its verdicts from the results anew each time. The results
are kept in git's own folder, so no branch can bring any.
"""

from __future__ import annotations

import os
import pickle
import re
import shutil
import sys
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from rallypoint.cli.shared import spaces
from rallypoint.model.explorer import collector_off
from rallypoint.model.verdicts import HOLDS
from rallypoint.spec.sources import ROOT
from rallypoint.tla import find_files
from rallypoint.tla.tools import tlc
from rallypoint.tla.tools.graph import Graph
from rallypoint.tla.tools.manifest import Config
from rallypoint.tla.tools.modules import read_source, uncommented
from rallypoint.tla.tools.output import TlcResult
from rallypoint.tla.tools.toolchain import find_jar
from tools.review.execution import Execution

_T = TypeVar("_T")

FOLDER = "rallypoint-review"
_NOT_IN_FORMAL_CHECKS = ("tests/", "impl/", "rallypoint/testing/", "examples/", "benchmarks/")
_SET_BY_THE_SHELL = ("_", "OLDPWD", "SHLVL")


class Inputs(NamedTuple):
    """All that a computation depends on. Only the latest result of each ``name`` is kept."""

    name: str
    files: Sequence[str]
    others: object = None
    """Its ``repr`` counts."""


class Memory:
    """The results in a folder, for a clone with these files. Without a folder, nothing is remembered."""

    def __init__(self, folder: Path | None = None, files: Sequence[str] = (), execution: Execution | None = None):
        self.reused: list[str] = []
        """The names of the results that this review has reused."""
        self._folder, self._execution = folder, execution or Execution()
        self._files = {file: sha256((ROOT / file).read_bytes()).digest() for file in files if (ROOT / file).is_file()}

    def of_models(self, name: str, others: object) -> Inputs:
        """Return the inputs of a computation with a model: all Python but the live code and its tests."""
        python = (file for file in self._files if file.endswith(".py"))
        return Inputs(name, [file for file in python if not file.startswith(_NOT_IN_FORMAL_CHECKS)], others)

    def of_tlc(self, name: str, jobs: Sequence[tlc.Job]) -> Inputs:
        """Return the inputs of runs of TLC: their modules, wherever these are, and the code that starts TLC."""
        texts = [(replace(job, spec_dir=Path()), _read_modules(job)) for job in jobs]
        tools = [file for file in self._files if file.startswith(("tla/", "tools/")) and file.endswith(".py")]
        return Inputs(name, tools, (texts, find_jar().sha256))

    def of_clone(self, name: str) -> Inputs:
        """Return the inputs of a program that may read any file and any variable of the environment."""
        variables = sorted(pair for pair in os.environ.items() if pair[0] not in _SET_BY_THE_SHELL)
        programs = [(path, Path(path).stat().st_ctime) for path in map(shutil.which, ("etcd", "java")) if path]
        return Inputs(name, list(self._files), (variables, programs))

    def call(self, inputs: Inputs, compute: Callable[[], _T], is_lasting: Callable[[_T], object] = bool) -> _T:
        """Return the remembered result, or compute it. It is kept if it ``is_lasting``, with the lines that it ran."""
        remembered: _T | None = self._recall(inputs)
        if remembered is not None:
            return remembered
        with self._execution.recording() as executed:
            result = compute()
        if is_lasting(result):
            self._keep(inputs, result, executed)
        return result

    def explore(self, config: Config, max_states: int | None = None) -> spaces.Found:
        return self._search(f"search up to {max_states}", config, lambda: spaces.explore(config, max_states=max_states))

    def graph(self, config: Config) -> Graph:
        return self._search("graph", config, lambda: spaces.graph(config))

    def _search(self, kind: str, config: Config, search: Callable[[], _T]) -> _T:
        inputs = self.of_models(f"{kind} {config.name}", config)
        return self.call(inputs, self._execution.measure()(search))

    def run_tlc(self, job: tlc.Job) -> TlcResult:
        inputs = self.of_tlc(f"TLC {job.module} {job.cfg}", [job])
        return self.call(inputs, lambda: tlc.run(job), lambda result: result.verdict == HOLDS)

    def state_graphs(
        self, jobs: Sequence[tlc.Job], wanted: Sequence[bool]
    ) -> Iterator[tuple[int, TlcResult, Graph | None]]:
        """Yield what ``tlc.state_graphs`` does, the remembered runs first."""
        inputs = [
            self.of_tlc(f"graph {it} {job.module} {job.cfg}", [job]) for job, it in zip(jobs, wanted, strict=True)
        ]
        new = []
        for index in range(len(jobs)):
            if remembered := self._recall(inputs[index]):
                yield index, *remembered
            else:
                new.append(index)
        runs = tlc.state_graphs([jobs[index] for index in new], os.cpu_count() or 1, [wanted[index] for index in new])
        for place, result, graph in runs:
            if result.verdict == HOLDS:
                self._keep(inputs[new[place]], (result, graph), None)
            yield new[place], result, graph

    @cached_property
    def _packages(self) -> list[str]:
        return sorted(str(path) for folder in sys.path for path in Path(folder).glob("*.dist-info"))

    def _checksum(self, inputs: Inputs) -> bytes:
        files = [(file, self._files[file]) for file in inputs.files]
        return sha256(repr((inputs.name, inputs.others, files, sys.version, self._packages)).encode()).digest()

    def _place(self, folder: Path, inputs: Inputs) -> Path:
        return folder / sha256(inputs.name.encode()).hexdigest()

    def _recall(self, inputs: Inputs) -> Any:
        """Return None if there is no such result, or if it does not tell about a line that is still unexecuted."""
        if not self._folder:
            return None
        with suppress(Exception), collector_off():  # A damaged file can raise anything.
            content, checksum = self._place(self._folder, inputs).read_bytes(), self._checksum(inputs)
            if content.startswith(checksum):
                result, executed = pickle.loads(zlib.decompress(content.removeprefix(checksum)))
                if executed is None or self._execution.replay(executed, inputs.files):
                    self.reused.append(inputs.name)
                    return result
        return None

    def _keep(self, inputs: Inputs, result: object, executed: Mapping[str, object] | None) -> None:
        """Keep nothing if a file was written after this process began, which may then have run either version."""
        if not self._folder:
            return
        with suppress(OSError, pickle.PicklingError, AttributeError, TypeError), collector_off():
            if max((ROOT / file).stat().st_ctime for file in inputs.files) < _find_start_time():
                self._folder.mkdir(exist_ok=True)
                content = zlib.compress(pickle.dumps((result, executed)), 1)  # zlib notices a file that is cut off.
                self._place(self._folder, inputs).write_bytes(self._checksum(inputs) + content)


def _read_modules(job: tlc.Job) -> list[str]:
    """Return the text of each module in the job's folder that the job names anywhere, directly or not."""
    unread, texts = (
        {file.stem: file for file in find_files("*.tla", job.spec_dir)},
        [job.module, *job.generated.values()],
    )
    for text in texts:  # The list grows while it is read.
        texts += [
            read_source(unread.pop(name)) for name in sorted(unread.keys() & re.findall(r"\w+", uncommented(text)))
        ]
    return texts


def _find_start_time() -> float:
    """Return when this process began, as ``time.time`` counts."""
    ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b") ")[2].split()[19])
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")
