"""CI shows once that a check can fail. Further planted bugs and variants run in the slow suite."""

import pytest


def slow_except(cases, *in_ci):
    """Return the cases as parameters for pytest. All but those ``in_ci`` are marked as slow."""
    assert all(case in cases for case in in_ci)
    return [pytest.param(case, marks=() if case in in_ci else pytest.mark.slow) for case in cases]
