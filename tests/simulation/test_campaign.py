"""Random jobs keep all invariants. They are drawn as ``rallypoint simulate`` draws them."""

import pytest

from rallypoint.testing.campaign import Batch, play_batch, shrink_simulated


@pytest.mark.parametrize(
    ("backend", "shape", "jobs"),
    [
        ("rallypoint-c10d", "simple", 130),
        ("rallypoint-c10d", "small", 30),
        ("rallypoint-etcd3", "simple", 30),
        ("rallypoint-etcd3", "small", 10),
    ],
)
def test_random_jobs_keep_all_invariants(backend, shape, jobs, pytestconfig):
    seed = int(pytestconfig.option.hypothesis_seed or 1)  # `rallypoint check` plays those of seed 0.
    result = play_batch(Batch(backend, jobs, 1000 * seed, shape))
    if result.violations:
        raise shrink_simulated(result.violations[0])
    assert result.counts["jobs"] == jobs
    assert min(result.counts["rounds"], result.counts["faults"]) >= jobs / 2
