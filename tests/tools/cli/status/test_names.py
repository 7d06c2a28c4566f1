"""Run ids are shown as they were typed and cannot control the terminal. Large stores hide no run."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families
from staged import FINAL
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.cli.main import main
from rallypoint.impl.etcd_rendezvous import create_etcd3_handler, create_rdzv_handler
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.model.text import printable

TYPED = ("a/b", "a%2Fb", "100%", "..", "a  b", "Größe 日本", "[red]a[/red]", ":smile:", "a|`*_<b>&amp;", "C:\\new")
STEERS = ("\x1b[31mred", "two\nlines", "\u202eright to left", "\x9b2J", "\x07")


@pytest.mark.parametrize("make", [create_rdzv_handler, create_etcd3_handler])
@pytest.mark.ci
def test_each_id_comes_back_as_it_was_typed(
    make: Any, etcd_server: EtcdServer, prefix: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ids, handlers = (*TYPED, *STEERS), []
    for typed in ids:
        options: dict[str, Any] = {"etcd_prefix": prefix, "timeout": 300, "last_call_timeout": 0}
        parameters = RendezvousParameters("etcd", etcd_server.get_endpoint(), typed, 1, 1, "localhost", **options)
        handlers.append(make(parameters))
        handlers[-1].next_rendezvous()
    where, file = ["--endpoint", etcd_server.get_endpoint(), "--prefix", prefix], tmp_path / "told.json"

    def said(*arguments: str) -> str:
        assert main([*arguments, *where]) == 0
        printed = capsys.readouterr().out
        assert printable(printed, "\n") == printed
        return printed

    for command in ("status", "gc"):
        lines = said(command, "--json", str(file)).splitlines()
        assert [typed for typed in ids if not any(line.startswith(f"{printable(typed)} ") for line in lines)] == []
        runs = json.loads(file.read_text())["runs"]
        assert set(runs if command == "status" else (one["run"] for one in runs)) == set(ids)
        assert printable(file.read_text(), "\n") == file.read_text()
    metrics = said("status", "--metrics")
    samples = (sample for family in text_string_to_metric_families(metrics) for sample in family.samples)
    assert {sample.labels["run_id"] for sample in samples} == {printable(typed, "\n") for typed in ids}
    for typed in ids:
        assert f"{printable(typed)} (" in said("status", "--run-id", typed, "--json", str(file))
        assert json.loads(file.read_text())["run_id"] == typed
    for handler in handlers:
        handler.shutdown()


def test_runs_are_listed_although_their_stores_are_too_large_for_one_reply(
    etcd_server: EtcdServer,
    http: EtcdHttp,
    prefix: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    http.call("PUT", f"{prefix}/run_job/rdzv/active_version", {"value": FINAL}, time.monotonic() + 300)
    call = EtcdHttp.call

    def slow(self: EtcdHttp, method: str, key: str, params: dict[str, str], deadline: float) -> Any:
        if "recursive" in params:
            raise EtcdUnavailable("timed out", maybe_applied=False)
        return call(self, method, key, params, deadline)

    where, shown = ["--endpoint", etcd_server.get_endpoint(), "--prefix", prefix], []
    for _ in range(2):
        assert (main(["status", *where]), main(["gc", *where])) == (1, 0)
        shown.append(capsys.readouterr().out)
        monkeypatch.setattr(EtcdHttp, "call", slow)
    assert shown[0] == shown[1]
