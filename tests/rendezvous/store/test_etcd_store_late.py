"""EtcdStore on a real etcd when a request arrives after its call has returned, or when etcd forgets its history."""

import binascii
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
from rallypoint.impl.transport.etcd3_http import Etcd3Http, as_base64
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_http import FORM, EtcdHttp
from rallypoint.model.store.operation import TOMBSTONE_TTL_S
from rallypoint.testing.proxies.proxy import FaultProxy, ProxyFault, is_any, is_write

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
        connection = HTTPConnection(*self.upstream, timeout=20)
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
    network.fault = ProxyFault.DROP_REQUEST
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
    network.fault = ProxyFault.DROP_REQUEST
    rendezvous.store_extra_data(1, "k", "second")
    rendezvous.store_extra_data(1, "k", "first")
    network.deliver_lost_request()
    assert rendezvous.load_extra_data(1, "k") == "first"


def test_extra_data_is_not_written_again_after_a_lost_reply(network, server, prefix):
    ports = network.port, server.get_port()
    one, other = (EtcdRendezvous(etcd.Client("127.0.0.1", port), prefix, "job", 1, 1, 60, 0) for port in ports)
    one.store_extra_data(1, "k", "first")
    network.fault = ProxyFault.DROP_REPLY
    network.meanwhile = lambda: other.store_extra_data(1, "k", "after " + other.load_extra_data(1, "k"))
    one.store_extra_data(1, "k", "second")
    assert other.load_extra_data(1, "k") == "after second"


def test_a_read_of_many_keys_finds_no_deleted_key(network, server, prefix):
    store, other = open_stores("v2", network, server, prefix)
    network.fault = ProxyFault.DROP_REQUEST
    store.set("k", "1")
    other.delete_key("k")
    network.deliver_lost_request()
    assert EtcdStore(AgentKeyValue(other.client, prefix), prefix).read_many(list("klmno")) == [None] * 5


@each_api
def test_a_refused_compare_set_takes_no_effect_later(api, network, server, prefix):
    store, rival = open_stores(api, network, server, prefix)
    network.fault, network.meanwhile = ProxyFault.DROP_REQUEST, lambda: rival.set("lock", "rival")
    assert store.compare_set("lock", "", "me") == b"rival"
    assert rival.delete_key("lock")
    network.deliver_lost_request()
    assert not rival.check(["lock"])


@each_api
def test_the_next_write_of_a_store_wins_over_one_that_has_timed_out(api, network, server, prefix):
    store, other = open_stores(api, network, server, prefix)
    store.set("k", "first")
    store.set_timeout(timedelta(0))
    network.fault = ProxyFault.DROP_REQUEST
    network._decide = lambda *request: Network._decide(network, *request) or (network.lost and ProxyFault.DROP_REQUEST)
    with pytest.raises(DistStoreError, match="may have taken effect"):
        store.set("k", "old")
    del network._decide
    store.set_timeout(timedelta(seconds=60))
    store.set("k", "new")
    network.deliver_lost_request()
    assert other.get("k") == b"new"


@pytest.mark.ci
@pytest.mark.parametrize("fault", [ProxyFault.DROP_REQUEST, ProxyFault.DROP_REPLY], ids=["request", "reply"])
def test_a_lost_message_fails_no_call_on_an_idle_key(fault, network, server, prefix):
    store, rival = open_stores("v2", network, server, prefix)
    rival.set("k", "1")
    forget_history(server, prefix)
    network.fault, network.meanwhile = fault, lambda: rival.add("k", 10)
    assert store.add("k", 1) == (12 if fault is ProxyFault.DROP_REQUEST else 2)
    assert rival.get("k") == b"12"


@pytest.mark.ci
def test_a_lost_creation_is_repeated_on_a_busy_etcd_unless_the_key_may_have_been_deleted(network, server, prefix):
    store, rival = open_stores("v2", network, server, prefix)
    network.fault, network.meanwhile = ProxyFault.DROP_REQUEST, lambda: forget_history(server, prefix)
    assert store.add("never arrived", 1) == 1
    network.fault, network.meanwhile = (
        ProxyFault.DROP_REPLY,
        lambda: (rival.delete_key("k"), forget_history(server, prefix)),
    )
    with pytest.raises(DistStoreError, match="may or may not"):
        store.set("k", "1")
    assert not rival.check(["k"])


@pytest.mark.ci
def test_a_deletion_without_a_reply_succeeds_on_a_busy_etcd(network, server, prefix):
    store, other = open_stores("v2", network, server, prefix)
    other.multi_set(["k", "another key"], ["1", "2"])
    network.fault = ProxyFault.DROP_REPLY
    network.meanwhile = lambda: (other.delete_key("another key"), forget_history(server, prefix))
    assert store.delete_key("k") is True


