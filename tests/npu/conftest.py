"""Fixtures for tests that need torch_npu. They use real NPUs if there are any, and otherwise the emulation."""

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
SCRIPT_TIMEOUT_S = 400.0  # Each script imports torch_npu, perhaps on a busy machine.

Script = Callable[..., Any]


@pytest.fixture(scope="session")
def cann() -> Cann:
    """Return the NPUs. Without any, the test is skipped as not checked, and in CI it fails."""
    try:
        found = find_cann(DEVICES)
    except UnusableError as error:
        if os.environ.get("CI"):
            pytest.fail(str(error))
        pytest.skip(f"not checked: NPU workers: {error}")
    warnings.warn(pytest.PytestWarning(found.text), stacklevel=1)  # This shows it in pytest's summary.
    return found


@pytest.fixture(scope="session")
def script(cann: Cann) -> Script:
    """Return a function that runs a script of this folder on the NPUs, and parses its last line as JSON."""

    def run(name: str, *arguments: str, **variables: str) -> Any:
        command = [sys.executable, str(HERE / name), *arguments]
        with lease_devices(cann.environment | variables, DEVICES) as leased:
            ran = subprocess.run(
                command, env=leased, capture_output=True, text=True, timeout=SCRIPT_TIMEOUT_S, check=False
            )
        assert ran.returncode == 0, ran.stderr[-3000:]
        if cann.emulated:
            assert cann.text in ran.stderr  # The emulation always announces itself.
        return json.loads(ran.stdout.splitlines()[-1])

    return run
