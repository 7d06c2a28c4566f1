"""A backend knows its own write by a mark, and a created state loses that mark without getting a second token."""

from __future__ import annotations

from base64 import b64decode, b64encode
from contextlib import suppress
from datetime import timedelta
from functools import partial

import etcd
import pytest
from lossy_network import LossyNetwork, is_watch
from torch.distributed import DistStoreError
from torch.distributed.elastic.rendezvous import RendezvousConnectionError, RendezvousParameters
from torch.distributed.elastic.rendezvous.etcd_rendezvous_backend import EtcdRendezvousBackend as PyTorchBackend

from rallypoint.impl.core.retry import BACKOFF_PAUSES_S
from rallypoint.impl.dynamic_rendezvous import create_etcd_v2_handler
from rallypoint.impl.etcd_rendezvous_backend import STATE_PREFIX, EtcdRendezvousBackend
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.testing.handlers.margins import MAX_REQUESTS_PER_S
from rallypoint.testing.proxies.proxy import ProxyFault, is_write

TIMEOUT_S = 4


class NetworkWithoutWatches(LossyNetwork):
    pauses_s = BACKOFF_PAUSES_S

    def _decide(self, exchange, client):
        return ProxyFault.DROP_REQUEST if is_watch(exchange) else super()._decide(exchange, client)


@pytest.fixture
def network(etcd_server, request):
    with getattr(request, "param", LossyNetwork)(("127.0.0.1", etcd_server.get_port())) as network:
        yield network


without_watches = pytest.mark.parametrize("network", [NetworkWithoutWatches], indirect=True, ids=["no watches"])


@pytest.fixture
def lossy(network, prefix):
    return EtcdRendezvousBackend(etcd.Client(network.host, network.port, read_timeout=TIMEOUT_S), "run", prefix, 300)


@pytest.fixture
def peer(etcd_server, prefix):
    return EtcdRendezvousBackend(etcd_server.get_client(), "run", prefix)


def is_confirmation(request):
    return is_write(request) and "prevIndex" in request.form


def replace_state(backend):
    """Return the state that a backend has read and replaced."""
    found = backend.get_state()
    assert backend.set_state(b"later", found[1])[2]
    return found


@pytest.mark.parametrize("creates", [True, False], ids=["creation", "swap"])
@pytest.mark.parametrize("rival_class", [EtcdRendezvousBackend, PyTorchBackend], ids=["ours", "PyTorch's"])
@pytest.mark.parametrize("lost", ["write", "reply to write"])
@pytest.mark.parametrize("rival_comes", ["before the write", "after the loss"])
def test_of_two_equal_writes_only_the_first_succeeds(
    etcd_server, prefix, network, lossy, creates, rival_class, lost, rival_comes
):
    rival = rival_class(etcd_server.get_client(), "run", prefix)
    token = None if creates else rival.set_state(b"0")[1]
    calls = (partial(backend.set_state, b"1", token) for backend in (lossy, rival))
    ours, theirs = network.race(*calls, lost, rival_comes)
    is_first = (lost, rival_comes) == ("reply to write", "after the loss")
    assert network.has_lost
    assert (ours[2], theirs[2]) == (is_first, not is_first)
    assert ours[:2] == rival.get_state()


@pytest.mark.parametrize("state", [b"", b"a", b"ab", b"abc"])
def test_pytorchs_backend_reads_and_replaces_a_marked_state(etcd_server, prefix, peer, state):
    theirs = PyTorchBackend(etcd_server.get_client(), "run", prefix)
    _, token, _ = peer.set_state(state, theirs.set_state(b"first")[1])
    assert theirs.get_state() == peer.get_state() == (state, token)
    assert theirs.set_state(b"last", token)[2]


