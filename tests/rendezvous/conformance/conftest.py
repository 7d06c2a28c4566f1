"""Each test of this folder runs on PyTorch's modules and on ours, against one real etcd."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import pytest
from sides import OURS, UPSTREAM, Side, side_of

from rallypoint.impl.etcd_server import EtcdServer, find_etcd


@pytest.fixture(scope="session", params=[UPSTREAM, OURS])
def side(request: pytest.FixtureRequest) -> Side:
    return side_of(request.param)


@pytest.fixture
def endpoint(etcd_server: EtcdServer) -> str:
    return etcd_server.get_endpoint()


MORTAL = """#!/bin/sh
exec '{python}' -I -S -c 'import ctypes, os, sys
ctypes.CDLL(None).prctl(1, 9)  # PR_SET_PDEATHSIG, SIGKILL
os.execv(sys.argv[1], sys.argv[1:])' '{etcd}' "$@"
"""


@pytest.fixture
def binary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Provide an etcd for both sides. PyTorch's server would leave it and its data behind if this process died."""
    path = tmp_path / "etcd"
    path.write_text(MORTAL.format(python=sys.executable, etcd=find_etcd().path))
    path.chmod(0o700)
    monkeypatch.setenv("TORCHELASTIC_ETCD_BINARY_PATH", str(path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
