"""Random jobs keep all invariants. They are drawn as ``rallypoint simulate`` draws them."""

import pytest

from rallypoint.testing.campaign import Batch, play_batch, shrink_simulated

JOBS = {"rallypoint-c10d": 140, "rallypoint-etcd3": 30}


@pytest.mark.parametrize("backend", JOBS)
def test_random_jobs_keep_all_invariants(backend, pytestconfig):
    seed = int(pytestconfig.option.hypothesis_seed or 1)  # `rallypoint check` plays those of seed 0.
    result = play_batch(Batch(backend, JOBS[backend], 1000 * seed))
    if result.violations:
        raise shrink_simulated(result.violations[0])
    assert result.counts["jobs"] == JOBS[backend]
    assert min(result.counts["rounds"], result.counts["faults"]) >= JOBS[backend] / 2
