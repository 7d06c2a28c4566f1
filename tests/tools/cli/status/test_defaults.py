"""``rallypoint status`` needs no options for the only run on this machine. Each test has a network of its own."""

import contextlib
import io
import json
import socket

import pytest

from rallypoint.cli.main import main
from rallypoint.defects.stage import OURS, Side
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.testing.processes.network import isolated
from rallypoint.testing.proxies.proxy import FaultProxy


def status(*arguments):
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed), contextlib.redirect_stderr(printed):
        code = main(["status", *arguments])
    return code, " ".join(printed.getvalue().split())


def start_run(backend, endpoint, run_id):
    handler = Side(OURS).registered(backend, endpoint, 1, 1, run_id)
    handler.next_rendezvous()
    return handler


@pytest.mark.ci
@isolated(120)
def test_the_endpoint_and_the_run_are_found(tmp_path):
    code, printed = status()
    assert (code, "tried localhost:29400 and localhost:2379" in printed) == (2, True)

    with EtcdServer() as etcd, FaultProxy(("localhost", etcd.get_port()), socket.create_server(("127.0.0.1", 2379))):
        code, printed = status("--watch")
        assert (code, "there is none" in printed) == (2, True)
        handlers = [start_run("etcd-v2", "localhost:2379", "first")]
        code, printed = status("--json", str(tmp_path / "status"))
        assert (code, printed.startswith("run first ("), "localhost:2379" in printed) == (0, True, True)
        assert list(json.loads((tmp_path / "status").read_text())["runs"]) == ["first"]

        handlers.append(start_run("etcd-v2", "localhost:2379", "second"))
        assert "2 runs; --run-id shows one" in status()[1]
        code, printed = status("--watch")
        assert (code, "the ids here are 'first', 'second'" in printed) == (2, True)

        handlers.append(start_run("c10d", "localhost:29400", "third"))
        assert status()[1].startswith("run third (")
        assert status("--run-id", "second")[1].startswith("run second (")
