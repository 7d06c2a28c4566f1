"""Fixtures for tests that need torch_npu. They use real NPUs if there are any, and otherwise the emulation."""

from __future__ import annotations

import os
import warnings
from collections.abc import Iterator
from contextlib import closing

import pytest
from interpreter import Interpreter

from rallypoint.model.errors import UnusableError
from rallypoint.npu.cann import Cann, find_cann

DEVICES = 4


@pytest.fixture(scope="session")
def cann() -> Cann:
    """Return the NPUs, of which emulated ones open at once. Without any, the test is not checked, or fails in CI."""
    try:
        found = find_cann(DEVICES)
    except UnusableError as error:
        if os.environ.get("CI"):
            pytest.fail(str(error))
        pytest.skip(f"not checked: NPU workers: {error}")
    warnings.warn(pytest.PytestWarning(found.text), stacklevel=1)  # This shows it in pytest's summary.
    found.environment["RALLYPOINT_EMULATED_START"] = "0"
    return found


@pytest.fixture(scope="session")
def interpreter(cann: Cann) -> Iterator[Interpreter]:
    with closing(Interpreter(cann.environment)) as started:
        yield started


@pytest.fixture
def emulation(cann: Cann) -> None:
    if not cann.emulated:
        pytest.skip("not checked: the emulation and its faults: there is a real NPU")
