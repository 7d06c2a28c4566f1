"""A ``RendezvousHandler`` for one machine that shares no code with rallypoint. Its endpoint is a folder.

docs/verification/any_handler.md tests it with ``ForeignMachine``.
"""

from __future__ import annotations

import fcntl
import json
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from torch.distributed import FileStore
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousParameters,
    RendezvousStoreInfo,
    RendezvousTimeoutError,
)
from torch.distributed.elastic.utils.distributed import get_free_port

POLL_S = 0.02
HEARTBEAT_TIMEOUT_S = 0.5


class FileHandler(RendezvousHandler):
    """Nodes queue up, and the first ones become the next round. A node that stops polling drops out of the queue."""

    def __init__(self, parameters: RendezvousParameters) -> None:
        self.parameters, self.name = parameters, uuid.uuid4().hex
        self.path = Path(parameters.endpoint, parameters.run_id)
        self.round = 0

    @contextmanager
    def state(self) -> Iterator[dict[str, Any]]:
        with open(f"{self.path}.lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            empty = {"queue": {}, "rounds": [], "due": None, "in_use_until": 0, "closed": False}
            state = json.loads(self.path.read_text()) if self.path.exists() else empty
            alive = time.monotonic() - HEARTBEAT_TIMEOUT_S
            state["queue"] = {name: entry for name, entry in state["queue"].items() if entry["seen"] > alive}
            yield state
            (draft := Path(f"{self.path}.new")).write_text(json.dumps(state))
            draft.replace(self.path)  # A node that is killed leaves no half of a file.

    def next_rendezvous(self) -> RendezvousInfo:
        deadline = time.monotonic() + float(self.parameters.get("join_timeout", 600))
        master = [self.parameters.local_addr, get_free_port()]
        while True:
            with self.state() as state:
                if state["closed"]:
                    raise RendezvousClosedError
                latest = state["rounds"][-1] if len(state["rounds"]) > self.round else {"names": []}
                if self.name in latest["names"]:
                    self.round = len(state["rounds"])
                    break
                if time.monotonic() > deadline:
                    raise RendezvousTimeoutError
                state["queue"][self.name] = {"seen": time.monotonic(), "master": master}
                self.form_round_if_due(state)
            time.sleep(POLL_S)
        names, address = latest["names"], RendezvousStoreInfo(*latest["master"])
        return RendezvousInfo(FileStore(f"{self.path}.{self.round}"), names.index(self.name), len(names), address)

    def form_round_if_due(self, state: dict[str, Any]) -> None:
        queue, now = state["queue"], time.monotonic()
        has_ended = now > state["in_use_until"] or any(name in queue for name in state["rounds"][-1]["names"])
        if len(queue) < self.parameters.min_nodes or not has_ended:
            state["due"] = None
            return
        state["due"] = state["due"] or now + float(self.parameters.get("last_call_timeout", 30))
        if now >= state["due"] or len(queue) >= self.parameters.max_nodes:
            names = list(queue)[: self.parameters.max_nodes]
            state["rounds"].append({"names": names, "master": queue[names[0]]["master"]})
            state["in_use_until"] = now + HEARTBEAT_TIMEOUT_S
            state.update(due=None, queue={name: entry for name, entry in queue.items() if name not in names})

    def num_nodes_waiting(self) -> int:
        with self.state() as state:
            if len(state["rounds"]) > self.round:  # The others have gone on without this node.
                return 1
            state["in_use_until"] = time.monotonic() + HEARTBEAT_TIMEOUT_S
            return len(state["queue"])

    def is_closed(self) -> bool:
        with self.state() as state:
            return state["closed"]

    def set_closed(self) -> None:
        with self.state() as state:
            state["closed"] = True

    def get_backend(self) -> str:
        return "file"

    def get_run_id(self) -> str:
        return self.parameters.run_id

    def shutdown(self) -> bool:
        return True
