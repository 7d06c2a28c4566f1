"""EtcdStore on a real etcd when a request arrives after its call has returned, or when etcd forgets its history."""

import itertools
import json
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from http.client import HTTPConnection

import etcd
import pytest
from torch.distributed import DistStoreError
from torch.distributed.elastic.rendezvous.etcd_store import EtcdStore as PyTorchStore

from rallypoint.impl.etcd_rendezvous import EtcdRendezvous
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.store.v2 import AgentKeyValue
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_http import FORM, EtcdHttp
from rallypoint.live.proxies.proxy import Fault, FaultProxy, is_write
from rallypoint.model.store.operation import Rules

each_api = pytest.mark.parametrize("api", ["v2", pytest.param("v3", marks=pytest.mark.v3)])


class Network(FaultProxy):
    """Loses one message of a request that it ``picks``, and runs ``meanwhile`` before the next request."""

    fault, meanwhile, lost = None, None, None
    picks = staticmethod(is_write)

    def _decide(self, exchange, client):
        if self.fault and self.picks(exchange):
            fault, self.fault, self.lost = self.fault, None, exchange
            return fault
        if self.meanwhile and not self.fault:
            meanwhile, self.meanwhile = self.meanwhile, None
            meanwhile()
        return None

    def deliver_lost_request(self):
        connection = HTTPConnection(*self._upstream, timeout=20)
        connection.request(self.lost.method, self.lost.path, self.lost.body, FORM if self.lost.key else {})
        assert json.loads(connection.getresponse().read())
        connection.close()


@pytest.fixture
def network(server):
    with Network(("127.0.0.1", server.get_port())) as network:
        yield network


def open_stores(api, network, server, prefix):
    """Return a store behind the network, and one that loses nothing."""
    accesses = (Access((("127.0.0.1", port),)) for port in (network.port, server.get_port()))
    return [EtcdStore((EtcdHttp if api == "v2" else Etcd3Http)(it), prefix, timedelta(seconds=60)) for it in accesses]


def forget_history(server, prefix):
    client = etcd.Client("127.0.0.1", server.get_port())
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: client.write(f"{prefix}-noise", ""), range(1001)))


WRITES = {
    "set": lambda store: store.set("k", "1"),
    "add": lambda store: store.add("k", 1),
    "append": lambda store: store.append("k", "1"),
    "compare_set": lambda store: store.compare_set("k", "", "1"),
}


@each_api
@pytest.mark.parametrize("first", WRITES)
@pytest.mark.parametrize("later", [b"2", None], ids=["set", "delete_key"])
def test_a_late_write_undoes_no_later_call(api, first, later, network, server, prefix):
    store, other = open_stores(api, network, server, prefix)
    network.fault = Fault.DROP_REQUEST
    WRITES[first](store)
    assert other.get("k") == b"1"
    other.set("k", later) if later else other.delete_key("k")
    network.deliver_lost_request()
    assert other.read_many(["k"]) == [later]
    assert other.list_keys() == (["k"] if later else [])
    assert other.add("k", 5) == int(later or 0) + 5


def test_a_late_write_of_extra_data_undoes_no_later_call(network, prefix):
    rendezvous = EtcdRendezvous(etcd.Client("127.0.0.1", network.port), prefix, "job", 1, 1, 60, 0)
    rendezvous.store_extra_data(1, "k", "first")
    network.fault = Fault.DROP_REQUEST
    rendezvous.store_extra_data(1, "k", "second")
    rendezvous.store_extra_data(1, "k", "first")
    network.deliver_lost_request()
    assert rendezvous.load_extra_data(1, "k") == "first"


def test_extra_data_is_not_written_again_after_a_lost_reply(network, server, prefix):
    ports = network.port, server.get_port()
    one, other = (EtcdRendezvous(etcd.Client("127.0.0.1", port), prefix, "job", 1, 1, 60, 0) for port in ports)
    one.store_extra_data(1, "k", "first")
    network.fault = Fault.DROP_REPLY
    network.meanwhile = lambda: other.store_extra_data(1, "k", "after " + other.load_extra_data(1, "k"))
    one.store_extra_data(1, "k", "second")
    assert other.load_extra_data(1, "k") == "after second"


def test_a_read_of_many_keys_ignores_a_late_creation(network, server, prefix):
    store, other = open_stores("v2", network, server, prefix)
    network.fault = Fault.DROP_REQUEST
    store.set("k", "1")
    other.delete_key("k")
    network.deliver_lost_request()
    assert EtcdStore(AgentKeyValue(other.client, prefix), prefix).read_many(list("klmno")) == [None] * 5


@each_api
def test_a_refused_compare_set_takes_no_effect_later(api, network, server, prefix):
    store, rival = open_stores(api, network, server, prefix)
    network.fault, network.meanwhile = Fault.DROP_REQUEST, lambda: rival.set("lock", "rival")
    assert store.compare_set("lock", "", "me") == b"rival"
    assert rival.delete_key("lock")
    network.deliver_lost_request()
    assert not rival.check(["lock"])


@each_api
def test_the_next_write_of_a_store_wins_over_one_that_has_timed_out(api, network, server, prefix):
    store, other = open_stores(api, network, server, prefix)
    store.set("k", "first")
    store.set_timeout(timedelta(0))
    network.fault = Fault.DROP_REQUEST
    network._decide = lambda *request: Network._decide(network, *request) or (network.lost and Fault.DROP_REQUEST)
    with pytest.raises(DistStoreError, match="may have taken effect"):
        store.set("k", "old")
    del network._decide
    store.set_timeout(timedelta(seconds=60))
    store.set("k", "new")
    network.deliver_lost_request()
    assert other.get("k") == b"new"


