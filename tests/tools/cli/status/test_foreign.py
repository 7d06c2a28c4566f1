"""Keys that another program has written below one run are named, and hide no other run."""

from __future__ import annotations

import itertools
import json
import time
from base64 import b64encode
from pathlib import Path

import pytest
from staged import FINAL

from rallypoint.cli.main import main
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd3_http import Answer, Etcd3Http
from rallypoint.impl.transport.etcd_address import Access
from rallypoint.impl.transport.etcd_http import EtcdHttp

FINAL3 = '{"status":"final","leader":"w","min":1,"max":1,"members":["w"],"address":"h:1","waiting":0}'
DAMAGED = [FINAL3.replace(*parts).encode() for parts in (('["w"]', "[[]]"), ('"w"', "{}"), ("1", "1e9"))]
VALUES = (b"", b"v\xff", b"x", b"null", b"[]", b"{}", b'"\\ud800"', b'{"min":"a","max":[]}', b"1e999", *DAMAGED)


@pytest.mark.v3
def test_foreign_keys_hide_no_run_on_the_v3_api(
    server: EtcdServer, prefix: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    http3 = Etcd3Http(Access((("127.0.0.1", server.get_port()),)))

    def put(key: str | bytes, value: bytes) -> None:
        name = key if isinstance(key, bytes) else f"{prefix}/run_{key}".encode()
        fields = {"key": b64encode(name).decode(), "value": b64encode(value).decode()}
        assert isinstance(http3.call("/kv/put", fields, time.monotonic() + 300), Answer)

    places = ("rdzv3/run/version", "rdzv3/run/closed", "rdzv3/workers/w", "rdzv3/confirmed/w", "rdzv3/x")
    ids = {"sound"}
    for (number, value), key in itertools.product(enumerate(VALUES), (*places, "met3/1", "met3/x", "kv3/1/x")):
        ids.add(run := f"{key.replace('/', '-')}-{number}")
        put(f"{run}/rdzv3/run/version", FINAL3.encode())
        put(f"{run}/rdzv3/workers/w", b'{"min":1,"max":1}')
        put(f"{run}/{key}", value)
    put("sound/rdzv3/run/version", FINAL3.encode())
    put(f"{prefix}/run_odd/rdzv3/".encode() + b"\xff", b"x")
    http3.close()
    told = _listed(server, prefix, tmp_path, capsys)
    assert set(told) == {*ids, "odd"}
    versions = {f"rdzv3-run-version-{number}" for number in range(len(VALUES))}
    assert {run for run in told if told[run]["broken"]} == versions, "other keys of somebody else do not matter"


@pytest.mark.ci
def test_foreign_keys_hide_no_run_on_the_v2_api(
    etcd_server: EtcdServer, http: EtcdHttp, prefix: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def put(key: str, value: str) -> None:
        http.call("DELETE", f"{prefix}/run_{key}", {"recursive": "true"}, time.monotonic() + 300)
        http.call("PUT", f"{prefix}/run_{key}", {"value": value}, time.monotonic() + 300)

    ids = {"sound"}
    version = ("/rdzv/v_1/extra_data", "/rdzv/v_1/alive_w", "/rdzv/v_1", "/rdzv/v_x/x")
    places = ("/rdzv/active_version", "/rdzv/version_counter", *version, "/rdzv/active_version/x", "/rdzv", "")
    for (number, value), key in itertools.product(enumerate(VALUES), places):
        ids.add(run := f"{key.replace('/', '-')}-{number}")
        for part, text in (("active_version", FINAL), ("version_counter", "1"), ("v_1/extra_data", "{}")):
            put(f"{run}/rdzv/{part}", text)
        put(f"{run}{key}", value.decode("latin-1"))
    put("sound/rdzv/active_version", FINAL)
    assert set(_listed(etcd_server, prefix, tmp_path, capsys)) == ids


def _listed(
    server: EtcdServer, prefix: str, place: Path, capsys: pytest.CaptureFixture[str]
) -> dict[str, dict[str, str]]:
    where = ["--endpoint", server.get_endpoint(), "--prefix", prefix]
    assert main(["gc", *where]) == 0
    for more in ([], ["--metrics"], ["--json", str(place / "runs")]):
        assert main(["status", *where, *more]) == 1, capsys.readouterr().err
    found: dict[str, dict[str, str]] = json.loads((place / "runs").read_text())["runs"]
    for run in list(found)[::9]:
        assert main(["status", *where, "--run-id", run]) in (0, 1)
    return found
