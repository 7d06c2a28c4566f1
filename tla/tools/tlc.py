"""Run TLC, several runs side by side if asked, and never leave a process or a file behind.

``output`` interprets what TLC prints, and ``manifest`` lists the configurations.
"""

from __future__ import annotations

import contextlib
import os
import re
import selectors
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TypeAlias

from rallypoint.model.errors import UnusableError
from rallypoint.tla import find_files
from rallypoint.tla.tools.graph import RESULTS, Graph, read_dot
from rallypoint.tla.tools.modules import defines
from rallypoint.tla.tools.output import Output, Progress, TlcResult, computed, read_version, with_transitions
from rallypoint.tla.tools.toolchain import Jar, Java, archive_options, find_jar, find_java
from rallypoint.tla.tools.values import UnreadableError

_FINGERPRINT_POLYNOMIAL = "7"  # It is fixed, so that two runs give the same node ids in the same order.
_SMALL = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx1g", "-Xmn32m")
_LARGE = ("-XX:+UseParallelGC", "-XX:MaxRAMPercentage=50")
_STACK = "-Xss64m"  # A recorded run of 48 nodes needs more than Java's default of 1 MB.
_NO_FILES = ("-XX:-UsePerfData", "-XX:-CreateCoredumpOnCrash")  # A killed JVM would leave these files behind.
# Registering TLC's events with the flight recorder takes a tenth of a short run.
_NO_FLIGHT_RECORDER = "-Djfr.unsupported.vm=true"
_SPEAK_ENGLISH = ("-Duser.language=en", "-Duser.country=US", "-Dfile.encoding=UTF-8")
_RESULTS_MARK = f"{RESULTS} = "
_PRINTS_RESULTS = """---- MODULE {module}WithResults ----
EXTENDS {module}
Printer == INSTANCE TLC
PrintResults == Printer!PrintT("{mark}" \\o Printer!ToString({results}))
====
"""


@dataclass(frozen=True, slots=True)
class Simulation:
    """The settings of a random simulation. ``depth`` is the maximum number of states in a behaviour."""

    behaviours: int
    depth: int
    seed: int


@dataclass(frozen=True, slots=True)
class Job:
    """One run of TLC. ``cfg`` is the text of the configuration file.

    ``dump`` names the dot file to write, and must end in ``.dot``. ``large`` gives the JVM half of the memory and its
    optimising compiler, which pays off in runs of about a minute or more. Only one worker thread guarantees the
    shortest trace and the exact depth. ``coverage`` counts how often each action is taken; without it, short runs take
    a third less time. ``generated`` has the texts of further modules by name. ``stop_after_s`` lets a simulation end in
    order after that time.

    If ``processes`` is set, TLC's distributed server and that many local processes replace the ``workers`` threads. The
    server supports no dump, simulation, coverage or temporal property. It shows only the end of a counterexample, and
    does not name the violated property (``output.UNNAMED``).
    """

    spec_dir: Path
    module: str
    cfg: str
    workers: int = 1
    dump: Path | None = None
    simulation: Simulation | None = None
    timeout_s: float = 120.0
    large: bool = False
    coverage: bool = True
    processes: int = 0
    deadlock: bool = False
    generated: Mapping[str, str] = field(default_factory=dict, hash=False)
    stop_after_s: int | None = None


OnProgress: TypeAlias = Callable[[int, Progress], None]
"""A callback that receives the job's index and its progress."""


def ask_version(java: Java, jar: Jar) -> str:
    """Return the version that TLC prints when it is started without a module, or "" if it prints none."""
    command = [str(java.path), *_SMALL, *_NO_FILES, "-cp", str(jar.path), "tlc2.TLC"]
    try:
        answer = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=15, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return read_version(answer.stdout.decode("utf-8", "replace"))


def run(job: Job, on_progress: OnProgress | None = None) -> TlcResult:
    """Run one job to its end or its timeout. Raises UnusableError if Java or the jar cannot be used."""
    return next(run_all([job], 1, on_progress))[1]


