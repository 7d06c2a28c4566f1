"""``rallypoint status`` on a live run."""

from __future__ import annotations

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families
from staged import Make, Status, becomes, stored
from torch.distributed.elastic.rendezvous import RendezvousClosedError, RendezvousParameters

from rallypoint.cli.main import main
from rallypoint.cli.protocols.etcd import judged
from rallypoint.cli.shared.report import Report
from rallypoint.impl.core.identity import RoundMembers, host_of, new_identity
from rallypoint.impl.etcd_rendezvous import create_rdzv_handler
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.model.etcd.worker import Rules, version_directory


def test_status_follows_a_run_from_its_first_node_to_its_close(make: Make, status: Status) -> None:
    member, late = make(1, 2), make(1, 2)
    began = time.monotonic()
    member.next_rendezvous()
    code, told, printed = status()
    assert (code, told["reachable"], told["broken"], told["doubts"]) == (0, True, False, [])
    [one] = told["members"]
    assert one["who"] == member._rdzv_impl._worker.id
    assert (one["role"], one["alive"]) == ("member 0", True)
    assert 10 - (time.monotonic() - began) <= one["ttl_left"] <= 10
    assert one["renewed_ago"] == 10 - one["ttl_left"]
    assert one["who"] in printed
    assert "the model can be in this state" in printed
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(late.next_rendezvous)
        becomes(lambda: member.num_nodes_waiting() == 1)
        code, told, printed = status()
        assert [one["role"] for one in told["members"]] == ["member 0", "waiting"]
        assert "the running nodes, to admit 1 more" in printed
        assert {"a newcomer", "anybody", "time"} <= {one["who"] for one in told["next"]}
        member.shutdown()
        with pytest.raises(RendezvousClosedError):
            waiting.result(300)
    code, told, printed = status()
    assert (code, told["reachable"]) == (0, True)
    assert "a newcomer │ is turned away: closed" in printed
    assert "protocol closed" in printed


def test_status_says_which_node_is_missing_and_since_when(make: Make, status: Status) -> None:
    stays, goes = make(2, 2), make(2, 2)
    with ThreadPoolExecutor(2) as pool:
        began = int(time.time())
        for meeting in [pool.submit(one.next_rendezvous) for one in (stays, goes)]:
            meeting.result(300)
        assert status()[1]["missing"] == []
        assert began <= status()[1]["since"] <= time.time()
        goes._rdzv_impl.leave()
        assert "its lease has run out, or it has left" in status()[1]["missing"][0]
        again = pool.submit(stays.next_rendezvous)
        becomes(lambda: status()[1]["status"] == "joinable")
        _, told, printed = status()
        [missing] = told["missing"]
        assert re.fullmatch(
            rf"{re.escape(host_of(new_identity()))} \(had rank [01] in protocol version \d+, at .+\)", missing
        )
        assert missing in printed
        assert told["since"] >= began
        assert "waiting nodes time out after join_timeout" in printed
        late = make(2, 2)
        late.next_rendezvous()
        again.result(300)
    assert status()[1]["missing"] == []


def test_the_metrics_are_what_the_report_says(
    make: Make, etcd_server: EtcdServer, prefix: str, capsys: pytest.CaptureFixture[str]
) -> None:
    make(1, 1).next_rendezvous()
    command = ["status", "--endpoint", etcd_server.get_endpoint(), "--run-id", "job", "--prefix", prefix]
    assert main([*command, "--metrics"]) == 0
    told = {
        (sample.name.removeprefix("rallypoint_"), sample.labels.get("status", "")): sample.value
        for family in text_string_to_metric_families(capsys.readouterr().out)
        for sample in family.samples
    }
    assert told["status", "final"] == 1
    assert told["status", "closed"] == 0
    counts = {"members": 1, "missing": 0, "waiting": 0, "versions": 1, "reachable": 1}
    assert {name: told[name, ""] for name in counts} == counts
    assert 0 <= told["lease_age_seconds", ""] <= 10