@pytest.mark.parametrize("lost", ["nothing", "write", "reply to write"])
def test_a_created_state_ends_as_pytorch_writes_it(etcd_server, prefix, network, lossy, peer, lost):
    if lost != "nothing":
        network.order(ProxyFault.DROP_REQUEST if lost == "write" else ProxyFault.DROP_REPLY, is_confirmation)
    assert lossy.set_state(b"x") == (*peer.get_state(), True)
    assert etcd_server.get_client().read(f"{prefix}/run").value == b64encode(b"x").decode()


@pytest.mark.parametrize("meanwhile", [EtcdRendezvousBackend.get_state, replace_state])
def test_a_reader_of_an_unconfirmed_state_and_its_creator_get_the_same_token(network, lossy, peer, meanwhile):
    with network.interrupting(is_confirmation, partial(meanwhile, peer)) as read:
        created = lossy.set_state(b"x")
    assert created == (*read.result(), True)


def test_a_reader_keeps_the_ttl_of_an_unconfirmed_state(etcd_server, prefix, network, lossy, peer):
    with network.interrupting(is_confirmation, peer.get_state):
        lossy.set_state(b"x")
    assert etcd_server.get_client().read(f"{prefix}/run").ttl <= 300


def test_a_creation_succeeds_if_pytorch_replaces_the_unconfirmed_state(etcd_server, prefix, network, lossy):
    theirs = PyTorchBackend(etcd_server.get_client(), "run", prefix)
    with network.interrupting(is_confirmation, partial(replace_state, theirs)) as read:
        created = lossy.set_state(b"x")
    assert created == (*read.result(), True)
    assert lossy.get_state()[0] == b"later"


def test_the_handler_of_a_job_stores_its_state_as_pytorch_does(etcd_server, prefix):
    run_id = prefix.replace("/", "")
    parameters = RendezvousParameters("rallypoint-etcd-v2", etcd_server.get_endpoint(), run_id, 1, 1, "127.0.0.1")
    handler = create_etcd_v2_handler(parameters)
    try:
        handler.next_rendezvous()
        text = etcd_server.get_client().read(f"{STATE_PREFIX}/{run_id}").value
    finally:
        handler.shutdown()
    assert b64encode(b64decode(text)).decode() == text


@without_watches
@pytest.mark.parametrize("creates", [True, False], ids=["creation", "swap"])
def test_a_write_that_is_still_current_is_found_without_a_watch(network, lossy, peer, creates):
    token = None if creates else peer.set_state(b"0")[1]
    with network.losing("reply to write"):
        assert lossy.set_state(b"1", token) == (*peer.get_state(), True)
    assert not any(map(is_watch, network.seen()))


@pytest.mark.ci
@without_watches
def test_a_creator_that_cannot_look_up_its_token_succeeds_with_a_stale_one(network, lossy, peer):
    with network.interrupting(is_confirmation, partial(replace_state, peer)):
        state, token, has_set = lossy.set_state(b"x")
    assert (state, has_set) == (b"x", True)
    assert peer.set_state(b"y", token) == (*peer.get_state(), False)


def assert_no_flood(network):
    assert any(map(is_watch, network.seen()))
    assert len(network.seen()) <= MAX_REQUESTS_PER_S * TIMEOUT_S / 2


@pytest.mark.ci
@without_watches
def test_a_backend_that_needs_a_refused_watch_raises_and_does_not_flood_etcd(network, lossy, peer):
    call = partial(lossy.set_state, b"1", peer.set_state(b"0")[1])
    with pytest.raises(RendezvousConnectionError, match="no watch"):
        network.race(call, partial(replace_state, peer), "reply to write", "after the loss")
    assert_no_flood(network)


@pytest.mark.ci
@without_watches
def test_a_store_that_needs_a_refused_watch_does_not_flood_etcd(network, http, prefix):
    store = EtcdStore(etcd.Client(network.host, network.port), prefix, timedelta(seconds=TIMEOUT_S))
    other = EtcdStore(http, prefix)
    other.set("k", "0")
    with suppress(DistStoreError):
        network.race(partial(store.add, "k", 1), partial(other.add, "k", 10), "reply to write", "after the loss")
    assert other.get("k") == b"11"
    assert_no_flood(network)