def run_all(
    jobs: Sequence[Job],
    parallel: int,
    on_progress: OnProgress | None = None,
    on_start: Callable[[int], None] | None = None,
) -> Iterator[tuple[int, TlcResult]]:
    """Run the jobs, at most ``parallel`` JVMs at a time; yields (index of the job, result) as each one ends.

    Closing the iterator, or an exception in the caller's loop (Ctrl-C), ends the JVMs that still run.
    Raises UnusableError if Java or the jar cannot be used.
    """
    java, jar = find_java(), find_jar()
    waiting = list(enumerate(jobs))
    running: list[_Run] = []
    try:
        with selectors.DefaultSelector() as selector:
            while waiting or running:
                while waiting and len(running) < parallel:
                    index, job = waiting.pop(0)
                    running.append((_DistributedRun if job.processes else _Run)(index, job, java, jar))
                    selector.register(running[-1], selectors.EVENT_READ, running[-1])
                    if on_start:
                        on_start(index)
                deadline = min(run.deadline for run in running)
                readable = selector.select(max(0.0, deadline - time.monotonic()))
                for key, _ in readable:
                    key.data.read(on_progress)
                for ended in [run for run in running if run.over()]:
                    selector.unregister(ended)
                    running.remove(ended)
                    yield ended.index, ended.finish()
    finally:
        for unfinished in running:
            unfinished.kill()


def state_graphs(
    jobs: Sequence[Job], parallel: int, wanted: Sequence[bool] | None = None
) -> Iterator[tuple[int, TlcResult, Graph | None]]:
    """Run the jobs as ``run_all`` does, and also yield each state graph, or None unless the verdict is ``holds``.

    TLC stops at the first violation, so leave the properties out of the cfg to get the whole graph. With SYMMETRY or
    VIEW, the graph has one arbitrary state of each class, and is useful only for counting. If the dump's number of
    states differs from TLC's count, the verdict is ``harness failed``. ``wanted`` says for each job whether its graph
    is needed. Writing one takes a third of TLC's time. A graph includes the value of ``graph.RESULTS`` in each state.
    """
    with tempfile.TemporaryDirectory(prefix="rallypoint-graph-") as place:
        wanted = wanted or [True] * len(jobs)
        dumps = [Path(place) / f"{index}.dot" if is_wanted else None for index, is_wanted in enumerate(wanted)]
        dumping = [replace(job, dump=dump, coverage=False) for job, dump in zip(jobs, dumps, strict=True)]
        for index, result in run_all([_printing_results(job) if job.dump else job for job in dumping], parallel):
            if dump := dumps[index]:
                yield index, *_with_graph(result, dump, has_results=_dumps_each_state(jobs[index]))
                dump.unlink(missing_ok=True)
            else:
                yield index, result, None


def _dumps_each_state(job: Job) -> bool:
    """Does the dump have each state in which TLC evaluates the invariants, and no other in its place?"""
    return not re.search(r"^\s*(\w*CONSTRAINTS?|SYMMETRY|VIEW)\b", job.cfg, re.M)


def _printing_results(job: Job) -> Job:
    """Add an invariant that prints ``graph.RESULTS``, if the module has it. That changes no state and no verdict."""
    if not (_dumps_each_state(job) and defines(job.spec_dir, job.module, RESULTS, job.generated)):
        return job
    name = f"{job.module}WithResults"
    text = _PRINTS_RESULTS.format(module=job.module, mark=_RESULTS_MARK, results=RESULTS)
    cfg = f"{job.cfg}\nINVARIANT PrintResults\n"
    return replace(job, module=name, cfg=cfg, workers=1, generated={**job.generated, name: text})


def _with_graph(result: TlcResult, dump: Path, *, has_results: bool) -> tuple[TlcResult, Graph | None]:
    texts = [line.removeprefix(_RESULTS_MARK) for line in result.printed if line.startswith(_RESULTS_MARK)]
    result = replace(result, printed=tuple(line for line in result.printed if not line.startswith(_RESULTS_MARK)))
    if result.verdict != "holds":
        return result, None
    try:
        graph = read_dot(dump, texts if has_results else None)
    except (OSError, UnreadableError) as error:
        return replace(result, verdict="harness failed", reason=f"the dump cannot be read: {error}"), None
    if len(graph.states) != result.states:
        reason = f"the dump holds {len(graph.states)} states where TLC counted {result.states}"
        return replace(result, verdict="harness failed", reason=reason), None
    return result, graph


