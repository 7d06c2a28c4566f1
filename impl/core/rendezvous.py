"""The rendezvous of one run id, as far as it is the same in every protocol. Each has the rest in its ``*_run.py``.

May live here: the questions and orders of one process to its run, and how their failures reach torch. Must not live
here: decisions (``model/``), torch's handler interface (``etcd_rendezvous.py``), or requests (``*_client.py``).
"""

from __future__ import annotations

import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Generic

from rallypoint.impl.core import errors
from rallypoint.impl.core.driver import ProtocolDriver, W
from rallypoint.impl.core.trace import Trace
from rallypoint.impl.core.worker_store import WorkerStore
from rallypoint.impl.etcd_options import duration, duration_or_none, run_id_of
from rallypoint.model.errors import BrokenDocumentError, Unavailable, UnusableError
from rallypoint.model.job import Standing
from torch.distributed.elastic.rendezvous import (
    RendezvousConnectionError,
    RendezvousError,
    RendezvousStateError,
    RendezvousStoreInfo,
    RendezvousTimeoutError,
)

logger = logging.getLogger(__name__)

REQUEST_TIMEOUT_S = 10.0  # seconds at most for writes outside the barrier, repeated until they are answered
LEAVE_TIMEOUT_S = 1.0  # seconds at most for giving up the lease; else it is left to its TTL


@contextmanager
def rendezvous_errors(where: str) -> Iterator[None]:
    """Nothing leaves but torch's rendezvous errors (L-F)."""
    try:
        yield
    except (Unavailable, UnusableError) as error:
        raise RendezvousConnectionError(f"{where}: {error}") from error
    except BrokenDocumentError as error:
        raise RendezvousStateError(f"{where}: {error}") from error


class Rendezvous(ABC, Generic[W]):
    """Not for use by several threads at once, but for ``standing`` and ``is_closed``. Timeouts are in seconds.

    Raises ValueError for unusable arguments; all questions and orders raise RendezvousConnectionError and
    RendezvousStateError.
    """

    where = "etcd"
    trace: Trace | None
    _endpoint: tuple[str, int]
    _driver: ProtocolDriver[Any, W]
    _asking: ProtocolDriver[Any, W]
    """For all that is no part of a meeting."""

    def __init__(self, run_id: str, timeout: float, last_call_timeout: float) -> None:
        self._run_id = run_id_of(run_id)
        self._timeout = duration("timeout", timeout)
        self._last_call_timeout = duration_or_none("last_call_timeout", last_call_timeout)
        self._answer = min(REQUEST_TIMEOUT_S, self._timeout)
        self._deadline = 0.0
        self._waited_for = "nothing"

    def publish_by(self, local_addr: str | None, *, agent_store: bool = False) -> None:
        """If this worker becomes rank 0 in its next meeting, all get an address at ``local_addr`` (None: its FQDN).

        With ``agent_store`` this process serves the workers' store there, until the next call or ``leave``.
        The host's name is looked up now: that can take long, and no version is to expire over it.
        """
        self._driver.publish_by(WorkerStore(self._endpoint, local_addr, serves=agent_store))

    def rendezvous_barrier(self) -> tuple[str, int, int]:
        """Meet: blocks until this worker is a member of a version with min to max members.

        Returns (version, rank, world size); the version as decimal text, as PyTorch's class does. A member that calls
        again leaves its version first. Raises RendezvousTimeoutError after ``timeout`` seconds, RendezvousClosedError.
        """
        self._deadline = time.monotonic() + self._timeout
        return self._meet()

    def bootstrap(self, version: str, rank: int, store: Any) -> RendezvousStoreInfo:
        """The address of this version's rank 0."""
        host, _, port = self._worker.address.rpartition(":")
        return RendezvousStoreInfo(host, int(port))

    @property
    def is_member(self) -> bool:
        """This process has met, and has neither left nor seen its version closed."""
        self._driver.forked()
        return self._worker.pc == self._driver.machine.MEMBER

    def set_closed(self, outcome: str = "") -> None:
        """Nobody may meet under this run id any more; also before anybody has (L-D).

        ``outcome``: "succeeded" or "failed" is a member's word about its job. If that goes on in a version without
        this member, nothing is closed.
        """
        with self._errors():
            ended = self._asking.run(self._closer(outcome), time.monotonic() + self._answer, 0, lambda _: None)
        if ended.pc == "overruled":
            logger.warning("run %r: it goes on without this node, and stays open", self._run_id)
        elif ended.pc != "closed":
            raise RendezvousConnectionError(f"run {self._run_id!r}: could not be closed in {self._answer:g} s")
        elif self.is_member:
            self.is_closed()  # it notices

    @abstractmethod
    def setup_kv_store(self, rdzv_version: str | int) -> Any:
        """The store of one version; versions never share a key."""

    @abstractmethod
    def standing(self) -> Standing:
        """How many workers wait to be let in, and why this member should meet again."""

    @abstractmethod
    def is_closed(self) -> bool:
        """The run is over."""

    @abstractmethod
    def waits_in_vain(self) -> bool:
        """The other members of this process's version will not finish their work there."""

    @abstractmethod
    def leave(self) -> None:
        """Give up membership at once, so that nobody waits for a TTL. May be repeated. A fork's parent stays."""

    @abstractmethod
    def _attempt(self) -> W:
        """The worker at the end of one meeting."""

    @abstractmethod
    def _closer(self, outcome: str) -> W:
        """A worker that is about to close the run."""

    @property
    def _worker(self) -> W:
        return self._driver.worker

    def _errors(self) -> AbstractContextManager[None]:
        return rendezvous_errors(f"run {self._run_id!r}")

    def _meet(self) -> tuple[str, int, int]:
        self._driver.forked()
        try:
            with self._errors():
                ended = self._attempt()
        except BaseException:  # Ctrl-C, too: nobody is to wait for this worker
            self.leave()
            raise
        if ended.pc != self._driver.machine.MEMBER:
            self._driver.resign()
            raise self._failure(ended)
        assert ended.rank is not None
        assert ended.world is not None
        logger.info("run %r: rank %d of %d in version %s", self._run_id, ended.rank, ended.world, ended.version)
        return str(ended.version), ended.rank, ended.world

    def _enter(self, name: str) -> W:
        start = self._driver.machine.reenter(self._driver.rules, self._worker, name)
        return self._driver.run(start, self._deadline, self._last_call_timeout, self._note)

    def _note(self, worker: W) -> None:
        if worker.pc not in (*self._driver.machine.ENDED, "withdraw", "leave"):
            self._waited_for = self._driver.reason(worker)

    def _failure(self, ended: W) -> RendezvousError:
        if ended.pc == "closed":
            return errors.closed(self._run_id, ended.outcome)
        if ended.pc == "timed_out":
            return self._timed_out(f"run {self._run_id!r}: not met within {self._timeout:g} s")
        return RendezvousStateError(f"run {self._run_id!r}: {self._driver.reason(ended)}")

    def _timed_out(self, message: str) -> RendezvousError:
        return RendezvousTimeoutError(f"{message}; last seen {self._waited_for}")

    def _give_up(self, lease: str, request: object) -> None:
        try:
            self._asking.once(request, time.monotonic() + LEAVE_TIMEOUT_S)
        except (Unavailable, UnusableError) as error:
            logger.warning("run %r: %s is left to its TTL: %s", self._run_id, lease, error)
