"""Fixtures of the tests of the rendezvous."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest
from timing import Clock

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd_http import EtcdHttp

if TYPE_CHECKING:
    from rallypoint.impl.etcd_store import EtcdStore


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """Replaces ``time.monotonic``. A thread that skips nothing sees no difference."""
    one = Clock()
    monkeypatch.setattr(time, "monotonic", one.monotonic)
    return one


@pytest.fixture
def pauses(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The sleeps of the test's own thread, which are skipped on its clock. Other threads sleep as usual."""
    noted: list[float] = []
    own, sleep = threading.current_thread(), time.sleep

    def pause(seconds: float) -> None:
        if threading.current_thread() is own:
            noted.append(seconds)
            clock.skip(seconds)
        else:
            sleep(seconds)

    monkeypatch.setattr(time, "sleep", pause)
    return noted


@pytest.fixture
def etcd_store(http: EtcdHttp, prefix: str) -> EtcdStore:
    """A store on the shared etcd, below a prefix of its own."""
    from rallypoint.impl.etcd_store import EtcdStore

    return EtcdStore(http, prefix, timedelta(seconds=20))


@pytest.fixture
def make(create: Callable[..., Any], server: EtcdServer, prefix: str) -> Iterator[Callable[..., Any]]:
    """Makes handlers of one run; all leave at the end, whatever happened. By default no lease expires or is renewed."""
    from torch.distributed.elastic.rendezvous import RendezvousParameters

    made: list[Any] = []

    def one(lowest: int = 1, highest: int = 2, run_id: str = "job", *, endpoint: str = "", **config: Any) -> Any:
        config = {"timeout": 20, "last_call_timeout": 0, "etcd_prefix": prefix, "keep_alive_ttl": 600, **config}
        endpoint = endpoint or server.get_endpoint()
        parameters = RendezvousParameters("etcd", endpoint, run_id, lowest, highest, "127.0.0.1", **config)
        made.append(create(parameters))
        return made[-1]

    yield one
    for handler in made:
        handler._rdzv_impl.leave()
