"""A second attempt at a real job may make up for a busy machine, but must not hide a crash of the harness."""

from unittest import mock

import pytest

from rallypoint.testing import ClusterError
from rallypoint.testing.agent.target import Target
from rallypoint.testing.results import Result


@pytest.mark.parametrize(("error", "is_reported"), [(ClusterError("too busy"), False), (KeyError("N1"), True)])
def test_only_a_job_whose_cluster_gave_up_is_tried_again(error, is_reported):
    with mock.patch.object(Target, "_play_once", side_effect=[error, Result()]):
        assert bool(Target("rallypoint-c10d").play("seed").errors) == is_reported
