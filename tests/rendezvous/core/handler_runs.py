"""What the tests of a handler's calls share. ``conftest.py`` has their fixtures."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from rallypoint.defects.stage import wait_until
from rallypoint.impl.dynamic_rendezvous import create_c10d_handler, create_etcd_v2_handler
from rallypoint.impl.etcd_rendezvous import create_etcd3_handler, create_rdzv_handler

Node = Callable[..., Any]
FACTORIES = {
    "c10d": create_c10d_handler,
    "etcd": create_rdzv_handler,
    "etcd3": create_etcd3_handler,
    "etcd-v2": create_etcd_v2_handler,
}
only_c10d = pytest.mark.parametrize("node", ["c10d"], indirect=True)


def meet(pool: ThreadPoolExecutor, *handlers: Any) -> list[Any]:
    return list(pool.map(lambda handler: handler.next_rendezvous(), handlers))


def begin_to_wait(pool: ThreadPoolExecutor, handler: Any) -> Any:
    call = pool.submit(handler.next_rendezvous)
    assert wait_until(lambda: "1 of 2 nodes joined" in handler.rendezvous.waiting_for, 30)
    return call


def resources() -> set[object]:
    """The threads and sockets of this process, but for the threads of the tests' pools."""
    found: set[object] = {it for it in threading.enumerate() if not it.name.startswith("ThreadPoolExecutor")}
    for link in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            found |= {target for target in [os.readlink(link)] if target.startswith("socket:")}
    return found
