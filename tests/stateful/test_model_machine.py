"""Random jobs of the model keep every invariant. With a hardening off, hypothesis finds a job that does not."""

from __future__ import annotations

import pytest
from hypothesis import settings
from job_machine import MODULES, job_machine, play


@pytest.mark.ci
def test_every_job_keeps_the_invariants() -> None:
    play(job_machine(MODULES), settings().max_examples, shrink=True)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("switch", "fault", "violated"),
    [
        ("counted_once", "lost_replies", "CountMatchesWaiters"),
        ("told_when_stale", "lost_runs", "OneLiveVersion"),
        ("spares_parked", "rejoins", "ToldIfRoom"),
        ("tireless_leases", "outages", "LeaseKept"),
        ("counter_restored", "lost_runs", "NoFatalRace"),
    ],
)
def test_a_job_violates_an_invariant_when_a_hardening_is_off(switch: str, fault: str, violated: str) -> None:
    """Inject only the fault that the rule guards against, so that a few jobs find the violation."""
    with pytest.raises(AssertionError, match=rf"\b{violated}\b.* violated"):
        play(job_machine(MODULES, (switch,), (fault,)), 400)
