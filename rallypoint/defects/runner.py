"""Runs each scenario in its own child process, and then ends that process with all its descendants.

PyTorch's side leaks threads, hangs and prints, so each scenario is a fork of one process that has imported torch.
"""

from __future__ import annotations

import os
import time
from contextlib import closing
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from typing import TYPE_CHECKING, cast

from rallypoint.defects.record import C10D, Observation
from rallypoint.defects.scenarios import DEFECTS
from rallypoint.defects.stage import Side, Stage
from rallypoint.layers import additions
from rallypoint.model.errors import UnusableError
from rallypoint.testing.processes.child import ChildError, ChildTimeoutError, fork, spawn
from rallypoint.testing.processes.fork_server import ENVIRONMENT, IMPORT_TIMEOUT_S
from rallypoint.testing.processes.imports import lasting_objects
from rallypoint.testing.processes.network import NoNetworkError

if TYPE_CHECKING:
    from typing_extensions import Self

MARGIN = 20.0  # The seconds that the runner's process may take beyond a scenario's own bound.


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a scenario. If the scenario itself has failed, ``ok`` is None, and ``seen`` says why.

    ``played`` is False if it cannot run on this machine.
    """

    ok: bool | None
    seen: str
    seconds: float
    played: bool = True


class Runner:
    """A process that runs one scenario at a time. Use it as a context manager."""

    def __init__(self) -> None:
        self._timeout_s = MARGIN
        self._child = spawn(_serve, MARGIN, os.environ | ENVIRONMENT, capture=True)
        try:
            self._receive(IMPORT_TIMEOUT_S)
        except BaseException:
            self._child.kill()
            self.close()
            raise

    def run(self, defect_id: str, side: str, bound: float) -> Outcome:
        """Run one scenario, for ``bound`` seconds at most."""
        self.start(defect_id, side, bound)
        return self.result()

    def start(self, defect_id: str, side: str, bound: float) -> None:
        """Start a scenario, so that another runner can work at the same time."""
        self._child.send((defect_id, side, bound))
        self._timeout_s = bound + MARGIN

    def result(self) -> Outcome:
        """Wait for the scenario that was started last."""
        return cast("Outcome", self._receive(self._timeout_s))

    def _receive(self, timeout_s: float) -> object:
        try:
            return self._child.receive(timeout_s)
        except ChildError as error:
            where = f"{self._child.tail()} {error}".strip()[-500:]
            raise UnusableError("the scenarios' process gave no answer", where, "see its output") from None

    def close(self) -> None:
        """End the process and what it runs."""
        self._child.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _run_scenario(defect_id: str, side: str, bound: float, parent: Connection) -> Outcome:
    """Run a scenario in a fork, until it is over, its time is up, or the parent closes its pipe."""
    defect, started_at = DEFECTS[defect_id], time.monotonic()

    def observe(_: Connection) -> Observation:
        with Stage(Side(side)) as stage:
            return defect.run(stage)

    with closing(fork(observe, own_network=defect.area == C10D, own_folder=True)) as child:
        wait([child.pipe, parent], bound)
        seconds = time.monotonic() - started_at
        try:
            observation = child.receive(0)
        except NoNetworkError as error:
            return Outcome(None, str(error), seconds, played=False)
        except ChildTimeoutError:
            return Outcome(None, f"ended after {seconds:.0f} s", seconds)
        except (ChildError, UnusableError) as error:
            return Outcome(None, str(error).strip().splitlines()[-1][:200], seconds)
    return Outcome(observation.ok, observation.seen, seconds)


def _serve(parent: Connection) -> None:
    """Import what all scenarios need, and run them until the end of the pipe raises EOFError."""
    with lasting_objects():
        import torch.distributed.run  # noqa: F401
        from torch.distributed.elastic.rendezvous import etcd_rendezvous as theirs  # noqa: F401

        from rallypoint.impl import dynamic_rendezvous, etcd_rendezvous, etcd_rendezvous_backend  # noqa: F401

        additions("impl", "elastic_agent")

    parent.send(None)
    while True:
        defect_id, side, bound = parent.recv()
        parent.send(_run_scenario(defect_id, side, bound, parent))
