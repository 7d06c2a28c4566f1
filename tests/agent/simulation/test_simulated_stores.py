"""Random requests through our own clients get the same replies from the simulated stores and the real ones."""

import importlib
import random
import uuid
from base64 import b64encode
from datetime import timedelta

import pytest
from scripted_jobs import C10D, ETCD
from torch.distributed import DistError

from rallypoint.impl.transport.tcpstore_server import serve
from rallypoint.testing.cluster import JobSpec
from rallypoint.testing.simulation import SimulatedCluster
from rallypoint.testing.simulation.network import STORE_ADDRESS, NetworkProcess
from rallypoint.testing.simulation.tcpstore import TcpStoreServer

pytestmark = pytest.mark.ci
REQUESTS = 600


def assert_same(real, simulated):
    assert len({repr(reply) for reply in real}) > 10
    for number, (expected, found) in enumerate(zip(real, simulated, strict=True)):
        assert found == expected, f"request {number}"


def use_tcpstore(module, host, port):
    store = module("rallypoint.impl.transport.tcpstore").TcpStore(host, port)
    notifier, draw = module("rallypoint.impl.transport.notifier").KeyNotifier(store, "changed"), random.Random(1)
    calls = {
        "set": lambda key, other, old, new: store.set(key, new),
        "compare_set": lambda key, other, old, new: store.compare_set(key, old, new),
        "read_many": lambda key, other, old, new: store.read_many([key, other]),
        "delete": lambda key, other, old, new: store.delete_key(key),
        "check": lambda key, other, old, new: store.check([key, other]),
        "add": lambda key, other, old, new: store.add(f"number/{key}", 3),
        "append": lambda key, other, old, new: store.append(key, new),
        "read_and_delete": lambda key, other, old, new: store.read_and_delete(key, other),
        "set_and_read": lambda key, other, old, new: store.set_and_read(key, new, other),
        "read_existing": lambda key, other, old, new: store.check([key]) and store.read_existing([key]),
        "wait": lambda key, other, old, new: store.wait([key], timedelta(milliseconds=2)),
        "num_keys": lambda *_: store.num_keys(),
        "notify": lambda *_: (notifier.listen(), notifier.is_notified(), notifier.notify(), notifier.is_notified(30)),
    }
    for name in draw.choices(list(calls), k=REQUESTS):
        try:
            yield name, calls[name](*draw.choices("abc", k=2), draw.choice(["", "1", "22"]), draw.choice(["1", "22"]))
        except DistError as error:
            yield name, type(error).__name__


def test_the_tcpstore():
    server = serve(0)
    real = list(use_tcpstore(importlib.import_module, "127.0.0.1", server.port))
    with SimulatedCluster(JobSpec(C10D, 1, 1)) as cluster:
        TcpStoreServer(NetworkProcess(cluster.network, "store", STORE_ADDRESS), 29400)
        assert_same(real, cluster.call(lambda: list(use_tcpstore(cluster.program.module, STORE_ADDRESS, 29400))))


def use_v2(module, endpoint, root):
    """Indices count from the first write, and keys from the root."""
    access = module("rallypoint.impl.transport.etcd_access").access_to(endpoint, "http", {})
    http, clock = module("rallypoint.impl.transport.etcd_http").EtcdHttp(access), module("time").monotonic
    base, draw = http.call("PUT", f"{root}/first", {"value": ""}, clock() + 30).index, random.Random(2)
    modified = {}

    def describe(node):
        children = sorted(map(describe, node.children))
        return node.key, node.value, node.is_dir, node.modified - base, node.ttl is None, children

    def summarize(reply):
        return (reply.code, reply.index - base) if hasattr(reply, "code") else (reply.action, describe(reply.node))

    for _ in range(REQUESTS):
        key, value = f"{root}/{draw.choice(['a', 'b', 'folder/c'])}", draw.choice("12")
        index, write = str(modified.get(key, base)), {"value": value, **draw.choice([{}, {"ttl": "600"}])}
        method, fields = draw.choice(
            [
                ("GET", {}),
                ("PUT", write),
                ("PUT", {**write, "prevExist": "false"}),
                ("PUT", {**write, "prevValue": "1"}),
                ("PUT", {**write, "prevIndex": index}),
                ("PUT", {"refresh": "true", "prevExist": "true", "ttl": "600"}),
                ("PUT", {"refresh": "true", "prevExist": "true", "prevValue": "1", "ttl": "600"}),
                ("DELETE", {}),
                ("DELETE", {"prevValue": "1"}),
                ("DELETE", {"prevIndex": index}),
            ]
        )
        reply = http.call(method, key, fields, clock() + 30)
        yield method, sorted(fields), summarize(reply)
        if hasattr(reply, "node") and draw.random() < 0.7:
            modified[key] = reply.node.modified
        if hasattr(reply, "node") and method != "GET" and "refresh" not in fields:
            since = max(base + 1, reply.index - draw.randrange(5))
            recursive = draw.random() < 0.5
            yield summarize(http.watch(root if recursive else key, since, clock() + 30, recursive=recursive))
    yield summarize(http.call("GET", root, {"recursive": "true"}, clock() + 30))[1][-1]
    http.call("PUT", f"{root}/folder/c", {"value": "", "ttl": "600"}, clock() + 30)
    for _ in range(2):
        reply = http.call("DELETE", f"{root}/folder", {"recursive": "true"}, clock() + 30)
        yield getattr(reply, "code", None), summarize(http.call("GET", f"{root}/folder/c", {}, clock() + 30))
    expiring = http.call("PUT", f"{root}/expiring", {"value": "", "ttl": "1"}, clock() + 30)
    yield summarize(http.watch(f"{root}/expiring", expiring.index + 1, clock() + 30, recursive=False))


