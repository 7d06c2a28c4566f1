"""Fixtures of the tests with whole jobs."""

import pytest

from rallypoint.testing.agent.jobs.torchrun_job import BACKENDS


@pytest.fixture(params=BACKENDS)
def backend(request):
    return request.param
