"""PyTorch's own classes make the same decision as ``model/dynamic/pytorch.py`` in each state that a search visits."""

from __future__ import annotations

import pickle
import time
from collections.abc import Iterable
from dataclasses import replace
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousGracefulExitError,
    RendezvousTimeoutError,
)
from torch.distributed.elastic.rendezvous import dynamic_rendezvous as theirs

from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic import pytorch
from rallypoint.model.dynamic import worker as ours
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.store import Swap, View, views
from rallypoint.model.dynamic.system import Budget, Config, State
from rallypoint.model.dynamic.worker import Worker
from rallypoint.model.explorer import Explorer

SPACES = [
    Config(ours.Rules(low, high), nodes, budget, theirs=tuple(range(nodes)))
    for low, high, nodes, budget in (
        (1, 2, 2, Budget(crashes=1, restarts=1)),
        (1, 2, 2, Budget(pauses=1, deadlines=1)),
        (2, 2, 2, Budget(rejoins=2, finishes=1)),
        (1, 2, 3, Budget(crashes=1)),
        (2, 3, 3, Budget(rejoins=1, deadlines=1)),
    )
]
INTERVAL = timedelta(seconds=50)
DEAD, FAR = INTERVAL * 9, timedelta(hours=1)

Decision = tuple[int, int, Worker, View]


class Wrote(Exception):  # noqa: N818
    """The handler's first write."""


class Waited(Exception):  # noqa: N818
    """The handler waits, and reads the state again later."""


class Backend:
    name = "test"

    def __init__(self, state: bytes) -> None:
        self._state = state

    def get_state(self) -> tuple[bytes, int]:
        return self._state, 1

    def set_state(self, state: bytes, token: object = None) -> None:
        raise Wrote(state)


def node(name: str) -> Any:
    return theirs._NodeDesc(name, 1, 0)


def real_state(view: View, over: bool) -> Any:
    """PyTorch's state object. The next heartbeats are due, so that a node that only waits writes what it holds."""
    now, it, document = datetime.now(timezone.utc), theirs._RendezvousState(), view.document
    it.round, it.complete, it.closed = document.round, document.complete, document.closed
    it.deadline = (now - FAR if over else now + FAR) if document.last_call else None
    it.participants = {node(name): rank for name, rank in document.participants}
    it.wait_list, it.redundancy_list = set(map(node, document.waiting)), set(map(node, document.spares))
    it.last_heartbeats = {node(name): now - (DEAD if name in view.lost else INTERVAL) for name in document.beating}
    return it


def document_of(state: Any) -> Document:
    def names(nodes: Iterable[Any]) -> tuple[str, ...]:
        return tuple(sorted(it.addr for it in nodes))

    return Document(
        round=state.round,
        complete=state.complete,
        last_call=state.deadline is not None,
        closed=state.closed,
        participants=tuple(sorted((it.addr, rank) for it, rank in state.participants.items())),
        waiting=names(state.wait_list),
        spares=names(state.redundancy_list),
        beating=names(state.last_heartbeats),
    )


def by_pytorch(low: int, high: int, worker: Worker, view: View, over: bool) -> object:
    """Return what PyTorch's operations decide in this state."""
    settings = theirs.RendezvousSettings("run", low, high, theirs.RendezvousTimeout(), INTERVAL, 3)
    backend: Any = Backend(pickle.dumps(real_state(view, over)))
    holder = theirs._BackendRendezvousStateHolder(backend, settings)
    executor = theirs._DistributedRendezvousOpExecutor(node(worker.id), holder, settings)
    vars(holder)["_record"] = vars(executor)["_record"] = lambda *_, **__: None  # slow, and of no effect
    later = time.monotonic() + 1000
    try:
        if worker.then == "close":
            executor.run(theirs._RendezvousCloseOp(), later)
            return "closed"
        if worker.then == "exit":
            executor.run(theirs._RendezvousExitOp(), later)
        deadline = time.monotonic() - 1 if worker.then == "late" else later
        executor.run(theirs._RendezvousJoinOp(), deadline, lambda _: later)
    except Wrote as wrote:
        written = document_of(pickle.loads(wrote.args[0]))
        return "waits" if written == view.document else written
    except Waited:
        return "waits"
    except (RendezvousClosedError, RendezvousGracefulExitError):
        return "closed"
    except RendezvousTimeoutError:
        return "gives up"
    return holder.state.participants[node(worker.id)], len(holder.state.participants)


def by_model(low: int, high: int, worker: Worker, view: View, over: bool) -> object:
    rules = pytorch.Rules(low, high)
    after = pytorch.decide(rules, worker, view)
    if over and pytorch.owns_last_call(rules, after):
        after = pytorch.last_call_over(after)
    if after.pc in pytorch.CHANGES:
        request = pytorch.want(rules, after)
        assert isinstance(request, Swap)
        return request.document
    if after.version is not None:
        return after.rank, after.world
    if after.pc == "sync":
        return "gives up" if after.outcome != worker.outcome else "waits"
    return "closed"


def decisions(config: Config) -> set[Decision]:
    met: set[Decision] = set()
    low, high = config.rules.min_workers, config.rules.max_workers

    def note(_: Config, state: State) -> bool:
        for worker in state.workers:
            if worker.pc == "sync" or worker.pc in pytorch.CHANGES:
                asked = replace(worker, pc="sync", seen=None, address="", outcome="")
                met.update((low, high, asked, view) for view in views(state.store, worker.id, worker.seen))
        return True

    assert Explorer(config).explore({"": note}).complete
    return met


def differences(met: set[Decision]) -> list[object]:
    """Each decision is asked for before and after the end of the last call."""
    return [
        (one, over, model, real)
        for one in met
        for over in (False, True)
        if (model := by_model(*one, over)) != (real := by_pytorch(*one, over))
    ]


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """End a poll where PyTorch's handler would sleep."""

    def waited(**_: object) -> None:
        raise Waited

    monkeypatch.setattr(theirs, "_delay", waited)


@pytest.mark.ci
@pytest.mark.usefixtures("patient")
def test_pytorchs_own_classes_take_the_same_decisions() -> None:
    met = set().union(*map(decisions, SPACES))
    assert len(met) > 800
    assert differences(met) == []


@pytest.mark.ci
@pytest.mark.usefixtures("patient")
def test_a_planted_difference_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(pytorch.CHANGES, "spare", lambda rules, now, me: docs.add_waiting(now, me))
    assert differences(decisions(SPACES[-2]))
