"""One round trains at a time, and no fault that passes stops healthy workers. All times are simulated."""

import pytest
from watched_job import C10D, ETCD3, LIFETIME_S, SHORT, Job, both, on_all, on_etcd

from rallypoint.testing.cluster import Fault, FaultKind, NodeSpec

pytestmark = pytest.mark.ci


@on_etcd
@pytest.mark.parametrize("fault", [FaultKind.CUT_STORE, FaultKind.PAUSE, FaultKind.POWER_OFF])
def test_standbys_take_over_only_after_the_workers_of_lost_members_have_stopped(backend, fault):
    with Job(backend, 2, 2, **SHORT).started("AB", "ST") as job:
        job.hit(fault, "AB", 500)
        job.advance(LIFETIME_S)
        assert job.rounds() == 1, job.timeline()
        job.trains("ST", 20)
        assert not job.overlaps(), job.timeline()


@on_etcd
@pytest.mark.parametrize("faults", [[FaultKind.REJECT], [FaultKind.REJECT_LIVENESS, FaultKind.CUT_STORE]], ids=str)
def test_members_behind_a_firewall_that_rejects_do_not_count_as_stopped(backend, faults):
    with Job(backend, 2, 2, **SHORT).started("AB", "ST") as job:
        for fault in faults:
            job.hit(fault, "AB", 500)
        job.advance(30)
        assert (job.rounds(), job.training_nodes()) == (1, ["A", "B"]), job.timeline()
        job.trains("ST", LIFETIME_S)
        assert not job.overlaps(), job.timeline()


@on_all
def test_a_rejected_liveness_port_restarts_nobody(backend):
    with Job(backend, 1, 2, **SHORT).started("AB", "S") as job:
        job.hit(FaultKind.REJECT_LIVENESS, "AB", 100)
        job.advance(110)
        assert (job.rounds(), job.training_nodes()) == (1, ["A", "B"]), job.timeline()


@on_all
@pytest.mark.parametrize("loss", [FaultKind.KILL, FaultKind.KILL_AGENT])
def test_a_survivor_does_not_wait_for_proof_that_the_killed_member_has_stopped(backend, loss):
    with Job(backend, 1, 2, hangs=True).started("AB") as job:
        job.hit(loss, "B")
        job.trains("A", 3)


@on_etcd
def test_a_standby_waits_for_the_lifetime_of_a_killed_container(backend):
    with Job(backend, 1, 1, **SHORT).started("A", "S") as job:
        job.hit(FaultKind.KILL, "A")
        job.advance(LIFETIME_S)
        assert job.rounds() == 1, job.timeline()
        job.trains("S", 20)


@on_etcd
def test_workers_end_with_an_agent_that_has_no_guard(backend):
    with Job(backend, 1, 1, **SHORT).started("A", "S") as job:
        job.hit(FaultKind.KILL_GUARD, "A")
        job.hit(FaultKind.KILL_AGENT, "A")
        job.advance(1)
        assert job.training_nodes() == []
        job.trains("S", LIFETIME_S + 20)


@on_all
def test_the_death_of_a_guard_restarts_nobody(backend):
    with Job(backend, 1, 2, **SHORT).started("AB", "S") as job:
        for _ in range(3):
            job.hit(FaultKind.KILL_GUARD, "ABS")
            job.advance(LIFETIME_S)
        assert (job.rounds(), job.training_nodes()) == (1, ["A", "B"]), job.timeline()
        job.finish_training()
        job.ends(10, A=0, B=0, S=0)


@on_etcd
@pytest.mark.parametrize("is_cut_off", [False, True])
def test_a_new_guard_stops_the_workers_of_a_paused_agent(backend, is_cut_off):
    with Job(backend, 1, 1, **SHORT).started("A", "S") as job:
        if is_cut_off:
            job.hit(FaultKind.CUT_STORE, "A", 500)
        job.hit(FaultKind.KILL_GUARD, "A")
        job.advance(20 if is_cut_off else 2)
        job.hit(FaultKind.PAUSE, "A", 500)
        job.trains("S", LIFETIME_S + 20)
        assert not job.overlaps(), job.timeline()


def test_two_rounds_run_if_a_guard_dies_while_its_agent_is_paused():
    """The manual lists this among the assumptions, and random jobs leave it out."""
    with Job(ETCD3, 1, 1, **SHORT).started("A", "S") as job:
        job.hit(FaultKind.PAUSE, "A", 500)
        job.hit(FaultKind.KILL_GUARD, "A")
        job.trains("S", LIFETIME_S + 20)
        assert job.overlaps(), job.timeline()


