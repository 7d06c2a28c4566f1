"""Real agents run in an isolated network, which leaves nothing behind."""

from __future__ import annotations

import os
import socket
import subprocess
import time
from multiprocessing.connection import Connection
from pathlib import Path

import pytest

from rallypoint.testing.processes import namespaces
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import PORT, NoNetworkError, isolated


def test_a_network_of_its_own_has_loopback_and_free_ports() -> None:
    @isolated(60)
    def ask(text: str) -> tuple[str, list[str]]:
        with socket.create_server(("", PORT)), socket.create_connection(("127.0.0.7", PORT)):
            return text, [name for _, name in socket.if_nameindex()]

    with socket.create_server(("127.0.0.1", 0)) as outside:
        assert ask("said") == ("said", ["lo"])

        @isolated(60)
        def reach() -> None:
            socket.create_connection(outside.getsockname(), 1)

        with pytest.raises(AssertionError, match="ConnectionRefusedError"):
            reach()


def test_no_process_outlives_its_network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That holds for a call that returns, and for one that exceeds its time limit."""

    def begin(name: str) -> str:
        file = tmp_path / name
        subprocess.Popen(["sh", "-c", f"while :; do date >{file}; sleep 0.05; done"], start_new_session=True)
        assert wait_until(file.exists, 30)
        return os.environ["TMPDIR"]

    place = isolated(60)(begin)("returns")
    assert not os.path.exists(place)

    @isolated(0.1)
    def overstay() -> None:
        begin("overstays")
        time.sleep(60)

    def poll_once_begun(connection: Connection, seconds: float) -> bool:
        assert wait_until((tmp_path / "overstays").exists, 30)
        return poll(connection, seconds)

    poll = Connection.poll
    monkeypatch.setattr(Connection, "poll", poll_once_begun)
    with pytest.raises(TimeoutError, match=r"not done after 0\.1 s"):
        overstay()
    for name in "returns", "overstays":
        (tmp_path / name).unlink()
        time.sleep(0.2)
        assert not (tmp_path / name).exists()


def test_a_system_without_network_namespaces_gets_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(namespaces, "NEW_NET", 1)  # no such flag: refused, as by a system that allows none
    with pytest.raises(NoNetworkError, match="no network of its own"):
        isolated(60)(lambda: None)()
