"""The search measures what jobs reach, aims at the gaps, and leaves every job repeatable."""

import pytest
from samples import sized
from scripted_jobs import C10D

from rallypoint.testing.agent.campaign import Batch, play_batch
from rallypoint.testing.agent.run import replay
from rallypoint.testing.agent.search import Search, SearchedRun
from rallypoint.testing.agent.simulation.cluster import installed_program
from rallypoint.testing.agent.simulation.probes import DRIVERS, PAIRS
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec
from rallypoint.testing.coverage import Target
from rallypoint.testing.schedule import Schedule, Settle, Start
from rallypoint.testing.schedule_reader import load_schedule
from rallypoint.testing.simulation import Program, SimulatedCluster

pytestmark = pytest.mark.ci
RESTART = Schedule(
    JobSpec(C10D, 2, 2, 1), (Start("A"), Start("B"), Settle(), Fault(FaultKind.FAIL_WORKER, "B"), Settle())
)


def play(search, schedule):
    with SimulatedCluster(schedule.job) as cluster:
        run = SearchedRun(cluster)
        for step in schedule.steps:
            run.perform(step)
    search.learn(run, has_failed=False)


def test_the_coverage_has_what_a_job_has_reached_and_what_it_has_missed():
    search = Search(installed_program(), "", ())
    play(search, RESTART)
    groups = (search.coverage + search.coverage).as_json()
    assert (groups[PAIRS]["Running News"], groups[PAIRS]["Doubting Entered"]) == (2, 0)
    assert set(groups[DRIVERS].values()) == {0, 2}
    assert search.draw_follow_up() is None


@pytest.mark.slow
def test_follow_ups_bring_a_signal_into_phases_that_last_for_milliseconds():
    search = Search(installed_program(), "", [FaultKind.TERMINATE])
    play(search, RESTART)
    for schedule in filter(None, [search.draw_follow_up() for _ in range(48)]):
        play(search, schedule)
    phases = (
        "Arriving",
        "Inspecting",
        "Exchanging",
        "Coordinating",
        "Advising",
        "Starting",
        "Confirming",
        "ChoosingPort",
    )
    assert sum(search.coverage.jobs[Target(PAIRS, phase, "Aborted")] > 0 for phase in phases) >= 3


def test_a_seed_repeats_its_jobs_and_a_schedule_repeats_its_job_without_probes():
    batch, first, second = Batch(C10D, sized(ci=3, slow=8), 1, "simple"), [], []
    assert play_batch(batch, on_success=first.append).coverage == play_batch(batch, on_success=second.append).coverage
    assert [run.schedule for run in first] == [run.schedule for run in second]
    assert len(first) == batch.jobs
    without_probes = Program()
    for run in first:
        schedule = load_schedule(run.schedule.dumps())
        again, _ = replay(schedule, SimulatedCluster(schedule.job, without_probes))
        assert again.cluster.logs() == run.cluster.logs()