@on_etcd
def test_members_that_are_back_before_the_outage_timeout_go_on_although_standbys_wait(backend):
    with Job(backend, 2, 2, **SHORT).started("AB", "ST") as job:
        job.hit(FaultKind.CUT_STORE, "AB", 28)
        job.advance(150)
        assert (job.rounds(), job.training_nodes()) == (1, ["A", "B"]), job.timeline()
        job.finish_training()
        job.ends(10, A=0, B=0, S=0, T=0)


@on_etcd
@pytest.mark.parametrize("lead_s", [0, 5])
def test_a_job_resumes_after_a_longer_outage_without_using_a_restart(backend, lead_s):
    """The node that stops its workers first makes those of the other one fail, which has no restart left."""
    with Job(backend, 2, 2, **SHORT).started("AB") as job:
        job.hit(FaultKind.CUT_STORE, "A", 100)
        job.advance(lead_s)
        job.hit(FaultKind.CUT_STORE, "B", 100 - lead_s)
        job.advance(35 - lead_s)
        assert job.training_nodes() == ["A", "B"]
        job.advance(65)
        assert not any(worker.is_running for worker in job.workers())
        job.trains("AB", 20)
        job.finish_training()
        job.ends(10, A=0, B=0)


@on_etcd
def test_a_standby_that_hears_from_the_guard_of_the_only_member_does_not_wait(backend):
    with Job(backend, 1, 1).started("A", "S") as job:
        job.hit(FaultKind.KILL_AGENT, "A")
        job.trains("S", 13)


@on_etcd
def test_a_relaunch_on_the_machines_of_killed_nodes_does_not_wait(backend):
    with Job(backend, 2, 2).started("AB") as job:
        job.hit(FaultKind.KILL, "AB")
        job.start_node("C", NodeSpec(host="A"))
        job.start_node("D", NodeSpec(host="B"))
        job.trains("CD", 15)


@on_etcd
def test_a_relaunch_after_sigterm_does_not_wait(backend):
    with Job(backend, 2, 2).started("AB") as job:
        job.hit(FaultKind.TERMINATE, "AB")
        job.ends(5, A=1, B=1)
        job.start_node("C")
        job.start_node("D")
        job.trains("CD", 5)


def test_an_outage_timeout_above_the_join_timeout_is_obeyed():
    with Job(ETCD3, 2, 2, join_timeout="20", outage_timeout="60").started("AB") as job:
        job.hit(FaultKind.CUT_STORE, "AB", 40)
        job.advance(55)
        assert (job.rounds(), job.training_nodes()) == (1, ["A", "B"]), job.timeline()


@on_etcd
def test_workers_get_their_signal_if_a_newcomer_hangs_while_their_node_joins_again(backend):
    with Job(backend, 2, 4, node_unit=2, **SHORT).started("AB") as job:
        job.inject(Fault(FaultKind.BLOCK, "S", 2000, at_request=1, within="PublishOffer"))
        job.start_node("S")
        job.advance(LIFETIME_S)
        assert "sent SIGTERM" in job.timeline(), job.timeline()
        assert not job.overlaps(), job.timeline()


def test_workers_that_the_guard_kills_after_a_suspend_cost_no_restart():
    """The guard's clock goes on while the machine is suspended, and the agent's does not."""
    with Job(ETCD3, 1, 1).started("A") as job:
        job.agents["A"].suspended_s = 1000
        job.advance(5)
        assert (job.rounds(), job.training_nodes()) == (2, ["A"]), job.timeline()


def test_a_job_that_no_other_node_can_join_keeps_its_workers_while_its_agent_is_paused():
    with Job(C10D, 1, 1, **SHORT) as job:
        job.start_node("A", run_id="none")
        job.trains("A", 10)
        job.hit(FaultKind.PAUSE, "A", 200)
        job.advance(210)
        assert (job.rounds(), job.training_nodes()) == (1, ["A"]), job.timeline()


@both
def test_a_blocked_agent_is_replaced_when_its_guard_has_killed_its_workers(backend):
    with Job(backend, 2, 2, hangs=True, **SHORT).started("AB", "S") as job:
        job.hit(FaultKind.BLOCK, "B", 500)
        job.trains("AS", LIFETIME_S + 15)