def use_v3(module, endpoint, root):
    access = module("rallypoint.impl.transport.etcd_access").access_to(endpoint, "http", {})
    transport, clock = module("rallypoint.impl.transport.etcd3_http"), module("time").monotonic
    http, draw = transport.Etcd3Http(access), random.Random(3)
    everything = {"key": transport.as_base64(f"{root}/"), "range_end": transport.as_base64(f"{root}0")}
    base = http.call("/kv/range", everything, clock() + 30).revision
    watch = http.stream("/watch", {"create_request": everything}, clock() + 30)

    def describe(found):
        return found.key, found.value, found.created and found.created - base, found.modified - base, found.lease

    def summarize(reply):
        if hasattr(reply, "code"):
            return reply.code
        parts = [(part.count, list(map(describe, part.found))) for part in (reply, *reply.parts)]
        return reply.revision - base, reply.held, reply.ttl, parts

    revision = base
    for _ in range(REQUESTS):
        key, lease = transport.as_base64(f"{root}/{draw.choice('abc')}"), draw.choice([1, 2])
        put = {"key": key, "value": b64encode(draw.randbytes(2)).decode(), "lease": draw.choice([0, lease])}
        target, field = draw.choice([("MOD", "mod_revision"), ("CREATE", "create_revision")])
        write, read = (
            draw.choice([{"request_put": put}, {"request_delete_range": {"key": key}}]),
            {"request_range": everything},
        )
        compare = {"key": key, "target": target, field: draw.choice([0, revision])}
        path, fields = draw.choice(
            [
                *[("/kv/txn", {"compare": [compare], "success": [write, read], "failure": [read]})] * 4,
                ("/kv/put", put),
                ("/kv/range", {"key": key}),
                ("/kv/range", {**everything, "keys_only": True, "min_mod_revision": revision}),
                ("/kv/range", {**everything, "revision": max(base, revision + draw.randint(-5, 2))}),
                ("/lease/grant", {"ID": lease, "TTL": 600}),
                ("/lease/keepalive", {"ID": lease}),
                ("/lease/revoke", {"ID": lease}),
            ]
        )
        reply = http.call(path, fields, clock() + 30)
        revision = getattr(reply, "revision", revision)
        yield path, summarize(reply)
    last = {"key": transport.as_base64(f"{root}/expiring"), "value": "", "lease": 3}
    yield summarize(http.call("/lease/grant", {"ID": 3, "TTL": 2}, clock() + 30))
    http.call("/kv/put", last, clock() + 30)
    events = []
    while not (events and events[-1][0] and events[-1][1][0].endswith(b"expiring")):
        lines = watch.lines(clock() + 30)
        assert lines
        for line in lines:
            events += [(gone, describe(found)) for gone, found in transport.parse_reply(200, line, "").events]
    yield from sorted(events, key=lambda event: (event[1][3], event[1][0]))
    watch.close()


@pytest.mark.parametrize("api", ["v2", "v3"])
def test_etcd(api, own_etcd):
    use, root = {"v2": use_v2, "v3": use_v3}[api], f"/{uuid.uuid4().hex}"
    real = list(use(importlib.import_module, own_etcd.get_endpoint(), root))
    with SimulatedCluster(JobSpec(ETCD, 1, 1)) as cluster:
        assert_same(real, cluster.call(lambda: list(use(cluster.program.module, cluster.endpoint, root))))
