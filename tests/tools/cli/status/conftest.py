"""Fixtures for runs on a real etcd, and for the command that shows them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from staged import Make, Status
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.cli.main import main
from rallypoint.impl.etcd_rendezvous import EtcdRendezvousHandler, create_rdzv_handler
from rallypoint.impl.etcd_server import EtcdServer


@pytest.fixture
def make(etcd_server: EtcdServer, prefix: str) -> Iterator[Make]:
    made: list[EtcdRendezvousHandler] = []

    def one(lowest: int = 1, highest: int = 2, **config: Any) -> EtcdRendezvousHandler:
        config = {"timeout": 300, "last_call_timeout": 0, "etcd_prefix": prefix, **config}
        parameters = RendezvousParameters("etcd", etcd_server.get_endpoint(), "job", lowest, highest, "::1", **config)
        made.append(create_rdzv_handler(parameters))
        return made[-1]

    yield one
    for handler in made:
        handler._rdzv_impl.leave()


@pytest.fixture
def status(server: EtcdServer, prefix: str, capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Status:
    """The exit code, what is in the JSON file, and what was printed."""

    def call(*arguments: str, endpoint: str = server.get_endpoint()) -> tuple[int, dict[str, Any], str]:
        file = tmp_path / "status.json"
        file.write_text("{}")
        command = ["status", "--endpoint", endpoint, "--run-id", "job", "--prefix", prefix, "--json", str(file)]
        command.append("--internals")
        code = main([*command, *arguments])
        printed = capsys.readouterr()
        assert "Traceback" not in printed.out + printed.err
        return code, json.loads(file.read_text()), " ".join((printed.out + printed.err).split())

    return call
