"""A part of ``rallypoint check`` that gives no result never counts as a pass."""

import os
import signal
from functools import partial

import pytest
from rallypoint.cli.check import command as check
from rallypoint.cli.main import main


@pytest.mark.ci
@pytest.mark.parametrize(
    ("part", "how"),
    [
        (partial(signal.raise_signal, signal.SIGKILL), "killed by SIGKILL"),
        (partial(os._exit, 0), "exit code 0"),
        (partial(divmod, 1, 0), "exit code 1"),
    ],
)
def test_a_part_that_dies_is_named(monkeypatch, capfd, part, how):
    run = check.run_as_completed
    monkeypatch.setattr(check, "load_manifest", tuple)
    monkeypatch.setattr(check, "run_as_completed", lambda play, _, *limits: run(play, [part], *limits))
    assert main(["check"]) == 2
    last = capfd.readouterr().err.splitlines()[-1]
    assert last.startswith("rallypoint: harness failed: the part 'live jobs on ")
    assert f"gave no result ({how})" in last
