"""Scenarios for torchrun without etcd, on ``c10d`` and ``rallypoint-c10d``. Each runs in its own network namespace.

Both sides get the same options, which shorten the waits and change nothing else.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import closing
from datetime import datetime, timedelta, tzinfo
from functools import partial
from typing import Any

from rallypoint.defects.record import Observation, of_c10d
from rallypoint.defects.stage import PACKAGES, Attempt, Side, Stage, wait_until
from rallypoint.model.dynamic.document import Document
from rallypoint.testing.agent.jobs.idle import Agents
from rallypoint.testing.processes.network import ENDPOINT, PORT

LOST = 5  # A node is lost after so many seconds without a heartbeat. PyTorch's default is 15.
SHORT = {"keep_alive_interval": 1, "keep_alive_max_attempt": LOST, "read_timeout": 8, "last_call_timeout": 1}
PATIENCE = 25  # This many seconds are longer than all these waits together.


def _agents(stage: Stage, nodes: str, *, own_store: bool = True, gloo: bool = False, **changed: int) -> Agents:
    conf = ",".join(f"{name}={value}" for name, value in (SHORT | changed).items())
    options = ("--max-restarts=3",)
    return Agents(stage.side.named("c10d"), nodes, options=options, conf=conf, own_store=own_store, gloo=gloo)


def _handler(side: Side, host: int, min_nodes: int, max_nodes: int, **changed: int) -> Any:
    options: dict[str, Any] = {**SHORT, "is_host": False, "local_addr": f"127.0.0.{host}", **changed}
    return side.registered("c10d", ENDPOINT, min_nodes, max_nodes, **options)


def _start_nodes(agents: Agents, nodes: str) -> Agents:
    for node in nodes:
        agents.start(node)
    assert agents.met(nodes, 2 * PATIENCE), agents.log(nodes[0])[-200:]
    return agents


def _document() -> Document:
    from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import C10dRendezvousBackend

    from rallypoint.impl.dynamic.wire import document_of, load_state
    from rallypoint.impl.transport.tcpstore import TcpStore

    with closing(TcpStore("127.0.0.1", PORT)) as store:
        found = C10dRendezvousBackend(store, "job").get_state()
    return document_of(load_state(found[0] if found else None))


def _await_nodes(count: int) -> None:
    assert wait_until(lambda: len(_document().beating) >= count, PATIENCE), f"not {count} nodes: {_document().beating}"


def _observe_group(agents: Agents, nodes: str, since: float) -> Observation:
    """Observe whether these nodes start their workers in one group after the time ``since``."""
    wait_until(lambda: bool(agents.met(nodes, 0, since)) or set(nodes) <= agents.ended().keys(), PATIENCE)
    if met := agents.met(nodes, 0, since):
        return Observation(True, f"a world of {len(nodes)} runs {met - since:.1f} s later")
    ended, worlds = agents.ended(), {one.node: f"was last in a world of {one.world}" for one in agents.told()}
    states = {**worlds, **{node: f"has ended with exit code {code}" for node, code in ended.items()}}
    seen = ", ".join(f"{node} {states.get(node, 'has no worker')}" for node in nodes)
    return Observation(False, f"{time.monotonic() - since:.0f} s later {seen}")


@of_c10d("C-A", "a node joins a running job: all agents end", "each round has its own master address", 3, same_as="D-A")
def scale_up(stage: Stage) -> Observation:
    """A second node joins a job that is running on one node."""
    agents = _start_nodes(_agents(stage, "1:2", own_store=False), "A")
    return _observe_group(agents, "AB", agents.start("B"))


@of_c10d("C-B", "a worker fails: the new workers find the keys of the old ones", "each round has its own store", 10)
def restart(stage: Stage) -> Observation:
    """One of two workers is killed. Whether gloo then calls a dead address is a race, so this looks for an old key."""
    from rallypoint.impl.transport.tcpstore import TcpStore

    def store() -> TcpStore:
        host, port = agents.told()[-1].address.split(":")
        return TcpStore(host, int(port))

    agents = _start_nodes(_agents(stage, "2", own_store=False, gloo=True, keep_alive_max_attempt=15), "AB")
    store().set("old", "1")
    failed = agents.kill_worker("B")
    after = _observe_group(agents, "AB", failed)
    if agents.ended() or not store().check(["old"]):
        return _observe_group(agents, "AB", failed)  # On a busy machine, the workers take long to import torch.
    return Observation(False, f"the old keys are still there; {after.seen if after.ok else 'no new group has formed'}")


@of_c10d("C-C", "a standby node ends instead of stepping in", "each round has its own master address", 8, same_as="D-A")
def spare(stage: Stage) -> Observation:
    """One of two members is killed while a third node waits."""
    agents = _start_nodes(_agents(stage, "2", keep_alive_interval=3, keep_alive_max_attempt=3), "AB")
    agents.start("C")
    _await_nodes(3)
    return _observe_group(agents, "AC", agents.kill("B"))


@of_c10d("C-D", "a node restarts during the rendezvous: all agents exit", "nobody waits for a lost node", 10)
def ghost(stage: Stage) -> Observation:
    """Two of three nodes are waiting. One gets SIGTERM and is started again, and then the third arrives."""
    agents = _agents(stage, "3", keep_alive_max_attempt=8)
    agents.start("A")
    agents.start("B")
    _await_nodes(2)
    agents.terminate("B")
    assert wait_until(lambda: "B" in agents.ended(), PATIENCE)
    agents.start("B")
    time.sleep(1.5)
    return _observe_group(agents, "ABC", agents.start("C"))


@of_c10d("C-E", "a node is lost, and the others are not told", "the loss of a member is signalled", 8, same_as="D-K")
def lost_peer(stage: Stage) -> Observation:
    """One of two nodes is killed while their workers do not talk to each other."""
    agents = _start_nodes(_agents(stage, "1:2", last_call_timeout=5), "AB")
    return _observe_group(agents, "A", agents.kill("B"))


@of_c10d("C-F", "after a node was paused, two groups train at once", "an evicted node is told so", 10)
def two_worlds(stage: Stage) -> Observation:
    """The only node is paused until a new node runs without it, or says that it waits for the old workers to stop."""
    agents = _start_nodes(_agents(stage, "1:2"), "A")
    agents.pause("A")
    agents.start("B")
    assert wait_until(lambda: bool(agents.met("B", 0)) or "may still be running" in agents.log("B"), 2 * PATIENCE)
    agents.resume("A")
    return _observe_group(agents, "AB", time.monotonic())


@of_c10d("C-G", "a node that times out closes the run for all", "only the end of the job closes its run", 7)
def gives_up(stage: Stage) -> Observation:
    """A node times out alone. It is started again, and the second node arrives."""
    agents = _agents(stage, "2", join_timeout=5)
    agents.start("A")
    assert wait_until(lambda: "A" in agents.ended(), PATIENCE)
    agents.start("A")
    return _observe_group(agents, "AB", agents.start("B"))


@of_c10d("C-H", "the node with the store is restarted: the others end", "nodes wait for the store to come back", 5)
def lost_host(stage: Stage) -> Observation:
    """The node that the endpoint names is killed, and comes back 2 s later."""
    agents = _start_nodes(_agents(stage, "2", own_store=False), "AB")
    agents.kill("A")
    time.sleep(2)
    return _observe_group(agents, "AB", agents.start("A"))


@of_c10d(
    "C-I", "a hung store stops the agent from monitoring its workers", "no call outlasts its timeout", 6, same_as="D-I"
)
def hung_host(stage: Stage) -> Observation:
    """The store is stopped (SIGSTOP) while a member with a read timeout of 2 s uses it."""
    agents, handler = _agents(stage, "1"), _handler(stage.side, 1, 1, 1, read_timeout=2)
    handler.next_rendezvous()
    agents.pause("store")
    time.sleep(1.2)  # PyTorch answers from what it has read within the last second.
    attempt = Attempt(handler.num_nodes_waiting)
    return Observation(attempt.ended(12), f"num_nodes_waiting: {attempt.told()}")


@of_c10d("C-J", "a node is lost before the workers start: the others end", "nobody waits for a lost node", 8)
def lost_in_exchange(stage: Stage) -> Observation:
    """The second node is killed when its handler has returned, before the agents have exchanged their ranks."""
    agents, lost = _agents(stage, "1:2", last_call_timeout=5), stage.participant(partial(_handler, stage.side))
    lost.order("next_rendezvous", 2, 1, 2, last_call_timeout=5)
    since = agents.start("A")
    assert lost.answer(PATIENCE) == (1, 2)
    lost.kill()
    return _observe_group(agents, "A", since)


@of_c10d("C-K", "a node is lost at the end of a job: the others wait 300 s", "nobody waits for a lost node", 8)
def lost_at_the_end(stage: Stage) -> Observation:
    """One of two nodes is killed, and the worker of the other succeeds. One node is enough to finish the job."""
    agents = _start_nodes(_agents(stage, "1:2", last_call_timeout=5), "AB")
    lost = agents.kill("B")
    code = agents.let_go(2 * PATIENCE).get("A")
    fate = "still waits" if code is None else f"has ended with exit code {code}"
    return Observation(code == 0, f"{time.monotonic() - lost:.0f} s later A {fate}")


@of_c10d(
    "C-L", "the members of one round get different world sizes", "all members get the size of the completed round", 14
)
def two_sizes(stage: Stage) -> Observation:
    """A round completes with a node that has just been killed. A slow member reads it only after that node is lost."""
    _agents(stage, "2:3")
    make = partial(_handler, stage.side, keep_alive_max_attempt=10, last_call_timeout=15)
    last, slow, lost = (stage.participant(make) for _ in range(3))
    slow.order("next_rendezvous", 2, 2, 3)
    lost.order("next_rendezvous", 3, 2, 3)
    _await_nodes(2)
    lost.kill()
    time.sleep(6)
    slow.pause()
    last.order("next_rendezvous", 1, 2, 3)
    time.sleep(5)
    slow.resume()
    places = [one.answer(PATIENCE) for one in (last, slow)]
    return Observation(places == [(0, 2), (1, 2)], f"ranks and world sizes: {places}")


@of_c10d("C-M", "with standbys waiting, one failure restarts the workers again and again", "one round per failure", 10)
def rounds(stage: Stage) -> Observation:
    """A worker is killed while two standbys wait, and they notice it before the other member does.

    The workers host their own store, because otherwise C-C would end the job.
    """
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    agents = _start_nodes(_agents(stage, "2", keep_alive_interval=5), "AB")
    for node in "CD":
        agents.start(node)
    _await_nodes(4)
    agents.pause("A")
    failed = agents.kill_worker("B")
    wait_until(lambda: len(_document().waiting) == 3, 10)
    agents.resume("A")
    wait_until(lambda: len(agents.told(failed)) > 1 or _document().round > 1, PATIENCE)
    time.sleep(8)
    count, starts = _document().round, len(agents.told(failed))
    seen = f"in {time.monotonic() - failed:.0f} s, new rounds: {count}, new workers: {starts}"
    return Observation((count, starts) == (1, 2), seen)


class _ClockAhead(datetime):
    """A clock that is ahead. It returns plain datetimes, because a state that holds a subclass is refused."""

    fromtimestamp: Any = datetime.fromtimestamp

    @classmethod
    def now(cls, tz: tzinfo | None = None) -> Any:
        return datetime.now(tz) + timedelta(seconds=4 * LOST)


@of_c10d("C-N", "with clock skew, a healthy node is evicted", "no two hosts' clocks are compared", 4)
def clocks_apart(stage: Stage) -> Observation:
    """``datetime.now`` is 20 s ahead on the second node."""
    _agents(stage, "2")
    make = partial(_handler, stage.side)
    first = stage.participant(make)
    for name, module in list(sys.modules.items()):
        checks_types = getattr(module, "__name__", "").endswith("safe_pickle")
        ticks = name.startswith(PACKAGES[stage.side.name]) and not checks_types
        if ticks and vars(module).get("datetime") is datetime:
            vars(module)["datetime"] = _ClockAhead
    second = stage.participant(make)
    for host, node in enumerate((first, second), 1):
        node.order("next_rendezvous", host, 2, 2, join_timeout=20)
    places = [node.answer(PATIENCE) for node in (first, second)]
    return Observation(places == [(0, 2), (1, 2)], f"ranks and world sizes: {places}")
