"""``status``, ``gc`` and ``doctor`` on dynamic runs: PyTorch's and ours, on a TCPStore and on etcd."""

import contextlib
import io
import json
import os
import pickle
import sys
import tempfile
import time
from base64 import b64encode
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest
from staged import becomes
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import _NodeDesc, _RendezvousState

from rallypoint.cli.main import main
from rallypoint.cli.protocols import dynamic
from rallypoint.defects.stage import OURS, UPSTREAM, Attempt, Side
from rallypoint.impl.etcd_rendezvous_backend import EtcdRendezvousBackend
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.store.v2 import KeyValue
from rallypoint.impl.transport import tcpstore
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.impl.transport.tcpstore_server import serve
from rallypoint.testing.processes.network import ENDPOINT, PORT, isolated


def said(command, endpoint, *arguments):
    """The exit code, the JSON, and what was printed."""
    printed = io.StringIO()
    with (
        tempfile.TemporaryDirectory() as place,
        contextlib.redirect_stdout(printed),
        contextlib.redirect_stderr(printed),
    ):
        file = Path(place, "told.json")
        code = main([command, "--endpoint", endpoint, "--json", str(file), *arguments])
        return code, json.loads(file.read_text()) if file.exists() else {}, " ".join(printed.getvalue().split())


def job(endpoint):
    return said("status", endpoint, "--run-id", "job")[1]


def node(side, backend, endpoint, size=2, run_id="job"):
    """It never counts as lost, however busy the machine is."""
    return Side(side).registered(backend, endpoint, size, size, run_id, keep_alive_max_attempt=30)


@pytest.mark.ci
@pytest.mark.parametrize(("side", "backend"), [(OURS, "etcd-v2"), (UPSTREAM, "c10d")])
@isolated(300)
def test_status_follows_a_run_from_its_first_node_to_its_close(side, backend, monkeypatch):
    monkeypatch.setattr(dynamic, "LOST", 600)
    with EtcdServer() if backend == "etcd-v2" else contextlib.nullcontext() as server:
        at = server.get_endpoint() if server else ENDPOINT
        first, second, spare = (node(side, backend, at) for _ in range(3))
        meeting = Attempt(first.next_rendezvous)
        becomes(lambda: job(at).get("status") == "joinable")
        assert job(at)["state"] == ("1 of 2 nodes joined" if side == OURS else "1 node joined")
        assert job(at)["missing"] == []
        second.next_rendezvous()
        assert meeting.returned(300)
        Attempt(spare.next_rendezvous)
        becomes(lambda: len(job(at)["members"]) == 3)
        members = job(at)["members"]
        assert [one["role"] for one in members] == ["member 0", "member 1", "waiting"]
        assert {one["who"].endswith("/plain") for one in members} == {side == UPSTREAM}
        code, told, printed = said("status", at)
        assert (code, list(told["runs"])) == (0, ["job"])
        assert "running on 2 nodes" in printed
        metrics = said("status", at, "--metrics")[2]
        for name, value in {"members": 2, "waiting": 1, "missing": 0, "versions": 1}.items():
            assert f'rallypoint_{name}{{run_id="job"}} {value}.0' in metrics
        assert [one["verdict"] for one in said("gc", at, "--remove")[1]["runs"]] == ["kept"]
        code, _, printed = said("status", at, "--run-id", "other")
        assert (code, "the ids here are 'job'" in printed) == (2, True)
        first.set_closed()
        assert job(at)["then"].startswith("the id is free again " + ("in " if server else "when the store has ended"))


@isolated(300)
def test_a_member_that_is_gone_is_missing_until_it_is_replaced():
    stays, goes, new = (node(OURS, "c10d", ENDPOINT) for _ in range(3))
    assert all(one.returned(300) for one in [Attempt(stays.next_rendezvous), Attempt(goes.next_rendezvous)])
    goes._rdzv_impl.leave()
    assert (job(ENDPOINT)["status"], len(job(ENDPOINT)["missing"])) == ("final", 1)
    Attempt(stays.next_rendezvous)
    becomes(lambda: job(ENDPOINT)["status"] == "joinable")
    assert (job(ENDPOINT)["awaited"], len(job(ENDPOINT)["missing"])) == ("1 more to join", 1)
    new.next_rendezvous()
    assert job(ENDPOINT)["missing"] == []


def written(*ages):
    """A complete round whose heartbeats are so many seconds old."""
    state, now = _RendezvousState(), datetime.now(timezone.utc)
    state.complete = True
    state.participants = {_NodeDesc("host", rank, 0): rank for rank in range(len(ages))}
    state.last_heartbeats = {one: now - timedelta(seconds=ages[rank]) for one, rank in state.participants.items()}
    return b64encode(pickle.dumps(state)).decode()


@pytest.mark.parametrize(("ages", "missing"), [((0, 500), 0), ((-500, 0), 0), ((500, 500), 2)])
def test_clock_skew_makes_no_member_count_as_missing(ages, missing):
    assert len(dynamic.report_of("key", written(*ages), 100).missing) == missing


