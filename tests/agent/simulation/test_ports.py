"""No round gets a port that an older worker may use, and nobody waits for a free one. All times are simulated."""

import pytest
from watched_job import C10D, ETCD3, LIFETIME_S, ONE_STORE_PORT, SHORT, Job, both, on_all

from rallypoint.testing.cluster import Fault, FaultKind, NodeSpec

pytestmark = pytest.mark.ci


@on_all
def test_the_only_port_is_not_opened_again_while_a_member_behind_a_firewall_has_workers(backend):
    with Job(backend, 1, 2, hangs=True, ports=ONE_STORE_PORT, **SHORT).started("AB") as job:
        job.hit(FaultKind.REJECT, "B", 500)
        job.trains("A", LIFETIME_S + 20)
        assert not job.overlaps(), job.timeline()


@on_all
@pytest.mark.parametrize("loses_guard", [False, True])
def test_the_only_port_is_free_once_the_guard_reports_that_the_workers_have_stopped(backend, loses_guard):
    with Job(backend, 1, 2, ports=ONE_STORE_PORT).started("AB") as job:
        if loses_guard:
            job.hit(FaultKind.KILL_GUARD, "B")
            job.advance(2)
        job.hit(FaultKind.KILL_AGENT, "B")
        job.trains("A", 3)
        assert not job.overlaps(), job.timeline()


@both
@pytest.mark.parametrize(("ports", "wait_s"), [("29500-29503", 0), ("29500", LIFETIME_S)])
def test_a_port_is_not_opened_again_while_a_stale_worker_may_use_it(backend, ports, wait_s):
    with Job(backend, 2, 2, ports=ports, **SHORT) as job:
        job.start_node("A")
        job.start_node("B", NodeSpec(start_s=25))
        job.advance(3)
        job.start_node("S", NodeSpec(start_s=30))
        job.advance(3)
        job.hit(FaultKind.PAUSE, "B", 500)
        job.trains("AS", wait_s + 45)
        assert not any(worker.token for worker in job.workers() if worker.node == "B"), job.timeline()
        assert all(a.environment["MASTER_PORT"] != b.environment["MASTER_PORT"] for a, b in job.overlaps())


def test_a_port_is_not_opened_again_by_a_host_that_comes_back_with_an_empty_store():
    with Job(C10D, 3, 3, 1, ports="29500-29503") as job:
        job.start_node("A")
        job.start_node("B")
        job.start_node("C", NodeSpec(start_s=10))
        job.advance(3)
        job.hit(FaultKind.PAUSE, "C", 500)
        job.hit(FaultKind.KILL, "A")
        job.start_node("D", NodeSpec(host="A"))
        job.start_node("S", NodeSpec(start_s=15))
        job.trains("DBS", 25)
        assert not any(worker.token for worker in job.workers() if worker.node == "C"), job.timeline()


def test_a_host_that_comes_back_uses_its_only_port_at_once_if_all_other_members_are_there():
    with Job(C10D, 3, 3, 1, ports="29500").started("ABC") as job:
        job.hit(FaultKind.KILL, "A")
        job.start_node("D", NodeSpec(host="A"))
        job.trains("DBC", 10)


@both
@pytest.mark.parametrize(("members", "after"), [("A", "S"), ("AB", "AS")])
def test_nobody_waits_for_the_workers_of_a_node_that_gives_its_place_to_a_standby(backend, members, after):
    with Job(backend, len(members), len(members), 2, ports="29500").started(members, "S") as job:
        job.hit(FaultKind.FAIL_WORKER, members[-1])
        job.advance(4)
        job.hit(FaultKind.FAIL_WORKER, members[-1])
        job.trains(after, 2)


def test_a_node_that_is_left_over_by_node_unit_does_not_delay_a_host_that_comes_back():
    with Job(C10D, 2, 4, 1, node_unit="2").started("ABCD", "S") as job:
        job.hit(FaultKind.POWER_OFF, "CD")
        job.trains("AB", 30)
        job.advance(5)
        job.hit(FaultKind.KILL, "A")
        job.start_node("E", NodeSpec(host="A"))
        job.trains("EB", 15)


def test_a_round_that_breaks_before_it_has_a_port_does_not_make_the_next_one_wait_for_it():
    with Job(ETCD3, 2, 2, 1, ports="29500").started("AB") as job:
        job.inject(Fault(FaultKind.CUT_STORE, "A", 12, at_request=1, within="open_store"))
        job.hit(FaultKind.FAIL_WORKER, "B")
        job.trains("AB", 20)
        job.says("B", "the rank exchange was interrupted")


@both
def test_one_port_is_used_again_at_once_when_all_workers_have_stopped(backend):
    with Job(backend, 1, 2, 1, ports="29500").started("AB") as job:
        job.hit(FaultKind.FAIL_WORKER, "B")
        job.advance(1)
        job.trains("AB", 3)
        job.hit(FaultKind.TERMINATE, "B")
        job.trains("A", 4)


@both
@pytest.mark.parametrize("seconds", [12, 100])
def test_nodes_that_have_trained_outlast_a_gap_to_rank_0(backend, seconds):
    with Job(backend, 2, 3, 1) as job:
        for name, rank in zip("ABC", "102", strict=True):
            job.start_node(name, rdzv_configs={"node_rank": rank})
        job.trains("BAC", 10)
        job.hit(FaultKind.CUT_PEER, "C", seconds, peer="B")
        job.hit(FaultKind.FAIL_WORKER, "A")
        job.advance(seconds)
        job.trains("BAC", 5)
