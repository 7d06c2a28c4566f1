"""Scenarios for the dynamic rendezvous on etcd, with the handlers of ``etcd-v2`` and ``rallypoint-etcd-v2``."""

from __future__ import annotations

import base64
import os
import pickle
import tempfile
import time
from functools import partial
from typing import Any
from urllib.parse import quote

from rallypoint.defects.backends import STATE
from rallypoint.defects.record import Observation, of_etcd_v2
from rallypoint.defects.stage import Attempt, Stage, tried, wait_until

SHORT = {"keep_alive_interval": 1, "keep_alive_max_attempt": 2, "last_call_timeout": 1, "read_timeout": 2}
"""A node counts as lost 2 s after its last heartbeat."""


def _handler(stage: Stage, *nodes: int, **options: Any) -> Any:
    return stage.side.registered("etcd-v2", stage.direct, *nodes, **SHORT | options)


def _survivors(stage: Stage, nodes: int) -> list[Any]:
    """Let all nodes complete a round, kill rank 0, and return the handlers of the others.

    The job has a fixed size, so that no last call can complete a round without a node that is slow.
    """
    lost = stage.participant(partial(stage.side.registered, "etcd-v2"))
    others = [_handler(stage, nodes, nodes, local_addr=f"127.0.0.{2 + n}") for n in range(nodes - 1)]
    lost.order("next_rendezvous", stage.direct, nodes, nodes, **SHORT)
    meetings = [Attempt(handler.next_rendezvous) for handler in others]
    answer = lost.answer(20)
    assert answer == (0, nodes), f"the first node got {answer}, and not rank 0 of {nodes}"
    assert all(meeting.returned(20) for meeting in meetings), [meeting.told() for meeting in meetings]
    lost.kill()
    return others


@of_etcd_v2(
    "D-K", "a lost member leaves the state, and the others are not told", "the loss of a member is signalled", 6
)
def lost_member(stage: Stage) -> Observation:
    """One of two members is lost."""
    [handler] = _survivors(stage, 2)
    told = wait_until(lambda: bool(handler.num_nodes_waiting() > 0), 6)
    count = handler.num_nodes_waiting()
    return Observation(told, f"6 s after the last heartbeat (limit 2 s) num_nodes_waiting = {count}")


@of_etcd_v2(
    "D-E",
    "the state is lost: the members are no longer in it, and are not told",
    "a member of an old round learns of the new one",
    3,
)
def lost_state(stage: Stage) -> Observation:
    """The shared state disappears, as it does when it expires or etcd loses its data."""
    handler = _handler(stage)
    assert Attempt(handler.next_rendezvous).returned(20)
    stage.raw("DELETE", f"{STATE}/job")
    told = wait_until(lambda: bool(handler.num_nodes_waiting() > 0), 8)
    count = handler.num_nodes_waiting()
    return Observation(told, f"within 8 s the member's num_nodes_waiting = {count}")


@of_etcd_v2(
    "D-B",
    "rank 0 is lost: the others use different master addresses",
    "each round has its own master address",
    8,
    reports=("R31", "R32"),
)
def lost_rank_0(stage: Stage) -> Observation:
    """The first of three members is lost, and the others rejoin together with a new node."""
    others = _survivors(stage, 3)
    time.sleep(3)  # This is longer than the heartbeat timeout of 2 s.
    replacement = _handler(stage, 3, 3, local_addr="127.0.0.4")
    meetings = [Attempt(handler.next_rendezvous) for handler in (*others, replacement)]
    assert all(meeting.returned(30) for meeting in meetings), [meeting.told() for meeting in meetings]
    infos = [meeting.value.bootstrap_store_info for meeting in meetings]
    addresses = [f"{info.master_addr}:{info.master_port}" for info in infos]
    return Observation(len(set(addresses)) == 1, f"the three nodes go to {', '.join(addresses)}")


@of_etcd_v2(
    "D-F",
    "a briefly invalid state stops the heartbeats permanently",
    "the heartbeats survive any error",
    7,
    reports=("R24",),
)
def foreign_text(stage: Stage) -> Observation:
    """For the duration of two heartbeats, the key holds a text that is not a state."""
    handler = _handler(stage, keep_alive_max_attempt=15)
    assert Attempt(handler.next_rendezvous).returned(20)
    node = stage.node(f"{STATE}/job")
    stage.raw("PUT", f"{STATE}/job", "value=@@@@")
    time.sleep(2.2)
    stage.raw("PUT", f"{STATE}/job", f"value={quote(node['value'], safe='')}")
    restored = stage.node(f"{STATE}/job")["modifiedIndex"]
    alive = wait_until(lambda: stage.node(f"{STATE}/job").get("modifiedIndex", 0) > restored, 5)
    return Observation(alive, f"the member's heartbeats {'go on' if alive else 'have ended for good'}")


@of_etcd_v2("D-I", "a hung etcd stops the agent from monitoring its workers", "no call outlasts its timeout", 4)
def hung_server(stage: Stage) -> Observation:
    """etcd is stopped (SIGSTOP), and a member with a read timeout of 2 s asks for the number of waiting nodes."""
    handler = _handler(stage, keep_alive_interval=60)
    assert Attempt(handler.next_rendezvous).returned(20)
    time.sleep(1.2)  # PyTorch answers from what it has read within the last second.
    stage.server.pause()
    attempt = tried(handler.num_nodes_waiting, 20)
    return Observation(attempt.ended(0) and attempt.seconds < 5, f"num_nodes_waiting: {attempt.told()}")


class _Marker:
    """Loading its pickle makes a directory."""

    def __init__(self, path: str) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return os.mkdir, (self.path,)


@of_etcd_v2(
    "D-L",
    "anyone who can write the state's key can run code in every agent",
    "only the classes of the state are unpickled",
    2,
)
def foreign_pickle(stage: Stage) -> Observation:
    """Another program writes a pickle that runs code when it is loaded. Here, the code makes a directory."""
    with tempfile.TemporaryDirectory() as place:
        path = os.path.join(place, "ran")
        text = base64.b64encode(pickle.dumps(_Marker(path))).decode()
        stage.raw("PUT", f"{STATE}/job", f"value={quote(text, safe='')}")
        attempt = tried(_handler(stage).is_closed, 10)
        ran = os.path.exists(path)
        return Observation(not ran, "is_closed ran the code" if ran else f"is_closed: {attempt.told()}")
