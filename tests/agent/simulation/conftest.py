"""Fixtures of the tests with simulated jobs."""

import pytest
from hypothesis.internal.conjecture.providers import HypothesisProvider

from rallypoint.testing.agent.simulation.cluster import installed_program


@pytest.fixture(autouse=True)
def without_constants_of_imported_modules(monkeypatch):
    """hypothesis mixes the literals of all imported modules into its draws, so they would depend on earlier tests."""
    monkeypatch.setattr(HypothesisProvider, "_maybe_draw_constant", lambda *_, **__: None)


@pytest.fixture
def rare_polls(monkeypatch):
    """Agents poll once a second, as those of a job with 200 nodes do, and not ten times."""
    monkeypatch.setattr(installed_program().module("rallypoint.model.agent.job.limits"), "POLLS_PER_SECOND", 1)