class _Run:
    """One JVM with its directory. It ends by itself, by ``finish`` after the deadline, or by ``kill``."""

    def __init__(self, index: int, job: Job, java: Java, jar: Jar) -> None:
        self.index = index
        self.started = time.monotonic()
        self.deadline = self.started + job.timeout_s
        self._job = job
        self._output = Output(distributed=job.processes > 0)
        self._rest = b""
        self._closed = False
        self._place = Path(tempfile.mkdtemp(prefix="rallypoint-tlc-"))
        self._java, self._jar = java, jar
        try:
            self._work = _working_copy(job, self._place)
            arguments = [*self._main(), *_options(job, self._place), f"{job.module}.tla"]
            self._process = self._start("tmp", arguments, subprocess.PIPE)
        except BaseException:
            shutil.rmtree(self._place, ignore_errors=True)
            raise

    def _main(self) -> list[str]:
        """Return the Java arguments that end with the main class, including the system properties that it needs."""
        limit = self._job.stop_after_s
        return [f"-Dtlc2.TLC.stopAfter={limit}", "tlc2.TLC"] if limit else ["tlc2.TLC"]

    def _start(self, temporary: str, arguments: list[str], output: int) -> subprocess.Popen[bytes]:
        """Start a JVM. ``temporary`` names the subfolder of the run's directory for its temporary files."""
        (self._place / temporary).mkdir()
        settings = [*(_LARGE if self._job.large else _SMALL), _STACK, *_NO_FILES, _NO_FLIGHT_RECORDER, *_SPEAK_ENGLISH]
        settings += archive_options(self._java, self._jar)
        settings.append(_without_statistics(self._place / temporary))
        places = [f"-Djava.io.tmpdir={self._place / temporary}", "-cp", str(self._jar.path)]
        return subprocess.Popen(
            [*_dies_with_us(), str(self._java.path), *settings, *places, *arguments],
            cwd=self._work,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # Only this process gets Ctrl-C, and it then ends the JVM.
        )

    def fileno(self) -> int:
        assert self._process.stdout is not None
        return self._process.stdout.fileno()

    def read(self, on_progress: OnProgress | None) -> None:
        chunk = os.read(self.fileno(), 1 << 16)
        self._closed = not chunk
        *lines, self._rest = (self._rest + chunk).split(b"\n")
        for line in lines:
            progress = self._output.feed(line.decode("utf-8", "replace").rstrip("\r"))
            if progress and on_progress:
                on_progress(self.index, progress)

    def over(self) -> bool:
        return self._closed or time.monotonic() >= self.deadline

    def finish(self) -> TlcResult:
        """Return the result of a run that has ended or timed out. Kill the JVM if it is still running."""
        stopped = ""
        try:
            if not self._closed:
                stopped = f"not finished after {self._job.timeout_s:g} s, ended"
            else:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    self._process.wait(timeout=10)  # The JVM has closed its output, so it is about to exit.
        finally:
            self.kill()
        seconds = time.monotonic() - self.started
        return self._output.result(self._process.returncode, seconds, stopped)

    def kill(self) -> None:
        _end(self._process)
        assert self._process.stdout is not None
        self._process.stdout.close()
        shutil.rmtree(self._place, ignore_errors=True)


