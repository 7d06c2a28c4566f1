"""The changelog's upgrade steps depend on the version of each running agent."""

from importlib import metadata

import pytest
from scripted_jobs import EVERY_BACKEND, log_of, punctual_cluster, start

from rallypoint.testing.cluster import JobSpec


@pytest.mark.parametrize("backend", EVERY_BACKEND)
def test_the_first_line_of_a_member_and_of_a_standby_names_the_version(backend):
    with punctual_cluster(JobSpec(backend, 1, 1)) as cluster:
        start(cluster, "A", standbys="S")
        for node in "AS":
            _, first_line, *_ = log_of(cluster, node).splitlines()  # The simulation first notes the node's start.
            assert first_line.startswith("joining run")
            assert f"rallypoint {metadata.version('rallypoint')}" in first_line
