"""On a real etcd, a kept round is read again after each change, but not after a renewal."""

import time

import pytest

from rallypoint.impl.etcd import round_cache
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_http import EtcdHttp


@pytest.mark.parametrize("change", ["write", "expiry", "lost connection"])
def test_only_a_change_makes_a_member_read(change, proxy, http, prefix):
    deadline, key, reads = time.monotonic() + 20, f"{prefix}/round/alive", []
    behind_proxy = EtcdHttp(Access(((proxy.host, proxy.port),)))
    cache = round_cache.RoundCache(behind_proxy, prefix)

    def read():
        reads.append(behind_proxy.call("GET", prefix, {}, deadline))
        return len(reads), reads[-1].index

    http.call("PUT", key, {"value": "", "ttl": "60"}, deadline)
    cache.get(read, deadline)
    proxy.await_seen(lambda exchange: "wait" in exchange.form)
    http.call("PUT", key, {"refresh": "true", "prevExist": "true", "ttl": "60"}, deadline)
    time.sleep(0.1)
    assert cache.get(read, deadline) == 1
    if change == "lost connection":
        proxy.cut()
    else:
        http.call("PUT", key, {"value": ""} if change == "write" else {"refresh": "true", "ttl": "1"}, deadline)
    while cache.get(read, deadline) == 1:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    cache.close()
    behind_proxy.close()
