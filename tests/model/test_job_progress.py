"""Samples of the workers' collectives tell when the training began and when it stopped."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rallypoint.model.agent.job.progress import (
    STANDSTILL,
    Advances,
    find_first_progress,
    find_last_progress,
    follow_advances,
    follow_pace,
)


def sample(times, until, **flags):
    """Sample each second a worker that makes one collective at each of these times."""
    advances = Advances()
    for now in range(1, int(until) + 1):
        flags = {"in_long_phase": False, "has_graphs": False, **flags}
        advances = follow_advances(advances, sum(time <= now for time in times), now, **flags)
    return advances


@given(st.integers(0, 10), st.floats(0.1, 6), st.integers(1, 12), st.floats(25, 60), st.floats(0, 20))
def test_the_start_up_is_no_progress_and_a_hang_is_dated_back(setup, step_s, per_step, loading_s, hang_s):
    steps = [2 + loading_s + number * step_s for number in range(40)]
    noticed_at = steps[-1] + 1 + hang_s
    advances = sample([2] * setup + steps * per_step, noticed_at)
    first_progress = find_first_progress(advances, has_succeeded=False)
    assert steps[0] - 0.5 <= first_progress <= steps[0] + 1.5 + (10 * step_s if per_step > 1 else 0) / per_step
    assert abs(find_last_progress(advances, noticed_at) - steps[-1]) <= 1.5


def test_a_few_collectives_are_training_only_if_the_job_then_succeeds():
    advances = sample([2, 5, 8], 10)
    assert (find_first_progress(advances, has_succeeded=False), find_last_progress(advances, 10)) == (None, None)
    assert find_first_progress(advances, has_succeeded=True) == 1.5


def test_the_last_progress_is_unknown_if_the_workers_may_have_gone_on_unseen():
    steps = [number / 20 for number in range(200)]
    assert find_last_progress(sample(steps, 100, has_graphs=True), 100) is None
    assert find_last_progress(sample(steps, 8), 100) is None


def test_a_long_phase_is_progress_only_after_the_training_has_begun():
    advances = sample([30 + number / 20 for number in range(200)], 100, in_long_phase=True)
    assert abs(find_first_progress(advances, has_succeeded=False) - 30) <= 1.5
    assert find_last_progress(advances, 100) == 100


@pytest.mark.parametrize(
    ("count_at", "flags", "stands_still"),
    [
        pytest.param(lambda now: 20 * min(now, 550), {}, True, id="a hang"),
        pytest.param(lambda now: 20 * (min(now, 50) + (now > 550)), {}, True, id="a second hang"),
        pytest.param(lambda now: 20 * (now // 90 * 5 + min(now % 90, 5)), {}, False, id="slow steps"),
        pytest.param(lambda now: 20 * min(now, 50), {"in_long_phase": True}, False, id="a long phase"),
        pytest.param(lambda now: 20 * min(now, 50), {"has_graphs": True}, False, id="graphs"),
        pytest.param(lambda now: 20 * now * (now < 50), {}, False, id="work after the last group"),
        pytest.param(lambda now: 1, {}, False, id="work without collectives"),
    ],
)
def test_only_an_unusual_pause_that_the_hook_can_see_is_a_standstill(count_at, flags, stands_still):
    advances, in_long_phase, has_graphs = Advances(), "in_long_phase" in flags, "has_graphs" in flags
    for now in range(1, 600):
        advances = follow_advances(advances, count_at(now), now, in_long_phase=in_long_phase, has_graphs=has_graphs)
        advances = follow_pace(advances, has_groups=count_at(now) > 0, is_waiting=False, in_long_phase=in_long_phase)
    assert (advances.pace == STANDSTILL) == stands_still
