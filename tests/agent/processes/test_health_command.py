"""The command that checks a node's health."""

from __future__ import annotations

import os

import pytest
from isolated_tests import (
    await_that,
    in_own_process,
    is_alive,
    read_file,
)

from rallypoint.impl.agent.workers import health
from rallypoint.impl.core.errors import UnhealthyNodeError


@pytest.mark.ci
@pytest.mark.parametrize(("exit_code", "printed_lines"), [(0, 1), (1, 200), (127, 0), (None, 1)])
@in_own_process
def test_a_health_command_passes_only_with_zero_and_leaves_nothing(exit_code, printed_lines):
    """A command without an exit code hangs."""
    output = "".join(f"line {number} " for number in range(printed_lines))
    end = "sleep 300 & echo $! > child; wait" if exit_code is None else f"exit {exit_code}"
    os.environ["OUTPUT"], problem = output, ""
    try:
        health.check_health(f'printf %s "$OUTPUT" >&2; {end}', 0.1 if exit_code is None else 3600)
    except UnhealthyNodeError as error:
        problem = str(error)
    assert bool(problem) == (exit_code != 0)
    if exit_code is None:
        assert "health_timeout" in problem
        if child := read_file("child"):
            await_that(lambda: not is_alive(int(child)))
    elif exit_code:
        assert str(exit_code) in problem
        assert output[-50:].strip() in problem
        assert len(problem) < 1500
