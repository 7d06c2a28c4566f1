"""The stores of a closed run's rounds expire before its marker does."""

import pytest
from test_etcd3 import post

from rallypoint.impl.etcd3.client import lease_id

pytestmark = pytest.mark.v3


def test_a_key_of_an_expired_round_is_found_until_etcd_compacts_its_history(make, server):
    member, standby = make(1, 1), make(1, 1).rendezvous
    store = member.next_rendezvous().store
    store.set("barrier/count", "1")
    assert member.end_job("succeeded")
    assert (standby.has_round_key("barrier/count"), standby.has_round_key("count")) == (True, False)
    revoked = post(server, "lease/revoke", ID=str(lease_id(store.prefix.rstrip("/"))))
    assert not store.check(["barrier/count"])
    assert (standby.has_round_key("barrier/count"), standby.has_round_key("count")) == (True, False)
    post(server, "kv/compaction", revision=revoked["header"]["revision"], physical=True)
    assert not standby.has_round_key("barrier/count")