class _DistributedRun(_Run):
    """A run of TLC's distributed server. The worker processes start as soon as the server is ready."""

    def __init__(self, index: int, job: Job, java: Java, jar: Jar) -> None:
        self._reservation = _reserve_port()
        try:
            super().__init__(index, job, java, jar)
        except BaseException:
            self._reservation.close()
            raise

    def _main(self) -> list[str]:
        self._network = (
            f"-Dtlc2.tool.distributed.TLCServer.port={self._reservation.getsockname()[1]}",
            "-Dtlc2.tool.distributed.TLCWorker.threadCount=1",
            "-Djava.rmi.server.hostname=127.0.0.1",
        )
        self._workers: list[subprocess.Popen[bytes]] = []
        return [*self._network, "tlc2.tool.distributed.TLCServer"]

    def read(self, on_progress: OnProgress | None) -> None:
        super().read(on_progress)
        if self._output.serving and not self._workers:
            arguments = [*self._network, "tlc2.tool.distributed.TLCWorker", "127.0.0.1"]
            # Append each worker at once, so that ``kill`` finds it if a later start fails.
            for number in range(self._job.processes):
                with self._said(number).open("wb") as said:
                    self._workers.append(self._start(f"worker-{number}", arguments, said.fileno()))

    def _said(self, number: int) -> Path:
        return self._place / f"worker-{number}.out"

    def finish(self) -> TlcResult:
        transitions = self._computed() if self._closed else None
        return with_transitions(super().finish(), transitions)

    def _computed(self) -> int | None:
        """Wait for the workers' counts of transitions, and return the sum. A worker that came too late has none."""
        deadline = time.monotonic() + 10
        while True:
            said = [self._said(number).read_text(errors="replace") for number in range(len(self._workers))]
            transitions = computed(said, self._output.registered)
            running = [worker for worker in self._workers if worker.poll() is None]
            if transitions is not None or not running or time.monotonic() >= deadline:
                return transitions
            with contextlib.suppress(subprocess.TimeoutExpired):
                running[0].wait(timeout=0.1)

    def kill(self) -> None:
        for worker in self._workers:
            _end(worker)
        super().kill()
        self._reservation.close()


def _end(process: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(ProcessLookupError):
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def _without_statistics(home: Path) -> str:
    """Make a home folder in which TLC's usage statistics are switched off, and return the Java option that selects it.

    Unless this file forbids it, newer versions of TLC look up a host name, and report each run to that host.
    """
    (home / ".tlaplus").mkdir()
    (home / ".tlaplus" / "esc.txt").write_text("NO_STATISTICS\n", encoding="utf-8")
    return f"-Duser.home={home}"


def _reserve_port() -> socket.socket:
    """Return a socket that holds a free port on all addresses, as TLC's server needs it seconds later.

    Linux gives that port to nobody else meanwhile. Java can listen on it, because both set SO_REUSEADDR.
    """
    has_ipv6 = socket.has_dualstack_ipv6()
    reservation = socket.socket(socket.AF_INET6 if has_ipv6 else socket.AF_INET)
    if has_ipv6:
        reservation.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("", 0))
    return reservation


def _working_copy(job: Job, place: Path) -> Path:
    """Copy the modules and the cfg to a new directory, because newer versions of TLC write beside the module."""
    modules = find_files("*.tla", job.spec_dir)
    if job.module not in (*job.generated, *(module.stem for module in modules)):
        raise UnusableError(f"no module {job.module}", str(job.spec_dir), "name a module that is there as a .tla file")
    work = place / "spec"
    work.mkdir()
    for module in modules:
        shutil.copyfile(module, work / module.name)
    for name, text in job.generated.items():
        (work / f"{name}.tla").write_text(text, encoding="utf-8")
    (work / f"{job.module}.cfg").write_text(job.cfg, encoding="utf-8")
    return work


def _options(job: Job, place: Path) -> list[str]:
    options = ["-tool", "-fp", _FINGERPRINT_POLYNOMIAL, "-checkpoint", "0", "-metadir", str(place / "meta")]
    options += ["-config", f"{job.module}.cfg"]
    if not job.deadlock:
        options.append("-deadlock")  # This flag switches the check off.
    if job.processes:
        return options
    options += ["-lncheck", "final"]  # Check temporal properties only once, at the end.
    options += ["-workers", str(job.workers)]
    if not job.large:
        options += ["-fpmem", "0.02"]  # Clearing the default table takes a tenth of a short run. The rest goes to disk.
    if job.coverage:
        options += ["-coverage", "9999"]  # The interval is in minutes, so TLC reports only at the end.
    if job.dump:
        options += ["-dump", "dot,actionlabels", str(job.dump.absolute())]
    if job.simulation:
        options += ["-simulate", f"num={job.simulation.behaviours}", "-depth", str(job.simulation.depth)]
        options += ["-seed", str(job.simulation.seed)]
    return options


def _dies_with_us() -> list[str]:
    """Return a command prefix with which Linux kills the JVM when this process dies, or [] without ``setpriv``."""
    setpriv = shutil.which("setpriv")
    return [setpriv, "--pdeathsig", "KILL"] if setpriv else []