@pytest.mark.parametrize("port", [PORT, pytest.param(12345, marks=pytest.mark.ci)])
@isolated(300)
def test_a_store_on_any_port_is_only_read_and_no_pickle_is_run(port, tmp_path):
    class Marker:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "ran"),)

    server, at = serve(port), f"127.0.0.1:{port}"
    values = {
        "job": written(0),
        "new": dynamic.NO_STATE,
        "code": b64encode(pickle.dumps(Marker())),
        "text": b"\x1b\xff",
    }
    for name, value in values.items():
        server.set(dynamic.STATE + name, value)

    def everything():
        return server.num_keys(), [server.get(dynamic.STATE + name) for name in values]

    before = everything()
    looks = {name: said("status", at, "--run-id", name) for name in (*values, "other")}
    assert {name: look[0] for name, look in looks.items()} == {"job": 0, "new": 0, "code": 1, "text": 1, "other": 2}
    assert "mkdir" in looks["code"][2]
    assert "\x1b" not in looks["text"][2]
    assert "nothing to remove" in said("gc", at, "--remove")[2]
    assert everything() == before
    assert not (tmp_path / "ran").exists()


@isolated(300)
def test_a_store_that_cannot_list_its_keys(monkeypatch):
    """It ends the connection, as for each request that it does not know."""

    def unknown(self):
        with self._request(99, b"") as line:
            line.receive("=q")

    monkeypatch.setattr(tcpstore.TcpStore, "list_keys", unknown)
    server = serve(PORT)
    server.set(dynamic.STATE + "job", written(0))
    code, _, printed = said("status", ENDPOINT)
    assert (code, "give --run-id" in printed) == (2, True)
    assert job(ENDPOINT)["status"] == "final"
    assert "no run 'other'" in said("status", ENDPOINT, "--run-id", "other")[2]
    assert said("gc", ENDPOINT)[0] == 0


@pytest.mark.ci
@isolated(200)
def test_doctor_checks_a_tcpstore(monkeypatch):
    monkeypatch.setattr("rallypoint.cli.doctor.servers.ENVIRONMENT", ())  # test_cli.py runs the probes of the machine.
    server = serve(12345)
    server.set(dynamic.STATE + "job", written(500))
    code, told, printed = said("doctor", "127.0.0.1:12345")
    assert code == 0
    assert printed.endswith("everything that jobs on this TCPStore need is there")
    assert told["conditions"][-1]["found"] == "1; broken or with a missing node: 1"


@pytest.mark.ci
def test_keys_of_an_old_job_hide_no_run_and_no_torch_hides_only_this_one(own_etcd, monkeypatch):
    client, at = own_etcd.get_client(), own_etcd.get_endpoint()
    client.write("/torchelastic/p2p/run_job/rdzv/version_counter", "1")
    client.write(f"{dynamic.STATES}/job", written(-100))
    assert job(at)["status"] == said("status", at)[1]["runs"]["job"]["status"] == "final"
    monkeypatch.setitem(sys.modules, "torch.distributed.elastic.rendezvous", None)
    code, told, printed = said("status", at)
    assert (code, list(told["runs"])) == (0, ["job"])
    assert "not all could be seen: runs of c10d and etcd-v2 are read with torch" in printed


@pytest.mark.ci
def test_status_reads_a_state_that_has_the_mark_of_our_backend(etcd_server):
    backend = EtcdRendezvousBackend(etcd_server.get_client(), "marked", dynamic.STATES)
    state = pickle.dumps(_RendezvousState())
    backend.set_state(state, backend.set_state(state)[1])
    told = said("status", etcd_server.get_endpoint(), "--run-id", "marked")[1]
    assert told["members"] == []
    assert told["status"] != "broken"


@isolated(300)
def test_gc_removes_the_rounds_of_runs_without_a_state(monkeypatch):
    """It keeps the rounds of a living run, whatever key its id maps to, and those of a run that begins meanwhile."""
    with EtcdServer() as server:
        at, store = server.get_endpoint(), EtcdStore(server.get_client(), dynamic.STORES)
        ids = {OURS: ("old", "old.1", "a/b", "c.1/d", "_hidden"), UPSTREAM: ("e/f", "g?1", "h%41", "../i", "j/_k")}
        handlers = [node(side, "etcd-v2", at, 1, name) for side in ids for name in ids[side]]
        for handler in handlers:
            handler.next_rendezvous()
        server.get_client().delete(f"{dynamic.STATES}/old")
        store.set("foreign", "1")
        remove_older, anew = KeyValue.remove_older, b"torch.rendezvous.old.0/MASTER_ADDR"

        def keys():
            return set(KeyValue(EtcdHttp.of_client(store.client), dynamic.STORES).keys(time.monotonic() + 20))

        def going(*arguments):
            return {
                one["run"]: one["verdict"] for one in said("gc", at, *arguments)[1]["runs"] if one["verdict"] != "kept"
            }

        def late(*arguments):
            store.set(anew, "here")
            remove_older(*arguments)

        before = keys()
        assert (going(), keys()) == ({"old": "can go"}, before)
        monkeypatch.setattr(KeyValue, "remove_older", late)
        assert going("--remove") == {"old": "removed"}
        assert (
            before - keys() == {key for key in before if key.startswith(b"torch.rendezvous.old.0/")} - {anew} != set()
        )
