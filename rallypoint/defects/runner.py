"""Runs scenarios, each in a child process of its own that is ended with all that it started.

Upstream's side leaks threads, hangs and prints; so each scenario is a fork of one process that has imported torch. May
live here: processes and bounds. Must not live here: scenarios, and what their outcome means.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import astuple, dataclass
from multiprocessing.connection import Connection, wait
from typing import TYPE_CHECKING, Any

from rallypoint.defects.record import C10D, Defect, Observation
from rallypoint.defects.scenarios import DEFECTS
from rallypoint.defects.stage import Side, Stage
from rallypoint.live.processes.fork_server import ENVIRONMENT, READY
from rallypoint.live.processes.network import NoNetworkError, isolated
from rallypoint.live.processes.torchrun_agents import FORK
from rallypoint.model.errors import UnusableError

if TYPE_CHECKING:
    from typing_extensions import Self

MARGIN = 20.0  # seconds that the runner's process may take beyond a scenario's own bound


@dataclass(frozen=True, slots=True)
class Outcome:
    """``ok`` None: the scenario itself failed, and ``seen`` says how; or it could not be ``played`` here."""

    ok: bool | None
    seen: str
    seconds: float
    played: bool = True


class Runner:
    """One scenario at a time; a context manager."""

    def __init__(self) -> None:
        self._log = tempfile.TemporaryFile()  # noqa: SIM115  (closed by ``close``)
        self._line, theirs = FORK.Pipe()
        with theirs:
            command, log = [sys.executable, "-m", __name__], self._log
            self._process = subprocess.Popen(
                command, stdin=theirs.fileno(), stdout=log, stderr=log, env=os.environ | ENVIRONMENT
            )
        try:
            self._report(READY)
        except UnusableError:
            self.close()
            raise

    def run(self, defect_id: str, side: str, bound: float) -> Outcome:
        """Play one scenario, for ``bound`` seconds at most."""
        self._line.send((defect_id, side, bound))
        return Outcome(*self._report(bound + MARGIN))

    def _report(self, seconds: float) -> Any:
        with contextlib.suppress(EOFError, OSError):
            if self._line.poll(seconds):
                return self._line.recv()
        self._log.seek(0)
        tail = self._log.read()[-500:].decode(errors="replace").strip()
        raise UnusableError("the scenarios' process gave no answer", tail or f"{seconds} s", "see its output")

    def close(self) -> None:
        """End the process and what it runs."""
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            self._line.send(None)  # to close it would tell nothing while another thread waits there
            self._process.wait(MARGIN)
        self._process.kill()
        self._process.wait()
        self._line.close()
        self._log.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


# --- in the runner's process ----------------------------------------------------------------------------------------


def _observed(defect: Defect, side: str) -> Observation:
    with Stage(Side(side)) as stage:
        return defect.run(stage)


def _child(defect: Defect, side: str, place: str, report: Connection) -> None:
    os.setsid()
    os.environ["TMPDIR"] = tempfile.tempdir = place
    observed = isolated(defect.bound)(_observed) if defect.area == C10D else _observed
    try:
        report.send((*astuple(observed(defect, side)), True))
    except NoNetworkError as error:
        report.send((None, str(error), False))
    except BaseException as error:
        last = str(error).strip().rpartition("\n")[2]  # out of a network of its own comes a whole traceback
        report.send((None, f"{type(error).__name__}: {last[:200]}", True))


def _play(defect_id: str, side: str, bound: float, orders: Connection) -> Outcome:
    """Fork, wait, sweep. No order is due meanwhile: if one can be read, it is the end."""
    started = time.monotonic()
    reading, writing = FORK.Pipe()
    place = tempfile.mkdtemp(prefix="rallypoint-defect-")
    child: Any = FORK.Process(target=_child, args=(DEFECTS[defect_id], side, place, writing))
    child.start()
    try:
        wait([reading, child.sentinel, orders.fileno()], bound)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
        child.kill()
        child.join()
        _emptied(place)
    seconds = time.monotonic() - started
    ok, seen, played = reading.recv() if reading.poll() else (None, f"ended after {seconds:.0f} s", True)
    return Outcome(ok, seen, seconds, played)


def _emptied(place: str) -> None:
    """What an etcd's reaper still removes there may make one removal fail; it does not take long."""
    end = time.monotonic() + 5
    while os.path.exists(place) and time.monotonic() < end:
        shutil.rmtree(place, ignore_errors=True)
        time.sleep(0.02)


def serve() -> None:
    """Play what is ordered on stdin, which is a socket, until None comes or it is closed."""
    import torch.distributed.run  # noqa: F401  (this and what follows: once for all children)
    from torch.distributed.elastic.rendezvous import etcd_rendezvous as theirs  # noqa: F401

    from rallypoint.impl import dynamic_rendezvous, etcd_rendezvous, etcd_rendezvous_backend  # noqa: F401

    with Connection(os.dup(0)) as line, contextlib.suppress(EOFError, ConnectionError):
        line.send(())
        while order := line.recv():
            defect_id, side, bound = order
            line.send(astuple(_play(defect_id, side, bound, line)))


if __name__ == "__main__":
    serve()
