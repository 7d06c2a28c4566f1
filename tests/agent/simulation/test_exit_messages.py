"""A node that waits in vain gets advice in its first reminder."""

import re

import pytest
from scripted_jobs import C10D, log_of, punctual_cluster

from rallypoint.testing.cluster import JobSpec


def find_first_reminder(log):
    return next(line for line, seconds in re.findall(r"(?m)^(.*) \((\d+) s\)$", log) if int(seconds) >= 30)


@pytest.mark.parametrize(("is_host", "advice"), [("1", "the same --rdzv-id.*hosts the store"), ("0", "is_host=1")])
def test_a_node_that_finds_no_other_names_the_likely_mistakes_in_its_first_reminder(is_host, advice):
    with punctual_cluster(JobSpec(C10D, 2, 2)) as cluster:
        cluster.start_node("A", rdzv_configs={"is_host": is_host})
        cluster.advance(40)
        assert re.search(advice, find_first_reminder(log_of(cluster, "A")))