@pytest.mark.parametrize(("rival", "text"), [("ours", "step {}"), ("PyTorch's", "{}")])
def test_a_set_ends_although_a_faster_client_sets_the_key_all_the_time(rival, text, network, server, prefix):
    store, other = open_stores("v2", network, server, prefix)
    if rival != "ours":
        other = PyTorchStore(etcd.Client("127.0.0.1", server.get_port()), prefix)
    values = map(text.format, itertools.count())
    network._decide = lambda *_: other.set("k", next(values))
    store.set_timeout(timedelta(seconds=10))
    store.set("k", "mine")
    assert len(network.seen()) <= 5


@pytest.mark.parametrize(("rival", "method"), [("ours", "set"), ("ours", "add"), ("PyTorch's", "add")])
def test_a_set_takes_effect_although_a_faster_client_keeps_counting(rival, method, network, server, prefix):
    store, other = open_stores("v2", network, server, prefix)
    client, numbers = etcd.Client("127.0.0.1", server.get_port()), itertools.count(1)
    other = other if rival == "ours" else PyTorchStore(client, prefix)

    def count(*_):
        other.add("k", 1) if method == "add" else other.set("k", str(next(numbers)))

    network._decide = count
    store.set_timeout(timedelta(seconds=10))
    store.set("k", "-1")
    assert client.read(f"{prefix}/aw==").value == "LTE="
    assert len(network.seen()) <= 10


@pytest.mark.parametrize("fault", [ProxyFault.DROP_REQUEST, ProxyFault.DROP_REPLY], ids=["request", "reply"])
def test_a_set_without_a_condition_neither_returns_nor_is_repeated_without_a_reply(fault, network, server, prefix):
    store, other = open_stores("v2", network, server, prefix)
    lost = []

    def add_or_lose(exchange, _):
        other.add("k", 1)
        if exchange.method != "PUT" or set(exchange.form) != {"value"}:
            return None
        lost.append(exchange)
        return fault

    network._decide = add_or_lose
    store.set_timeout(timedelta(seconds=10))
    with pytest.raises(DistStoreError, match="may or may not"):
        store.set("k", "-1")
    assert len(lost) == 1


def test_a_set_is_not_lost_beside_an_add_of_pytorchs_store(network, server, prefix):
    store, other = open_stores("v2", network, server, prefix)
    theirs = PyTorchStore(etcd.Client("127.0.0.1", server.get_port()), prefix)
    other.set("k", "1")
    network.fault, network.meanwhile = ProxyFault.DROP_REQUEST, lambda: theirs.add("k", 1)
    store.set("k", "10")
    assert other.get("k") == b"10"


def test_a_late_add_counts_once_beside_pytorchs_store(network, server, prefix):
    store, _ = open_stores("v2", network, server, prefix)
    theirs, sums = PyTorchStore(etcd.Client("127.0.0.1", server.get_port()), prefix), []
    network.fault = ProxyFault.DROP_REQUEST
    network.meanwhile = lambda: (network.deliver_lost_request(), sums.append(theirs.add("k", 1)))
    assert (store.add("k", 1), sums, theirs.get("k")) == (1, [2], b"2")


@pytest.mark.parametrize(
    ("fault", "results"), [(ProxyFault.DROP_REQUEST, [True, False]), (ProxyFault.DROP_REPLY, [False, True])]
)
def test_of_two_deletions_only_one_returns_true(fault, results, network, server, prefix):
    store, rival = open_stores("v2", network, server, prefix)
    rival.set("k", "0")
    found = []
    network.fault, network.meanwhile = fault, lambda: found.append(rival.delete_key("k"))
    found.append(store.delete_key("k"))
    assert found == results


def test_only_a_tombstone_expires(network, server, prefix):
    store, _ = open_stores("v2", network, server, prefix)
    client = etcd.Client("127.0.0.1", server.get_port())
    store.set("k", "1")
    store.delete_key("k")
    assert client.read(f"{prefix}/aw==").ttl == pytest.approx(TOMBSTONE_TTL_S, abs=60)
    with pytest.raises(binascii.Error):
        PyTorchStore(client, prefix).get("k")
    store.set("k", "2")
    assert client.read(f"{prefix}/aw==").ttl is None


def test_the_values_that_release_0_6_0_has_stored_are_read(network, server, prefix):
    """The samples are in the order of their writes. A creation after its cancellation counts as absent."""
    client, mark = etcd.Client("127.0.0.1", server.get_port()), ",:;!~^*()[]{}<>."
    stored = {
        "YQ==": f"MQ=={mark}",  # add
        "Yg==": f"Mg=={mark},",  # set over a value
        "Yw==": f"Mw=={mark}:",  # a deletion that was begun
        "ZA==": f"NA=={mark}.",  # a creation
        "~c~123456789abcdef0": "",
        "ZQ==": f"NQ=={mark}.",  # a late creation
        "_deleted-7": "",
        "_deleting-7/concluded": "",
    }
    for name, text in stored.items():
        client.write(f"{prefix}/{name}", text)
    store, _ = open_stores("v2", network, server, prefix)
    for reader in (store, EtcdStore(AgentKeyValue(store.client, prefix), prefix)):
        assert reader.read_many(list("abcde")) == [b"1", b"2", b"3", b"4", None]
        assert sorted(reader.list_keys()) == list("abcd")
    assert [store.add(key, 10) for key in "abcde"] == [11, 12, 13, 14, 10]


