"""``DynamicRendezvous``: PyTorch's dynamic rendezvous of one run id, on c10d's TCPStore or on etcd.

May live here: the questions and orders of one process to its run. Must not live here: decisions about the rendezvous
(``model/dynamic/worker.py``), torch's handler interface (``etcd_rendezvous.py``), or how the state is reached
(``dynamic_register.py``).
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import socket
import time
import weakref
from collections.abc import Callable
from typing import NoReturn

from rallypoint.impl import ends, trace
from rallypoint.impl.agent_store import AgentStore
from rallypoint.impl.course import Course
from rallypoint.impl.dynamic_register import LONGEST, Register, round_key
from rallypoint.impl.dynamic_wire import OURS, name_of
from rallypoint.impl.etcd_http import Access
from rallypoint.impl.etcd_run import LEAVING, rendezvous_errors
from rallypoint.impl.round_store import RoundStore
from rallypoint.model.dynamic import worker as machine
from rallypoint.model.dynamic.store import View
from rallypoint.model.dynamic.worker import Rules, Worker
from rallypoint.model.errors import Unavailable
from rallypoint.model.job import Standing
from torch.distributed.distributed_c10d import Store
from torch.distributed.elastic.rendezvous import (
    RendezvousConnectionError,
    RendezvousError,
    RendezvousStateError,
    RendezvousStoreInfo,
    RendezvousTimeoutError,
)
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import _NodeDesc

logger = logging.getLogger(__name__)

_numbers = itertools.count(OURS)


class Driver(Course[Rules, Worker]):
    """The course of a node, and what it owes the others as a member.

    While it meets, it sends its heartbeats by itself. Then the process's keeper does, while the agent asks nothing.
    """

    def __init__(self, register: Register, rules: Rules) -> None:
        super().__init__(register, rules, machine)
        self.client = register
        self.worker = machine.fresh(register.node)

    def renew(self, lease: machine.Lease, deadline: float) -> bool:
        """For the keeper: see ``leases.Renewing``."""
        self.tended()
        return super().renew(lease, deadline)

    def tended(self) -> View:
        """The shared state, not older than a second, after this member has done what it owes the others."""
        view = self.client.look(LONGEST)
        if (tends := machine.upkeep(self.rules, self.worker, view)) is not None:
            self.client.perform(tends, time.monotonic())
            view = self.client.look(LONGEST)
        return view

    def withdraw(self) -> None:
        """The state is to name this node no more, so that nobody waits until it counts as lost."""
        self.release()
        deadline = time.monotonic() + LEAVING
        worker = machine.deadline(self.rules, machine.fresh(self.client.node))
        with contextlib.suppress(Unavailable, RendezvousError):
            while worker.pc not in machine.ENDED and time.monotonic() < deadline:
                reply = self.client.perform(machine.want(self.rules, worker), deadline)
                worker = worker if reply is None else machine.step(self.rules, worker, reply)

    def _interrupted(self, worker: Worker) -> Worker | None:
        if worker.pc == "publish" and not worker.address:
            assert self.agent_store is not None
            return machine.addressed(worker, self.agent_store.address())
        return None

    def _moved(self, worker: Worker, on_step: Callable[[Worker], None]) -> Worker:
        self.worker = worker
        self._keep(machine.leases(self.rules, worker) if worker.pc == machine.MEMBER else ())
        on_step(worker)
        return worker


class DynamicRendezvous:
    """The rendezvous of one run id. Not for several threads at once, but for ``standing`` and ``is_closed``.

    ``register`` makes the node's access to its run, ``store`` holds the stores of its rounds, ``access`` says where
    both are. All timeouts in seconds. ``where`` names what holds the state, ``todo`` says what to do if it cannot be
    reached.
    """

    def __init__(
        self,
        register: Callable[[str], Register],
        store: Store,
        access: Access,
        run_id: str,
        rules: Rules,
        timeout: float,
        last_call_timeout: float,
        close_timeout: float,
        local_addr: str | None,
        where: str,
        todo: str,
    ) -> None:
        self.rules = rules
        self._register = register
        self._store = store
        self._access = access
        self._run_id = run_id
        self._timeout = timeout
        self._last_call_timeout = last_call_timeout
        self._address = local_addr or socket.getfqdn()
        self._close_timeout = close_timeout
        self.where = where
        self._todo = todo
        self._deadline = 0.0
        self._waited_for = "nothing"
        self._is_spare = False
        self._round_store: RoundStore | None = None
        self._start()

    def _start(self) -> None:
        """As a node of its own."""
        self._pid = os.getpid()
        self.node = name_of(_NodeDesc(self._address, self._pid, next(_numbers)))
        register = self._register(self.node)
        self._driver = Driver(register, self.rules)
        self._closing = Driver(register, self.rules)
        self.trace = trace.started(self.rules, trace.DYNAMIC, self._run_id)
        if self.trace is not None:
            self.trace.records(self._driver, self._closing)
        self._ending = weakref.finalize(self, self._driver.withdraw)

    def rendezvous_barrier(self) -> tuple[str, int, int]:
        """Meet: blocks until this node is a member of a round with min to max members.

        Returns (round, rank, world size); the round as decimal text. A member that calls again leaves its round.
        Raises RendezvousTimeoutError after ``timeout`` seconds, RendezvousClosedError, RendezvousConnectionError,
        RendezvousStateError.
        """
        self._deadline = time.monotonic() + self._timeout
        return self._meet()

    def _meet(self) -> tuple[str, int, int]:
        if self._pid != os.getpid() or not self._ending.alive:
            self._start()
        ended = machine.reenter(self.rules, self._driver.worker, self.node)
        try:
            with rendezvous_errors(f"run {self._run_id!r}"):
                while ended.pc not in machine.ENDED or (ended.pc == "timed_out" and self._is_spare):
                    if ended.pc in machine.ENDED:  # a spare waits without a limit
                        ended = machine.fresh(self.node)
                        self._deadline = time.monotonic() + self._timeout
                    ended = self._driver.run(ended, self._deadline, self._last_call_timeout, self._note)
        except BaseException:  # Ctrl-C, too: nobody is to wait for this node
            self.leave()
            raise
        if ended.pc != machine.MEMBER:
            self._fail(ended)
        assert ended.rank is not None
        assert ended.world is not None
        logger.info("run %r: rank %d of %d in round %s", self._run_id, ended.rank, ended.world, ended.version)
        return str(ended.version), ended.rank, ended.world

    def _note(self, worker: Worker) -> None:
        if worker.pc not in machine.ENDED and not worker.then:
            self._waited_for = machine.reason(self.rules, worker)
            spare = worker.seen is not None and self.node in worker.seen.document.spares
            if spare and not self._is_spare:
                logger.warning("run %r has all its nodes: this one is a spare, until one of them is lost", self._run_id)
            self._is_spare = spare

    def _fail(self, ended: Worker) -> NoReturn:
        if ended.pc == "closed":
            raise ends.closed(self._run_id, ended.outcome)
        if ended.pc == "timed_out":
            failed = f"run {self._run_id!r}: not met within {self._timeout:g} s"
            if away := self._driver.cut_off:
                raise RendezvousConnectionError(f"{failed}: {away}; {self._todo}")
            raise RendezvousTimeoutError(
                f"{failed}, last seen {self._waited_for}: "
                "all nodes need the same --rdzv-id, --rdzv-endpoint and --nnodes"
            )
        raise RendezvousStateError(f"run {self._run_id!r}: {machine.reason(self.rules, ended)}")

    def setup_kv_store(self, rdzv_version: str | int) -> RoundStore:
        """The store of one round."""
        rank, world = self._driver.worker.rank or 0, self._driver.worker.world or 1
        self._round_store = RoundStore(round_key(self._run_id, int(rdzv_version)), self._store, rank, world)
        return self._round_store

    def publish_by(self, local_addr: str | None, *, agent_store: bool = False) -> None:
        """Where the workers' store is if this node becomes rank 0; to be called before each meeting."""
        self._driver.publish_by(AgentStore(self._access, local_addr, serves=agent_store))

    def bootstrap(self, *_: object) -> RendezvousStoreInfo:
        """The address of this round's rank 0."""
        host, port = self._driver.worker.address.rsplit(":", 1)
        return RendezvousStoreInfo(host, int(port))

    def standing(self) -> Standing:
        """How many nodes wait to be let in, and why this member should meet again.

        Raises RendezvousConnectionError, RendezvousStateError.
        """
        driver = self._driver
        with rendezvous_errors(f"run {self._run_id!r}"):
            view = driver.tended()
            driver.worker = machine.notice(self.rules, driver.worker, view)
            standing = machine.standing(self.rules, driver.worker, view)
            if self.trace is not None:
                told = trace.Told(standing.waiting, view)
                self.trace.heard(trace.Poll(driver.worker.version), told, driver.client.last_index)
            if self._round_store is not None and self._round_store.let_go:
                return Standing(1, True, f"the exchange of ranks in round {driver.worker.version} was broken off")
            return standing

    def is_closed(self) -> bool:
        """The run is over. Raises RendezvousConnectionError, RendezvousStateError."""
        with rendezvous_errors(f"run {self._run_id!r}"):
            return self._driver.client.look(LONGEST).document.closed

    def waits_in_vain(self) -> bool:
        """The other members of this node's round will not finish their work there."""
        with rendezvous_errors(f"run {self._run_id!r}"):
            return machine.waits_in_vain(self.rules, self._driver.worker, self._driver.tended())

    @property
    def is_member(self) -> bool:
        """This process has met, and has neither left nor seen its run closed."""
        return self._pid == os.getpid() and self._driver.worker.pc == machine.MEMBER

    def set_closed(self, outcome: str = "") -> None:
        """Nobody may meet under this run id any more. ``outcome``: as of ``EtcdRendezvous.set_closed``.

        Raises RendezvousConnectionError, RendezvousStateError.
        """
        with rendezvous_errors(f"run {self._run_id!r}"):
            closer = machine.start_closing(self._driver.worker, outcome)
            ended = self._closing.run(closer, time.monotonic() + self._close_timeout, 0, lambda _: None)
        if ended.pc == "overruled":
            logger.warning("run %r: it goes on without this node, and stays open", self._run_id)
        elif ended.pc != "closed":
            raise RendezvousConnectionError(f"run {self._run_id!r}: could not be closed in {self._close_timeout:g} s")

    def leave(self) -> None:
        """Give up membership at once, so that nobody waits for the loss of this node. May be repeated.

        In a fork the parent stays a member.
        """
        if self._pid == os.getpid():
            self._ending()
