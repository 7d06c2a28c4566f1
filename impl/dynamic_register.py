"""Performs the requests of ``model/dynamic/store.py``: on the shared state of a run, and on the stores of its rounds.

The same on c10d's TCPStore and on etcd. May live here: polling, heartbeats and whose have stopped. Must not live here:
what follows from them (``model/dynamic/worker.py``).
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, timezone
from typing import Any, NamedTuple

from rallypoint.impl import dynamic_wire as wire
from rallypoint.impl.trace import LIFE
from rallypoint.model.dynamic import store as requests
from rallypoint.model.dynamic.document import is_plain
from rallypoint.model.dynamic.store import Done, Found, Reply, Request, View
from rallypoint.model.errors import Unavailable
from torch.distributed import DistError
from torch.distributed.distributed_c10d import Store
from torch.distributed.elastic.rendezvous import RendezvousConnectionError, RendezvousStateError
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import RendezvousBackend, _NodeDesc, _RendezvousState

SHORTEST, LONGEST = 0.05, 1.0  # seconds between two looks, more and more while nothing happens
INDEX = "rallypoint/index"  # a mark that counts the changes of the document: it orders the records of all nodes


class Beat(NamedTuple):
    """A node's last heartbeat: as written, when it was new here in monotonic seconds, and whether one came before."""

    written: datetime
    new: float
    alive: bool


def round_key(run_id: str, number: int) -> str:
    """What all keys of this round begin with, as PyTorch names them."""
    return f"torch.rendezvous.{run_id}.{number}"