def test_set_repairs_a_corrupt_value(network, server, prefix):
    store, _ = open_stores("v2", network, server, prefix)
    etcd.Client("127.0.0.1", server.get_port()).write(f"{prefix}/aw==", "not base64 ä")
    with pytest.raises(DistStoreError, match="not base64"):
        store.get("k")
    store.set("k", "1")
    assert store.get("k") == b"1"


def test_a_lost_creation_costs_few_requests_however_busy_the_store_is(network, server, prefix):
    store, other = open_stores("v2", network, server, prefix)
    network.fault = ProxyFault.DROP_REQUEST
    network.meanwhile = lambda: (other.multi_set(map(str, range(50)), ["x"] * 50), other.delete_key("0"))
    store.set("k", "1")
    assert len(network.seen()) < 20


def test_a_late_creation_under_one_name_of_a_key_does_not_hide_the_other(network, server, prefix):
    """In base64, the short key is a file where the long one needs a directory."""
    store, other = open_stores("v2", network, server, prefix)
    other.set("ab?", "in the way")
    network.fault, network.meanwhile = ProxyFault.DROP_REQUEST, lambda: other.delete_key("ab?")
    store.set("ab?xyz", "1")
    network.deliver_lost_request()
    assert other.read_many(["ab?xyz"]) == [b"1"]


@pytest.mark.parametrize(("short", "long"), [("ab?", "ab?c"), ("ab?cd?", "ab?cd?e"), ("a¿", "a¿b")])
def test_two_creations_of_a_key_count_both_if_tombstones_expire_between_them(short, long, network, server, prefix):
    store, other = open_stores("v2", network, server, prefix)
    other.set(short, "in the way")
    other.delete_key(short)

    def expire_tombstones_and_add():
        client = etcd.Client("127.0.0.1", server.get_port())
        for node in client.read(prefix, recursive=True).leaves:
            if node.ttl and not node.dir:
                client.delete(node.key)
        other.add(long, 1)

    network.fault, network.meanwhile = ProxyFault.DROP_REQUEST, expire_tombstones_and_add
    assert store.add(long, 1) == 2
    assert other.get(long) == b"2"


@pytest.mark.parametrize("read", ["multi_get", "read_many"])
def test_no_read_of_several_keys_is_older_than_the_one_before_it(read, http, prefix, monkeypatch):
    store, call = EtcdStore(http, prefix), http.call
    store._kv._listing_cost = 100  # as in a large store, whose keys are read one by one
    store.multi_set(["data", "flag"], ["old", "old"])
    outdated = [call("GET", f"{prefix}/ZGF0YQ==", {}, time.monotonic() + 20)]
    store.multi_set(["data", "flag"], ["new", "new"])
    monkeypatch.setattr(http, "call", lambda *it: outdated.pop() if outdated and "ZGF0YQ" in it[1] else call(*it))
    assert getattr(store, read)(["flag", "data"]) == [b"new", b"new"]
    assert not outdated


@pytest.mark.v3
def test_no_read_of_several_keys_is_older_than_a_deletion_before_it_on_v3(network, server, prefix, monkeypatch):
    store, other = open_stores("v3", network, server, prefix)
    other.multi_set(["data", "flag"], ["old", "old"])
    call, data = store.client.call, {"key": as_base64(f"{prefix}/k/data")}
    outdated = [call("/kv/range", data, time.monotonic() + 20)]
    other.discard_many(["data", "flag"])
    monkeypatch.setattr(store.client, "call", lambda *it: outdated.pop() if outdated and it[1] == data else call(*it))
    network.fault, network.picks = ProxyFault.DROP_REQUEST, lambda exchange: exchange.path.endswith("/txn")
    assert store.read_many(["flag", "data"]) == [None, None]
    assert not outdated


@pytest.mark.v3
def test_one_lost_message_does_not_make_v3_read_each_key_alone(network, server, prefix):
    store, _ = open_stores("v3", network, server, prefix)
    network.fault, network.picks = ProxyFault.DROP_REQUEST, lambda exchange: exchange.path.endswith("/txn")
    assert store.read_many(map(str, range(100))) == [None] * 100
    assert len(network.seen()) <= 3


@pytest.mark.v3
def test_a_check_of_many_keys_on_v3_says_why_it_has_timed_out(proxy, prefix):
    store = EtcdStore(Etcd3Http(Access(((proxy.host, proxy.port),))), prefix, timedelta(0))
    proxy.order(ProxyFault.DELAY_REQUEST, is_any)
    with pytest.raises(DistStoreError, match="cannot be reached"):
        store.check(["a", "b"])
