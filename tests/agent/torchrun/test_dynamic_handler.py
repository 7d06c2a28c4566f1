"""Our handler of the dynamic rendezvous, on c10d's TCPStore and on etcd: several nodes in one process."""

from __future__ import annotations

import gc
import os
import pickle
import socket
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from dynamic_stage import (
    BACKENDS,
    WORKERS_FAILED,
    address_of,
    end,
    meet,
    stage,
)
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousStateError,
)

from rallypoint.model.agent.job import NODE_FAILED
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import isolated

SOON = 90  # seconds for what must happen; a node is lost only after twice as long
both = pytest.mark.parametrize("backend", [BACKENDS[0], pytest.param(BACKENDS[1], marks=pytest.mark.ci)])


@both
@isolated(200)
def test_the_agent_of_rank_0_holds_the_port_that_it_publishes(backend: str) -> None:
    with stage(backend) as run:
        (info,) = meet(run.make())
        port = int(address_of(info).rpartition(":")[2])
        with pytest.raises(OSError, match="in use"):
            socket.create_server(("", port))


@both
@isolated(200)
def test_a_handler_leaves_when_it_is_garbage_collected(backend: str) -> None:
    with stage(backend) as run:
        other, handler = run.make("127.0.0.1", (2, 2)), run.make("127.0.0.2", (2, 2))
        info = meet(other, handler)[1]
        forgotten = weakref.ref(handler)
        run.made.remove(handler)
        del handler
        gc.collect()
        assert forgotten() is None
        info.store.set("k", "v")
        assert wait_until(lambda: other.num_nodes_waiting() == 1, SOON)


@pytest.mark.covers("R06")
@pytest.mark.ci
@pytest.mark.parametrize("error", [None, WORKERS_FAILED])
@both
@isolated(200)
def test_pytorchs_agents_learn_that_the_job_has_failed_and_finish_one_that_succeeds(
    backend: str, error: ChildFailedError | None
) -> None:
    with stage(backend) as run:
        members = run.make("127.0.0.1", (3, 3)), run.make("127.0.0.2", (3, 3))
        plain = run.plain("127.0.0.3", (3, 3))
        with ThreadPoolExecutor() as pool:
            infos = list(pool.map(lambda handler: handler.next_rendezvous(), (*members, plain)))
        assert sorted((info.rank, info.world_size) for info in infos) == [(0, 3), (1, 3), (2, 3)]
        assert len({address_of(info) for info in infos}) == 1
        end(members[0], error)
        assert wait_until(lambda: members[1].is_closed() and plain.is_closed(), SOON)
        called = int(error is not None)
        assert (members[1].num_nodes_waiting(), plain.num_nodes_waiting()) == (called, called)
        if error:
            with pytest.raises(RendezvousClosedError, match=NODE_FAILED):
                members[1].next_rendezvous()
        with pytest.raises(RendezvousClosedError):
            plain.next_rendezvous()


class Evil:
    """Unpickling this makes a directory."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return os.mkdir, (str(self.path),)


@pytest.mark.covers("D-L")
@both
@isolated(200)
def test_a_foreign_pickle_is_never_executed(backend: str, tmp_path: Path) -> None:
    with stage(backend) as run:
        handler, state = run.make(), run.state()
        state.set_state(pickle.dumps(Evil(tmp_path / "made")), (state.get_state() or (b"", None))[1])
        with pytest.raises(
            RendezvousStateError, match=r"not one: it asks for .*\.mkdir, which no rendezvous state holds"
        ):
            handler.next_rendezvous()
        assert list(tmp_path.iterdir()) == []
        pickle.loads(pickle.dumps(Evil(tmp_path / "made")))
        assert [path.name for path in tmp_path.iterdir()] == ["made"]