@pytest.mark.ci
@pytest.mark.parametrize("fault", [Fault.DROP_REQUEST, Fault.DROP_REPLY], ids=["request", "reply"])
def test_a_lost_message_fails_no_call_on_an_idle_key(fault, network, server, prefix):
    store, rival = open_stores("v2", network, server, prefix)
    rival.set("k", "1")
    forget_history(server, prefix)
    network.fault, network.meanwhile = fault, lambda: rival.add("k", 10)
    assert store.add("k", 1) == (12 if fault is Fault.DROP_REQUEST else 2)
    assert rival.get("k") == b"12"


@pytest.mark.ci
def test_a_lost_creation_is_repeated_on_a_busy_etcd_unless_the_key_may_have_been_deleted(network, server, prefix):
    store, rival = open_stores("v2", network, server, prefix)
    network.fault, network.meanwhile = Fault.DROP_REQUEST, lambda: forget_history(server, prefix)
    assert store.add("never arrived", 1) == 1
    network.fault, network.meanwhile = Fault.DROP_REPLY, lambda: (rival.delete_key("k"), forget_history(server, prefix))
    with pytest.raises(DistStoreError, match="may or may not"):
        store.set("k", "1")
    assert not rival.check(["k"])


@pytest.mark.ci
def test_a_deletion_without_a_reply_succeeds_on_a_busy_etcd(network, server, prefix):
    store, other = open_stores("v2", network, server, prefix)
    other.multi_set(["k", "another key"], ["1", "2"])
    network.picks = lambda exchange: exchange.method == "DELETE"
    network.fault = Fault.DROP_REPLY
    network.meanwhile = lambda: (other.delete_key("another key"), forget_history(server, prefix))
    assert store.delete_key("k") is True


@pytest.mark.parametrize("rival", ["ours", "PyTorch's"])
def test_a_set_ends_although_a_faster_client_sets_the_key_all_the_time(rival, network, server, prefix):
    store, other = open_stores("v2", network, server, prefix)
    if rival != "ours":
        other = PyTorchStore(etcd.Client("127.0.0.1", server.get_port()), prefix)
    values = map(str, itertools.count())
    network._decide = lambda *_: other.set("k", next(values))
    store.set_timeout(timedelta(seconds=10))
    store.set("k", "mine")
    assert len(network.seen()) <= 5


def refuse_claims(network, rival):
    """Let the rival add to the key before each request that would claim it."""

    def decide(exchange, client):
        if exchange.method == "PUT" and "prevIndex" in exchange.form:
            rival.add("k", 1)
        return Network._decide(network, exchange, client)

    network._decide = decide


@pytest.mark.parametrize("fault", [None, Fault.DROP_REQUEST, Fault.DROP_REPLY])
def test_a_deletion_without_a_claim_survives_a_lost_message(fault, network, server, prefix):
    store, rival = open_stores("v2", network, server, prefix)
    refuse_claims(network, rival)
    network.picks = lambda exchange: exchange.method == "DELETE"
    for _ in range(2):  # The second call would be in doubt if the first had left its intent.
        rival.set("k", "0")
        network.fault = fault
        assert store.delete_key("k") is True
        assert rival.list_keys() == []


def test_of_two_deletions_without_claims_only_one_returns_true(network, server, prefix, monkeypatch):
    monkeypatch.setattr("rallypoint.impl.store.v2._Requests.rules", Rules(patience=0))
    store, rival = open_stores("v2", network, server, prefix)
    rival.set("k", "0")
    results = []
    network.picks = lambda exchange: exchange.method == "DELETE"
    network.fault, network.meanwhile = Fault.DROP_REQUEST, lambda: results.append(rival.delete_key("k"))
    with pytest.raises(DistStoreError, match="may or may not"):
        store.delete_key("k")
    assert results == [True]


def test_set_repairs_a_corrupt_value(network, server, prefix):
    store, _ = open_stores("v2", network, server, prefix)
    etcd.Client("127.0.0.1", server.get_port()).write(f"{prefix}/aw==", "not base64 ä")
    with pytest.raises(DistStoreError, match="not base64"):
        store.get("k")
    store.set("k", "1")
    assert store.get("k") == b"1"


def test_a_lost_creation_costs_few_requests_however_busy_the_store_is(network, server, prefix):
    store, other = open_stores("v2", network, server, prefix)
    network.fault = Fault.DROP_REQUEST
    network.meanwhile = lambda: (other.multi_set(map(str, range(50)), ["x"] * 50), other.delete_key("0"))
    store.set("k", "1")
    assert len(network.seen()) < 20


def test_a_late_creation_under_one_name_of_a_key_does_not_hide_the_other(network, server, prefix):
    """In base64, the short key is a file where the long one needs a directory."""
    store, other = open_stores("v2", network, server, prefix)
    other.set("ab?", "in the way")
    network.fault, network.meanwhile = Fault.DROP_REQUEST, lambda: other.delete_key("ab?")
    store.set("ab?xyz", "1")
    network.deliver_lost_request()
    assert other.read_many(["ab?xyz"]) == [b"1"]


def test_a_wait_for_several_keys_does_not_believe_a_member_that_lags(http, prefix, monkeypatch):
    store = EtcdStore(http, prefix)
    store.multi_set(["a", "b"], ["1", "old"])
    outdated, call = http.call("GET", f"{prefix}/Yg==", {}, time.monotonic() + 20), http.call
    store.set("b", "new")
    monkeypatch.setattr(http, "call", lambda *request: outdated if request[2] else call(*request))
    assert store.multi_get(["a", "b"]) == [b"1", b"new"]
