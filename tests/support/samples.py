"""CI runs a sample of what repeats itself, and the slow suite runs all of it."""

import os
import zlib
from collections import defaultdict

import pytest

IS_SLOW_SUITE = bool(os.environ.get("SLOW"))
SCENARIO_FOLDERS = ("simulation", "processes")
ON_EVERY_BACKEND = ("test_lost_etcd_data.py", "test_hook_status.py")
"""In these files, each backend has code or an expected result of its own."""


def slow_except(cases, *in_ci):
    """Return the cases as parameters for pytest. All but those ``in_ci`` are marked as slow."""
    assert all(case in cases for case in in_ci)
    return [pytest.param(case, marks=() if case in in_ci else pytest.mark.slow) for case in cases]


def sized(*, ci, slow):
    """Return the size of a sweep or a campaign for this run."""
    return slow if IS_SLOW_SUITE else ci


def mark_repeated_scenarios(items):
    """Of the cases of an agent's scenario that differ only in ``backend`` or ``seed``, mark all but one as slow.

    The backends take turns. The name of the test decides which one begins, so a new test moves no other.
    """
    tests = defaultdict(lambda: defaultdict(list))
    for item in items:
        if item.path.parent.name in SCENARIO_FOLDERS and _is_repeated(item) and not item.get_closest_marker("slow"):
            varying = ("seed",) if item.path.name in ON_EVERY_BACKEND else ("seed", "backend")
            scenario = repr([value for name, value in item.callspec.params.items() if name not in varying])
            tests[f"{item.path.name}::{item.originalname}"][scenario].append(item)
    for name, scenarios in tests.items():
        for turn, cases in enumerate(scenarios.values(), zlib.crc32(name.encode())):
            # rallypoint-etcd-v2 has the protocol of rallypoint-c10d and the store of rallypoint-etcd.
            preferred = [case for case in cases if case.callspec.params.get("backend") != "rallypoint-etcd-v2"] or cases
            for case in cases:
                if case is not preferred[turn % len(preferred)]:
                    case.add_marker(pytest.mark.slow)


def _is_repeated(item):
    return hasattr(item, "callspec") and not item.callspec.params.keys().isdisjoint(("seed", "backend"))
