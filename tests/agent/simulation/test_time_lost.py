"""The time lost that the log gives is the one that the workers have lost. All times are on the simulated clock."""

import re

import pytest
from scripted_jobs import (
    C10D,
    ETCD3,
    EVERY_BACKEND,
    log_of,
    punctual_cluster,
    seconds_until_training,
    start,
    with_rare_polls,
)

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec

SLOW_START = NodeSpec(start_s=7, stop_s=2)
ERROR_S = 1.2  # Each end of an interruption is known to half of the time between two samples.
FAULTS = FaultKind.FAIL_WORKER, FaultKind.POWER_OFF, FaultKind.HANG_WORKER


def logged_losses(cluster, node):
    """Return the total, and the times for noticing, regrouping and starting."""
    form = r"time lost before round \d+: (\S+) s \(noticing (\S+) s, regrouping (\S+) s, starting (\S+) s\)$"
    return [tuple(map(float, parts)) for parts in re.findall(form, log_of(cluster, node), re.M)]


def logged_total(cluster, node):
    return re.search(r"the job has .*; down (.*) s in total", log_of(cluster, node))[1]


def interrupt(cluster, fault, survivors):
    """Return for how long no workers have trained."""
    cluster.inject(fault)
    seconds = seconds_until_training(cluster, survivors)
    cluster.advance(6)
    return seconds


def finish(cluster, nodes):
    cluster.finish_training()
    assert cluster.wait_until(lambda: set(nodes) <= cluster.exit_codes().keys(), 60), cluster.timeline()


@pytest.mark.parametrize("backend", EVERY_BACKEND)
@pytest.mark.parametrize("kind", FAULTS)
def test_the_time_lost_runs_from_the_fault_to_the_next_progress(backend, kind):
    conf = {"hang_timeout": "20"} if kind is FaultKind.HANG_WORKER else {}
    with punctual_cluster(JobSpec(backend, 1, 2, 1, conf, collectives_hang=True)) as cluster:
        start(cluster, "AB", A=SLOW_START, B=SLOW_START)
        cluster.advance(3)
        survivors = "A" if kind is FaultKind.POWER_OFF else "AB"
        lost_s = interrupt(cluster, Fault(kind, "B", 1800 if conf else 0), survivors)
        [(total_s, noticing_s, regrouping_s, starting_s)] = logged_losses(cluster, "A")
        assert total_s == pytest.approx(lost_s, abs=ERROR_S)
        assert total_s == pytest.approx(noticing_s + regrouping_s + starting_s, abs=0.2)
        assert starting_s == pytest.approx(SLOW_START.start_s, abs=ERROR_S)
        if kind is FaultKind.HANG_WORKER:
            assert noticing_s >= 20 - ERROR_S


@pytest.mark.ci
def test_a_newcomer_knows_the_total_of_the_job():
    with punctual_cluster(JobSpec(C10D, 2, 2, 2)) as cluster:
        start(cluster, "AB", "S", A=SLOW_START)
        cluster.advance(3)
        lost_s = interrupt(cluster, Fault(FaultKind.FAIL_WORKER, "B"), "AB")
        lost_s += interrupt(cluster, Fault(FaultKind.POWER_OFF, "B"), "AS")
        finish(cluster, "AS")
        for node in "AS":
            assert float(logged_total(cluster, node)) == pytest.approx(lost_s, abs=2 * ERROR_S)


@pytest.mark.ci
def test_a_round_that_fails_while_it_starts_belongs_to_the_interruption():
    with punctual_cluster(JobSpec(ETCD3, 2, 2, 2)) as cluster:
        start(cluster, "AB", A=SLOW_START, B=SLOW_START)
        cluster.advance(3)
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "B"))
        cluster.advance(7)
        lost_s = 7 + interrupt(cluster, Fault(FaultKind.FAIL_WORKER, "B"), "AB")
        [(total_s, *_)] = logged_losses(cluster, "A")
        assert "time lost before round 3" in log_of(cluster, "A")
        assert total_s == pytest.approx(lost_s, abs=ERROR_S)


@pytest.mark.ci
@with_rare_polls
def test_the_absence_of_a_node_is_no_loss_while_the_others_train():
    with punctual_cluster(JobSpec(ETCD3, 1, 2, conf={"outage_timeout": "10"})) as cluster:
        start(cluster, "AB")
        cluster.advance(3)
        interrupt(cluster, Fault(FaultKind.ISOLATE, "B", 150), "A")
        seconds_until_training(cluster, "AB")
        cluster.advance(6)
        finish(cluster, "AB")
        lost_s = sum(total_s for total_s, *_ in logged_losses(cluster, "A"))
        assert lost_s < 75
        for node in "AB":
            assert float(logged_total(cluster, node)) == pytest.approx(lost_s, abs=ERROR_S)


def test_without_a_hook_the_log_gives_a_lower_bound_and_says_what_is_missing():
    with punctual_cluster(JobSpec(ETCD3, 1, 2, conf={"hook": "false"})) as cluster:
        start(cluster, "AB", A=SLOW_START)
        lost_s = interrupt(cluster, Fault(FaultKind.POWER_OFF, "B"), "A")
        finish(cluster, "A")
        line = r"round 2: at least (\S+) s \(heartbeat timeout [^)]*\).*noticing.*starting"
        logged_s = float(re.search(line, log_of(cluster, "A"))[1])
        assert 5 < logged_s < lost_s
        assert float(logged_total(cluster, "A").removeprefix("at least ")) == pytest.approx(logged_s, abs=0.2)
        assert logged_total(cluster, "A").startswith("at least")
