"""``rallypoint gc`` removes what nobody needs, and nothing else."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from staged import FINAL, Make

from rallypoint.cli.main import main
from rallypoint.cli.protocols.etcd import leases
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd_http import Answer, EtcdHttp
from rallypoint.model.etcd.store import Store


@pytest.fixture
def collect(etcd_server: EtcdServer, prefix: str, tmp_path: Path) -> Callable[..., dict[str, str]]:
    """Return the verdict for each run id."""

    def call(*arguments: str) -> dict[str, str]:
        file = tmp_path / "gc.json"
        command = ["gc", "--endpoint", etcd_server.get_endpoint(), "--prefix", prefix, "--json", str(file)]
        assert main([*command, *arguments]) == 0
        return {one["run"]: one["verdict"] for one in json.loads(file.read_text())["runs"]}

    return call


def test_gc_removes_only_runs_without_a_living_node(
    make: Make, collect: Callable[..., dict[str, str]], http: EtcdHttp, prefix: str
) -> None:
    for name, text in (
        ("living", None),
        ("closed", '{"status":"closed"}'),
        ("waiting", '{"status":"joinable","version":"1","participants":[0]}'),
        ("foreign", "no json"),
        ("dead", FINAL),
        ("empty", None),
    ):
        root = f"{prefix}/run_{name}/rdzv"
        http.call("PUT", f"{root}/version_counter", {"value": "1"}, time.monotonic() + 300)
        if text is not None:
            http.call("PUT", f"{root}/active_version", {"value": text}, time.monotonic() + 300)
    http.call("PUT", f"{prefix}/run_living/rdzv/v_1/alive_w", {"value": "w", "ttl": "600"}, time.monotonic() + 300)
    http.call("PUT", f"{prefix}/run_key", {"value": "x"}, time.monotonic() + 300)
    stay = dict.fromkeys(("closed", "foreign", "key", "living", "waiting"), "kept")
    for _ in range(2):  # the first call has changed nothing
        assert collect() == {**stay, "dead": "can go", "empty": "can go"}
    assert collect("--remove") == {**stay, "dead": "removed", "empty": "removed"}
    assert collect() == stay


def test_a_run_id_can_be_used_after_gc(make: Make, collect: Callable[..., dict[str, str]]) -> None:
    first = make(1, 1)
    first.next_rendezvous()
    assert collect("--remove") == {"job": "kept"}
    first._rdzv_impl.leave()
    assert collect("--remove") == {"job": "removed"}
    assert make(1, 1).next_rendezvous().world_size == 1


def test_gc_keeps_a_run_that_a_node_joins_meanwhile(
    make: Make, collect: Callable[..., dict[str, str]], http: EtcdHttp, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node joins between the first read and the removal, either before or after gc takes the document."""
    member = make(1, 1)
    member.next_rendezvous()
    member._rdzv_impl.leave()
    root = member._rdzv_impl.rules.root
    looks = []

    def late(*arguments: Any) -> Store | None:
        looks.append(arguments)
        if len(looks) == 2:
            http.call("PUT", f"{root}/v_9/alive_w", {"value": "w", "ttl": "600"}, time.monotonic() + 300)
        return leases(*arguments)

    monkeypatch.setattr("rallypoint.cli.protocols.etcd.leases", late)
    assert collect("--remove") == {"job": "kept"}
    http.call("DELETE", f"{root}/v_9/alive_w", {}, time.monotonic() + 300)
    monkeypatch.setattr("rallypoint.cli.protocols.etcd.leases", lambda *arguments: Store())  # an outdated read
    http.call("PUT", f"{root}/active_version", {"value": FINAL}, time.monotonic() + 300)
    assert collect("--remove") == {"job": "kept"}
    assert isinstance(http.call("GET", f"{root}/active_version", {}, time.monotonic() + 300), Answer)
