"""One job is recorded once for all tests."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from pathlib import Path

import pytest

from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.testing.traces.files import Run
from tools.mutants.kills import record


@pytest.fixture(autouse=True, scope="module")
def _quiet() -> Iterator[None]:
    """Planted faults are noisy, and their threads outlive a test."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


@pytest.fixture(scope="session")
def folder(etcd_server: EtcdServer, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The traces of a job without a fault."""
    place = tmp_path_factory.mktemp("traces")
    seen, runs = record(etcd_server, place, None)
    assert seen is None
    assert [len(run.sources) for run in runs] == [4, 1]
    return place / "none"


@pytest.fixture(scope="session")
def job(folder: Path) -> Run:
    """The recorded run, which has three nodes and a fourth that closes it."""
    from rallypoint.testing.traces.files import read_runs

    [run] = [run for run in read_runs([folder]) if run.rules.root.endswith("-job/rdzv")]
    return run
