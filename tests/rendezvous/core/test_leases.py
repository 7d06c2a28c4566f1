"""The thread that renews leases, tested alone on a real etcd."""

from __future__ import annotations

import threading
import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from rallypoint.defects.stage import wait_until
from rallypoint.impl.core import leases
from rallypoint.impl.core.leases import LeaseKeeper
from rallypoint.impl.etcd.client import EtcdV2
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.impl.transport.etcd_keys import joined_key
from rallypoint.model.etcd import store as model
from rallypoint.model.etcd.worker import Lease


def test_a_huge_ttl_does_not_end_the_keeper(http: EtcdHttp, prefix: str) -> None:
    replies: list[model.Reply] = []
    v2, keeper = EtcdV2(http, "", observer=lambda _, reply, __: replies.append(reply)), LeaseKeeper()
    key = joined_key(prefix, "short")
    huge = keeper.hold(v2, Lease(joined_key(prefix, "long"), 1e12))
    thread = keeper._thread
    assert thread is not None
    thread.join(0.2)
    assert thread.is_alive()
    assert v2.perform(model.Create(key, "v", 600), time.monotonic() + 5) == model.Done("v")
    short = keeper.hold(v2, Lease(key, 3))
    assert wait_until(lambda: len(replies) > 1, 20)
    assert replies[1] == model.Done("v"), "the renewal"
    for ticket in (huge, short):
        keeper.release(ticket)
    thread.join(20)
    assert not thread.is_alive()


def test_a_released_lease_is_not_reported_as_lost(
    http: EtcdHttp, prefix: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that leaves revokes its lease, and a renewal can reach etcd after that. Here, neither key exists."""
    v2, keeper = EtcdV2(http, prefix), LeaseKeeper()
    with monkeypatch.context() as patch:
        patch.setattr(leases, "RENEWAL_RETRY_S", 10)
        given_up = keeper.hold(v2, Lease("/given-up", 0.1))
        assert wait_until(lambda: keeper.lost(given_up), 30)
        keeper.release(given_up)
    lost = keeper.hold(v2, Lease("/lost", 0.1))
    assert wait_until(lambda: "lease of /lost is lost" in caplog.text, 30)
    assert keeper.lost(lost)
    assert "given-up is lost" not in caplog.text
    keeper.release(lost)


def test_an_etcd_that_hangs_holds_up_no_lease_in_another() -> None:
    hangs, has_renewed, is_over = threading.Event(), threading.Event(), threading.Event()
    renewals = lambda *_: hangs.set() or is_over.wait(120), lambda *_: has_renewed.set() or True
    with ExitStack() as stack:
        stack.callback(is_over.set)
        for port, renew, event in zip((1, 2), renewals, (hangs, has_renewed), strict=True):
            keeper = leases.keeper_of((("127.0.0.1", port),))
            stack.callback(keeper.release, keeper.hold(SimpleNamespace(renew=renew), Lease("/key", 600), age=600))
            assert event.wait(60)


def test_a_late_reply_does_not_put_off_the_next_renewal(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]

    def renew_slowly(lease: Lease, deadline: float) -> bool:
        now[0] += 3
        return True

    monkeypatch.setattr(leases, "time", SimpleNamespace(monotonic=lambda: now[0]))
    held = leases._HeldLease(SimpleNamespace(renew=renew_slowly), Lease("/slow", 12), due=0)
    assert LeaseKeeper()._renew(0, held) == 1
