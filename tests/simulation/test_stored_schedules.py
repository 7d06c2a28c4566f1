"""Jobs that only large campaigns reach. Each file is named after its backend and the invariant that it tests."""

from pathlib import Path

import pytest

from rallypoint.testing.campaign import simulate
from rallypoint.testing.schedule_reader import load_schedule

FILES = sorted(Path(__file__).with_name("schedules").iterdir())


@pytest.mark.ci
@pytest.mark.parametrize("file", FILES, ids=lambda file: file.stem)
def test_a_rare_job_keeps_all_invariants(file):
    assert simulate(load_schedule(file.read_text())) is None
