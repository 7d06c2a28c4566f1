"""``rallypoint status --watch``, as a process."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.impl.etcd_rendezvous import create_rdzv_handler
from rallypoint.impl.etcd_server import EtcdServer

COMMAND = str(Path(sys.executable).with_name("rallypoint"))


@pytest.mark.ci
def test_watch_follows_a_run_and_ctrl_c_ends_it(own_etcd: EtcdServer) -> None:
    """The watch starts before the run exists, and continues through its changes and an outage of etcd."""
    endpoint = own_etcd.get_endpoint()
    command = [COMMAND, "status", "--endpoint", endpoint, "--run-id", "job", "--watch", "--internals"]
    environment = {**os.environ, "PYTHONUNBUFFERED": "1"}
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment, start_new_session=True
    ) as process:
        try:
            output = process.stdout
            assert output is not None
            _read_until(output.fileno(), "waiting for a run 'job'")
            parameters = RendezvousParameters("etcd", endpoint, "job", 1, 2, "::1", last_call_timeout=0)
            handler = create_rdzv_handler(parameters)
            handler.next_rendezvous()
            _read_until(output.fileno(), "protocol  final")
            own_etcd.kill()
            _read_until(output.fileno(), "no answer from etcd")
            own_etcd.start()
            _read_until(output.fileno(), "protocol  final")
            handler.shutdown()
            _read_until(output.fileno(), "protocol  closed")
            process.send_signal(signal.SIGINT)
            _, errors = process.communicate(timeout=60)
        finally:
            process.kill()
    assert process.returncode == 0
    assert errors == b""


def _read_until(file: int, text: str, seconds: float = 300) -> None:
    deadline, seen = time.monotonic() + seconds, b""
    while text.encode() not in seen:
        assert select.select([file], [], [], max(0.0, deadline - time.monotonic()))[0], (
            f"{text!r} did not come: {seen!r}"
        )
        piece = os.read(file, 65536)
        assert piece, seen
        seen += piece
