"""Fixtures for what needs torch_npu: on real NPUs if there are any, else on the emulation."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from rallypoint.model.errors import UnusableError
from rallypoint.npu.cann import Cann, find_cann
from rallypoint.npu.pool import lease_devices

HERE = Path(__file__).parent
DEVICES = 4
PATIENCE = 400.0  # seconds for one script: it imports torch_npu on a busy machine

Script = Callable[..., Any]


@pytest.fixture(scope="session")
def cann() -> Cann:
    """What NPU workers run on. Where nothing can: not checked, and in CI a failure."""
    try:
        found = find_cann(DEVICES)
    except UnusableError as error:
        if os.environ.get("CI"):
            pytest.fail(str(error))
        pytest.skip(f"not checked: NPU workers: {error}")
    warnings.warn(pytest.PytestWarning(found.text), stacklevel=1)  # in the summary of every run
    return found


@pytest.fixture(scope="session")
def script(cann: Cann) -> Script:
    """Run a script of this folder where NPUs are; what it printed last, read as JSON."""

    def run(name: str, *arguments: str, **variables: str) -> Any:
        command = [sys.executable, str(HERE / name), *arguments]
        with lease_devices(cann.environment | variables, DEVICES) as leased:
            ran = subprocess.run(command, env=leased, capture_output=True, text=True, timeout=PATIENCE, check=False)
        assert ran.returncode == 0, ran.stderr[-3000:]
        if cann.emulated:
            assert cann.text in ran.stderr  # always announced
        return json.loads(ran.stdout.splitlines()[-1])

    return run
