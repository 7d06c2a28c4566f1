"""The name that a node gives itself."""

from __future__ import annotations

import time

import pytest

from rallypoint.impl.core.identity import host_of, join_time_of, new_identity


def test_an_identity_is_new_each_time_and_tells_its_host_and_its_beginning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "node-7.rack/2")
    now = int(time.time())
    names = {new_identity() for _ in range(1000)}
    assert len(names) == 1000
    for name in names:
        assert host_of(name) == "node-7-rack-2"
        assert now <= (join_time_of(name) or 0) <= time.time()
    assert (host_of("rank_0 (PyTorch's)"), join_time_of("rank_0 (PyTorch's)")) == ("rank_0 (PyTorch's)", None)
