"""Makes a fixed seed draw the same jobs in every run of the tests."""

import pytest
from hypothesis.internal.conjecture.providers import HypothesisProvider


@pytest.fixture(autouse=True)
def without_constants_of_imported_modules(monkeypatch):
    """hypothesis mixes the literals of all imported modules into its draws, so they would depend on earlier tests."""
    monkeypatch.setattr(HypothesisProvider, "_maybe_draw_constant", lambda *_, **__: None)
