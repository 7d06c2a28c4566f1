"""Random jobs of the model keep every invariant. With a hardening off, hypothesis finds a job that does not."""

from __future__ import annotations

import pytest
from hypothesis import settings
from job_machine import MODULES, job_machine, play


@pytest.mark.ci
def test_every_job_keeps_the_invariants() -> None:
    play(job_machine(MODULES), settings().max_examples, shrink=True)


@pytest.mark.ci
def test_a_job_violates_an_invariant_when_a_hardening_is_off() -> None:
    """Inject only the fault that the rule guards against, so that a few jobs find the violation."""
    with pytest.raises(AssertionError, match=r"\bLeaseKept\b.* violated"):
        play(job_machine(MODULES, ("tireless_leases",), ("outages",)), 400)
