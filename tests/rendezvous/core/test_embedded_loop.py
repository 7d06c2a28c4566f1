"""The example of a handler in a program of one's own goes on while nodes come, leave and die."""

from __future__ import annotations

import re
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from rallypoint.defects.stage import wait_until
from rallypoint.impl.etcd_server import EtcdServer, find_free_port

pytestmark = pytest.mark.ci
EXAMPLE = Path(__file__).resolve().parents[3] / "examples/embedded_loop.py"
PATIENCE_S = 120


@contextmanager
def running(log: Path, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    with (
        log.open("w") as file,
        subprocess.Popen([sys.executable, EXAMPLE, *arguments], stdout=file, stderr=file) as node,
    ):
        try:
            yield node
        finally:
            node.kill()


def rounds_in(log: Path) -> list[tuple[int, int]]:
    """Return the size and the first step of each round of a node."""
    return [(int(size), int(step)) for size, step in re.findall(r"of (\d+) begins at step (\d+)", log.read_text())]


@pytest.mark.parametrize(
    ("backend", "ending"),
    [
        ("c10d", "terminate"),
        *(pytest.param(backend, "terminate", marks=pytest.mark.slow) for backend in ("etcd", "etcd3", "etcd-v2")),
        pytest.param("etcd3", "kill", marks=pytest.mark.slow),
    ],
)
def test_a_newcomer_gets_the_state_and_the_first_node_goes_on_without_it(
    etcd_server: EtcdServer, tmp_path: Path, backend: str, ending: str
) -> None:
    with find_free_port() as free:
        endpoint = f"127.0.0.1:{free.getsockname()[1]}" if backend == "c10d" else etcd_server.get_endpoint()
    arguments = f"--backend={backend}", f"--endpoint={endpoint}", f"--run-id={uuid.uuid4().hex}", "--steps=100000"
    first_log, second_log = tmp_path / "first", tmp_path / "second"

    def await_size(size: int) -> int:
        has_size = wait_until(lambda: [it for it, _ in rounds_in(first_log)[-1:]] == [size], PATIENCE_S)
        assert has_size, first_log.read_text()
        return rounds_in(first_log)[-1][1]

    with ExitStack() as nodes:
        first = nodes.enter_context(running(first_log, *arguments))
        assert await_size(1) == 0
        second = nodes.enter_context(running(second_log, *arguments))
        joined_at = await_size(2)
        assert joined_at > 0
        assert wait_until(lambda: (2, joined_at) in rounds_in(second_log), PATIENCE_S), second_log.read_text()
        getattr(second, ending)()
        assert await_size(1) >= joined_at
        assert ending == "kill" or second.wait(PATIENCE_S) == 0, second_log.read_text()
        first.terminate()
        assert first.wait(PATIENCE_S) == 0, first_log.read_text()