def test_all_runs_are_listed_and_measured(
    make: Make, etcd_server: EtcdServer, prefix: str, http: EtcdHttp, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    make(1, 1).next_rendezvous()
    for name in ("a%2Fb", "broken"):
        http.call("PUT", f"{prefix}/run_{name}/rdzv/active_version", {"value": "x"}, time.monotonic() + 300)
    file = tmp_path / "runs.json"
    command = ["status", "--endpoint", etcd_server.get_endpoint(), "--prefix", prefix]
    assert main([*command, "--json", str(file)]) == 1
    shown = capsys.readouterr().out
    assert shown.index("broken") < shown.index("running on 1 node")
    assert {name: one["broken"] for name, one in json.loads(file.read_text())["runs"].items()} == {
        "a/b": True,
        "broken": True,
        "job": False,
    }
    assert main([*command, "--metrics"]) == 1
    assert 'rallypoint_status{run_id="broken",status="broken"} 1.0' in capsys.readouterr().out
    assert main([*command, "--watch"]) == 2


def test_the_missing_are_found_by_process_and_then_by_host() -> None:
    """a-1 goes on, b was started again, c has not come back; of two agents on d one is there."""
    old = {rank: f"{name}-6b2388{rank:02}aaaaaaaaaaaa" for rank, name in enumerate(("a-1", "b-1", "c-1", "d-1", "d-2"))}
    now = [f"{name}-6b238899bbbbbbbbbbbb" for name in ("a-1", "b-7", "d-2")]
    text = json.dumps(
        {"status": "joinable", "version": "2", "participants": [0, 1, 2], "owners": dict(zip("012", now, strict=True))}
    )
    rules = Rules(5, 5, root="")
    store = stored(text, *(f"{version_directory(rules, 2)}/alive_{name}" for name in now), count="2", rules=rules)
    seen = Report("", "/active_version", "(absent)", text, text, (), 0, met=(1, RoundMembers(0, old)))
    missing = [one.partition(",")[0] for one in judged(rules, store, seen).missing]
    assert missing == ["c (had rank 2 in protocol version 1", "d (had rank 3 in protocol version 1"]


def test_a_broken_document_is_explained(make: Make, status: Status, http: EtcdHttp, prefix: str) -> None:
    make()
    key = f"{prefix}/run_job/rdzv/active_version"
    http.call("PUT", key, {"value": "x\x1b[31m{"}, time.monotonic() + 300)
    code, told, printed = status()
    assert (code, told["broken"], told["reachable"]) == (1, True, False)
    assert "broken: not a rendezvous document: no JSON" in printed
    assert "once no node is left, remove that key" in printed
    assert "\x1b" not in printed
    http.call("DELETE", key, {}, time.monotonic() + 300)
    http.call("PUT", key, {"dir": "true"}, time.monotonic() + 300)
    code, told, printed = status()
    assert (code, told["broken"]) == (1, True)
    assert "a directory is in the document's place" in printed


def test_a_state_that_the_model_cannot_reach_is_reported(
    make: Make, status: Status, http: EtcdHttp, prefix: str
) -> None:
    member = make()
    member.next_rendezvous()
    key = f"{prefix}/run_job/rdzv/version_counter"
    http.call("PUT", key, {"value": "0"}, time.monotonic() + 300)
    code, told, printed = status()
    assert (code, told["reachable"]) == (1, False)
    assert "is above the version counter, 0" in printed


def test_what_cannot_be_shown_is_one_line_and_exit_2(status: Status, make: Make, dead_ports: tuple[int, int]) -> None:
    code, _, printed = status(endpoint=f"127.0.0.1:{dead_ports[0]}")
    assert code == 2
    assert printed.startswith("rallypoint: no answer from etcd (etcd at http://127.0.0.1:")
    make(1, 1).next_rendezvous()
    code, _, printed = status("--run-id", "other")
    assert code == 2
    assert "no run 'other'" in printed
    assert "the ids here are 'job'" in printed
    for wrong, said in (
        (("--endpoint", "h:port"), "not HOST:PORT: 'h:...'"),
        (("--run-id", ""), "must not be empty"),
        (("--prefix", "/a/../b"), "etcd_prefix"),
        (("--keep-alive-ttl", "soon"), "keep_alive_ttl"),
        (("--protocol", "gopher"), "protocol"),
        (("--username", "me"), "password"),
        (("--username", "me", "--password-file", "/nonexistent"), "password_file=/nonexistent: cannot be read"),
    ):
        code, _, printed = status(*wrong)
        assert code == 2, wrong
        assert said in printed


def test_status_connects_with_a_client_certificate(
    tls_etcd: EtcdServer, tls_files: Path, prefix: str, capsys: pytest.CaptureFixture[str]
) -> None:
    files = {
        name: str(tls_files / f"{file}.pem") for name, file in (("cacert", "ca"), ("cert", "cert"), ("key", "key"))
    }
    endpoint = tls_etcd.get_endpoint()
    parameters = RendezvousParameters(
        "etcd", endpoint, "job", 1, 1, "::1", etcd_prefix=prefix, protocol="https", **files
    )
    handler = create_rdzv_handler(parameters)
    handler.next_rendezvous()
    options = [word for name, file in files.items() for word in (f"--{name}", file)]
    command = ["status", "--endpoint", endpoint, "--run-id", "job", "--prefix", prefix, "--protocol", "https"]
    assert main([*command, *options]) == 0
    assert "running on 1 node" in capsys.readouterr().out
    assert main(command) == 2
    assert "certificate" in capsys.readouterr().err
    handler.shutdown()
