"""Jobs that only large campaigns reach. Each file is named after its backend and the invariant that it tests."""

from dataclasses import replace
from pathlib import Path

import pytest
from samples import slow_except

from rallypoint.testing.agent.campaign import simulate
from rallypoint.testing.schedule_reader import load_schedule

FILES = sorted(Path(__file__).with_name("schedules").iterdir())
IN_CI = [file for file in FILES if "-Log" not in file.name or "-c10d-" in file.name]
"""The invariants of the log protect nobody's work, so one backend is enough for them."""
KNOWN_VIOLATIONS = sorted(Path(__file__).with_name("known_violations").iterdir())


@pytest.mark.ci
@pytest.mark.parametrize("file", slow_except(FILES, *IN_CI), ids=lambda file: file.stem)
def test_a_rare_job_keeps_all_invariants(file):
    assert simulate(load_schedule(file.read_text())) is None


@pytest.mark.slow
@pytest.mark.parametrize("file", KNOWN_VIOLATIONS, ids=lambda file: file.stem)
def test_a_known_violation_still_fails(file):
    """Any change of the code shifts a job's timing, so that another seed may be needed."""
    schedule = load_schedule(file.read_text())
    jobs = (replace(schedule.job, seed=schedule.job.seed + offset) for offset in range(60))
    violation = next(filter(None, (simulate(replace(schedule, job=job)) for job in jobs)), None)
    assert violation, "if this is fixed, move the file to schedules/, and remove it from tests/README.md"
    assert f"-{violation.invariant}-" in file.name, violation.summary
