"""``EtcdRendezvousBackend`` runs the register's model, so a change of the model shows on a real etcd."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

import etcd
import pytest
from lossy_network import LossyNetwork, is_read, is_write

from rallypoint.impl.etcd_rendezvous_backend import EtcdRendezvousBackend
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.model.register import operation
from rallypoint.model.register.operation import ABSENT, HARDENED, IDLE, TABLE, Client


class Clients:
    """Two backends for one state. The network can lose the messages of ``lossy``, but not those of ``peer``."""

    def __init__(self, server: EtcdServer, network: LossyNetwork, prefix: str) -> None:
        self.network = network
        self.lossy = EtcdRendezvousBackend(etcd.Client(network.host, network.port), "run", prefix)
        self.peer = EtcdRendezvousBackend(server.get_client(), "run", prefix)
        self.delete = lambda: server.get_client().delete(f"{prefix}/run")


@pytest.fixture
def clients(etcd_server: EtcdServer, prefix: str) -> Iterator[Clients]:
    with LossyNetwork(("127.0.0.1", etcd_server.get_port())) as network:
        yield Clients(etcd_server, network, prefix)


def read(clients: Clients) -> object:
    clients.peer.set_state(b"peer's")
    return clients.lossy.get_state()


def create(clients: Clients) -> object:
    return clients.lossy.set_state(b"ours")


def write_with_impossible_token(clients: Clients) -> object:
    return clients.lossy.set_state(b"ours", "text")


def swap_with_a_stale_token(clients: Clients) -> object:
    _, token, _ = clients.peer.set_state(b"peer's")
    clients.peer.set_state(b"peer's", token)
    return clients.lossy.set_state(b"ours", token)


def swap_and_lose_the_reply(clients: Clients) -> object:
    _, token, _ = clients.peer.set_state(b"peer's")
    with clients.network.losing("reply to write"):
        return clients.lossy.set_state(b"ours", token)


def create_and_lose_the_reply_and_the_state(clients: Clients) -> object:
    result, _ = clients.network.race(lambda: create(clients), clients.delete, "reply to write", "after the loss")
    return result, clients.peer.get_state()


def create_beside_a_state_that_vanishes(clients: Clients) -> object:
    """A rival's state is in the way of the creation, and vanishes before the read that is to return it."""
    with ExitStack() as later:

        def create_first() -> None:
            clients.peer.set_state(b"peer's")
            later.enter_context(clients.network.interrupting(is_read, clients.delete))

        with clients.network.interrupting(is_write, create_first):
            return create(clients)


def create_beside_a_reader(clients: Clients) -> object:
    with clients.network.interrupting(lambda request: "prevIndex" in request.form, clients.peer.get_state):
        return create(clients)


def read_a_state_whose_creator_is_slow(clients: Clients) -> object:
    """The roles are swapped, because only the requests of ``lossy`` can be held."""
    with clients.network.interrupting(lambda request: "prevIndex" in request.form, clients.peer.get_state) as found:
        clients.lossy.set_state(b"peer's")
    return found.result()


def create_after_an_equal_creation_and_lose_the_write(clients: Clients) -> object:
    rival = partial(clients.peer.set_state, b"ours")
    return clients.network.race(partial(create, clients), rival, "write", "after the loss")[0]


def without_tokens(result: object) -> object:
    if not isinstance(result, tuple):
        return result
    return tuple(without_tokens(part) for part in result if type(part) is not int)


Scenario = Callable[[Clients], object]
OURS = (b"ours", True)


@pytest.mark.parametrize("is_on", [True, False], ids=["on", "off"])
@pytest.mark.parametrize(
    ("rule", "scenario", "with_rule", "without_rule"),
    [
        ("read_back", swap_and_lose_the_reply, OURS, (b"ours", False)),
        ("strict_tokens", write_with_impossible_token, None, OURS),
        ("create_again", create_beside_a_state_that_vanishes, OURS, None),
        ("marks", create_after_an_equal_creation_and_lose_the_write, (b"ours", False), OURS),
    ],
)
def test_a_rule_of_the_model_decides_the_result(
    clients: Clients,
    monkeypatch: pytest.MonkeyPatch,
    rule: str,
    scenario: Scenario,
    with_rule: object,
    without_rule: object,
    is_on: bool,
) -> None:
    monkeypatch.setattr(operation, "HARDENED", replace(HARDENED, **{rule: is_on}))
    assert without_tokens(scenario(clients)) == (with_rule if is_on else without_rule)


@pytest.mark.parametrize(("settles", "creations", "stored"), [(True, 1, None), (False, 2, (b"ours",))])
def test_the_model_decides_whether_a_lost_creation_is_repeated(
    clients: Clients, monkeypatch: pytest.MonkeyPatch, settles: bool, creations: int, stored: object
) -> None:
    if not settles:
        monkeypatch.setattr(operation, "lost", lambda rules, client: client)
    assert without_tokens(create_and_lose_the_reply_and_the_state(clients)) == (OURS, stored)
    assert sum("prevExist" in request.form for request in clients.network.seen()) == creations


SCENARIOS: dict[str, Scenario] = {
    "get": read,
    "look": create,
    "create": create,
    "swap": swap_and_lose_the_reply,
    "settle": lambda clients: create_and_lose_the_reply_and_the_state(clients)[0],
    "find": swap_and_lose_the_reply,
    "current": swap_with_a_stale_token,
    "confirm": create,
    "find_confirmation": create_beside_a_reader,
    "help": read_a_state_whose_creator_is_slow,
}
"""For each state of the model, a call that passes through it and returns a state."""


@pytest.mark.parametrize("state", TABLE)
def test_each_row_of_the_model_can_end_the_call(clients: Clients, monkeypatch: pytest.MonkeyPatch, state: str) -> None:
    row = TABLE[state]

    def report_no_state(rules: operation.Rules, client: Client, answer: operation.Answer) -> Client:
        is_ours = client.value != b64encode(b"peer's").decode()
        return Client(IDLE, result=ABSENT) if is_ours else row.react(rules, client, answer)

    monkeypatch.setitem(TABLE, state, row._replace(react=report_no_state))
    assert SCENARIOS[state](clients) is None