class Register:
    """One node's access to its run. Safe for several threads.

    ``connect`` gives the backend that holds the state, anew after a failure. ``store``: of all rounds. ``ttl``:
    seconds after which a node is lost whose heartbeat does not change; ``plain_ttl``: one that runs PyTorch's handler.
    ``last_call`` in seconds. ``bounds``: of --nnodes.
    """

    def __init__(
        self,
        connect: Callable[[], RendezvousBackend],
        store: Store,
        run_id: str,
        node: str,
        ttl: float,
        plain_ttl: float,
        last_call: float,
        bounds: tuple[int, int],
    ) -> None:
        self._connect = connect
        self._backend: RendezvousBackend | None = None
        self._store: Any = store
        self._run_id = run_id
        self.node = node
        self._ttl = ttl
        self._plain_ttl = plain_ttl
        self._last_call = last_call
        self._bounds = bounds
        self._lock = threading.RLock()
        self._state = _RendezvousState()
        self._token: Any = None
        self._beats: dict[str, Beat] = {}
        self._looked = 0.0
        self._shown = threading.local()

    @property
    def last_index(self) -> int:
        """Of the view that the calling thread was given last; 0: there was no state."""
        return _index_of(getattr(self._shown, "state", self._state))

    def perform(self, request: Request, deadline: float) -> Reply | None:
        """The reply; None if nothing came before the deadline. Raises Unavailable, RendezvousStateError."""
        if isinstance(request, requests.Await):
            return self._await(request.seen, deadline)
        if isinstance(request, requests.Swap):
            return self._swap(request, deadline)
        key = round_key(self._run_id, request.round)
        with _reached():
            if isinstance(request, requests.Confirm):
                self._store.set(f"{key}/rallypoint/confirmed/{request.rank}", "1")
                return Done()
            if isinstance(request, requests.Publish):
                host, port = request.address.rsplit(":", 1)
                self._store.set(f"{key}/MASTER_ADDR", host)
                self._store.set(f"{key}/MASTER_PORT", port)
                return Done()
            if isinstance(request, requests.Gather):
                keys = [f"{key}/rallypoint/confirmed/{rank}" for rank in request.ranks]
            else:
                keys = [f"{key}/MASTER_ADDR", f"{key}/MASTER_PORT"]
            for _ in _turns(deadline):
                there = not keys or self._store.check(keys)
                view = self.look()
                if there or view != request.seen:
                    found = isinstance(request, requests.Find) and there
                    address = ":".join(self._store.get(one).decode() for one in keys) if found else ""
                    return Found(address if there else None, view)
        return None

    def look(self, age: float = 0.0) -> View:
        """The view now, or one that is not older than ``age`` seconds. Sends a heartbeat if one is due."""
        with self._lock:
            if time.monotonic() - self._looked >= age and not self._beat():
                with self._reached() as backend:
                    self._take(backend.get_state())
            self._shown.state = self._state
            return View(wire.document_of(self._state), tuple(sorted(filter(self._is_lost, self._beats))))

    def renew(self, _: Any, deadline: float) -> bool:
        """A heartbeat, if one is due. False: the state names this node no more."""
        self.look(LONGEST)
        return self.node in self._beats

    def _await(self, seen: View | None, deadline: float) -> View | None:
        for _ in _turns(deadline):
            view = self.look()
            if view != seen and not (seen is None and any(map(self._is_doubtful, self._beats))):
                self._check_bounds(view)
                return view
        return None

    def _is_lost(self, name: str) -> bool:
        limit = self._plain_ttl if is_plain(name) else self._ttl
        return name != self.node and time.monotonic() - self._beats[name].new > limit

    def _is_doubtful(self, name: str) -> bool:
        """Its heartbeat is old by our clock, and there was none since: it is dead, or the clocks are apart. Who comes
        waits until that is known."""
        beat = self._beats[name]
        old = (datetime.now(timezone.utc) - beat.written).total_seconds() > self._ttl
        return old and not beat.alive and name != self.node and not self._is_lost(name)

    def _check_bounds(self, view: View) -> None:
        """Raises RendezvousStateError if this node is not in yet, and those that are have another --nnodes."""
        theirs = wire.bounds_of(self._state)
        others = [name for name in self._beats if not is_plain(name) and name not in view.lost]
        if theirs not in (None, self._bounds) and others and self.node not in others:
            ours, run = ":".join(map(str, self._bounds)), ":".join(map(str, theirs or ()))
            raise RendezvousStateError(
                f"run {self._run_id!r} is for --nnodes={run}, and this node has --nnodes={ours}: "
                "give all nodes the same, or another job an --rdzv-id of its own"
            )

    def _swap(self, request: requests.Swap, deadline: float) -> View | None:
        """Compares what the state says: its heartbeats change all the time."""
        with self._lock:
            while wire.document_of(self._state) == request.seen:
                state = wire.state_of(request.document, self._state, self.node, self._last_call, self._bounds)
                index = _index_of(self._state) or time.time_ns() // 10**6 * LIFE
                state.redundancy_list.add(_NodeDesc(INDEX, index + 1, 0))
                if self._write(state):
                    break
                if time.monotonic() >= deadline:
                    return None
            return self.look(math.inf)

    def _beat(self) -> bool:
        """A heartbeat was due; so the state is known now."""
        mine = self._beats.get(self.node)
        if mine is None or time.monotonic() - mine.new < self._ttl / 3:
            return False
        while self.node in self._beats and not self._write(wire.beaten(self._state, self.node)):
            pass
        return True

    def _write(self, state: _RendezvousState) -> bool:
        """Compare and set. Afterwards what is there is known."""
        with self._reached() as backend:
            found = backend.set_state(wire.written(state), self._token)
            self._take(found and found[:2])
        return found is not None and found[2]

    def _take(self, found: tuple[bytes, Any] | None) -> None:
        self._state, self._token = (wire.read(found[0]), found[1]) if found else (_RendezvousState(), None)
        now = time.monotonic()
        known = self._beats if now - self._looked < self._ttl / 2 else {}  # while nobody looked, nobody was lost
        self._beats = {}
        for node, written in self._state.last_heartbeats.items():
            name = wire.name_of(node)
            before = known.get(name)
            same = before is not None and before.written == written
            self._beats[name] = before if before and same else Beat(written, now, before is not None)
        self._looked = now

    @contextmanager
    def _reached(self) -> Iterator[RendezvousBackend]:
        try:
            self._backend = self._backend or self._connect()
            yield self._backend
        except RendezvousConnectionError as error:
            self._backend = None
            raise Unavailable(str(error.__cause__ or error)) from None


def _index_of(state: _RendezvousState) -> int:
    return next((node.pid for node in state.redundancy_list if node.addr == INDEX), 0)


@contextmanager
def _reached() -> Iterator[None]:
    try:
        yield
    except DistError as error:
        raise Unavailable(str(error)) from None


def _turns(deadline: float) -> Iterator[None]:
    """Once now, and then with longer and longer pauses until the deadline."""
    pause = SHORTEST
    yield
    while (left := deadline - time.monotonic()) > 0:
        time.sleep(min(pause, left))
        pause = min(2 * pause, LONGEST)
        yield
