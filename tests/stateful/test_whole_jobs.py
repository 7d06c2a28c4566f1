"""Random whole jobs hold, every invariant can fail, and scripted jobs show the faults of release 1e64590."""

import pytest
from hypothesis.stateful import run_state_machine_as_test
from real_settings import real_settings

from rallypoint.cli.main import main
from rallypoint.live.jobs.cluster import BACKENDS, C10D, WorkerEvent
from rallypoint.live.jobs.invariants import RESTARTS, find_violations
from rallypoint.live.jobs.player import Setting
from rallypoint.live.jobs.schedule import STEPS, Event, NodeSpec, Schedule, Trap, load_schedule
from rallypoint.live.jobs.search import replay_job
from rallypoint.testing import JobMachine

TWO = (NodeSpec(), NodeSpec())
KILLED = Schedule(C10D, 1, 2, TWO, (Event("kill"),))
OLD_FAULTS = {
    "WorkerRanksUnique": Schedule(C10D, 2, 2, TWO, (Event("restart container"),)),
    "JobRecovers": Schedule("rallypoint-etcd3", 2, 2, (NodeSpec(), NodeSpec(trap=Trap("exchange", "kill")))),
    "HealthyNodesGoOn": KILLED,
}


@pytest.mark.ci
@pytest.mark.timeout(0)
@pytest.mark.parametrize("backend", BACKENDS)
def test_random_jobs_hold(backend):
    machine = type("RealJobs", (JobMachine,), {"backend": backend, "real": True})
    run_state_machine_as_test(machine, settings=real_settings(examples=3, steps=5))


@pytest.mark.parametrize("backend", [pytest.param(name, marks=pytest.mark.slow) for name in BACKENDS[1:]])
@pytest.mark.parametrize("step", STEPS)
def test_a_job_survives_the_loss_of_a_node_at_every_step(backend, step):
    schedule = Schedule(backend, 2, 2, (NodeSpec(trap=Trap(step, "kill")),) * 2, (Event("fail"),))
    result = replay_job(schedule, Setting())
    assert (result.verdict, result.counts["traps"] > 0) == ("holds", True), result.failure


@pytest.mark.ci
def test_a_job_with_gloo_holds():
    result = replay_job(KILLED, Setting(device="cpu"))
    assert result.verdict == "holds", result.failure


@pytest.mark.ci
@pytest.mark.parametrize("invariant", OLD_FAULTS)
def test_the_last_release_is_caught_where_today_holds(invariant, unpack_release, tmp_path):
    old = replay_job(OLD_FAULTS[invariant], Setting(release=unpack_release("1e64590"), patience_s=30))
    assert old.verdict == "violated"
    (tmp_path / "schedule").write_text(old.failure.splitlines()[1].removeprefix("schedule: "))
    assert main(["replay", str(tmp_path / "schedule")]) == 0


def worker(node, rank, **changed):
    sizes = dict.fromkeys(["WORLD_SIZE", "GROUP_WORLD_SIZE", "ROLE_WORLD_SIZE"], 2)
    same = {"ROLE_NAME": "r", "MASTER_ADDR": "a", "MASTER_PORT": 1, RESTARTS: 0, "RALLYPOINT_ROUND": 1, **sizes}
    own = {"JOB_NODE": node, "RANK": rank, "GROUP_RANK": rank, "ROLE_RANK": rank}
    return WorkerEvent("started", 0, 0, {name: str(value) for name, value in (same | own | changed).items()})


@pytest.mark.parametrize(
    ("second", "exit_codes", "broken"),
    [
        (worker("B", 1), {}, []),
        (worker("B", 0), {}, ["WorkerRanksUnique"]),
        (worker("B", 2), {}, ["WorkerRanksDense"]),
        (worker("B", 1, ROLE_RANK=0), {}, ["RoleRanksDense"]),
        (worker("B", 1, MASTER_ADDR="b"), {}, ["RoundAgrees"]),
        (worker("A", 0, RALLYPOINT_ROUND=2, **{RESTARTS: 1}), {}, ["OnlyFailuresCost"]),
        (worker("A", 1, RALLYPOINT_ROUND=2), {}, ["RanksStable"]),
        (worker("A", 0)._replace(kind="finished"), {"A": 0}, ["SuccessIsComplete"]),
    ],
)
def test_each_invariant_can_fail(second, exit_codes, broken):
    assert [found.invariant for found in find_violations(exit_codes, [worker("A", 0), second], 0)] == broken


@pytest.mark.parametrize("change", [{"backend": "x"}, {"min_nodes": 0}, {"nodes": "x"}, {"events": [["melt"]]}])
def test_an_invalid_schedule_is_refused(change):
    assert load_schedule(KILLED.dumps()) == KILLED
    with pytest.raises(ValueError, match=r"unknown|a job"):
        load_schedule(KILLED._replace(**change).dumps())
