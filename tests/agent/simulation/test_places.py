"""Who keeps a place in the job, who loses it, and how such a node ends. All times are simulated."""

import pytest
from samples import slow_except
from scripted_jobs import with_rare_polls
from watched_job import C10D, ETCD3, LIFETIME_S, SHORT, Job, both, on_etcd

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec
from rallypoint.testing.simulation import SimulatedCluster

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("fault", [None, FaultKind.LOSE_REPLY, FaultKind.REJECT])
def test_a_member_that_reads_the_success_of_a_later_round_exits_with_0_although_the_store_ends(fault):
    with Job(C10D, 2, 3, hangs=True) as job:
        job.start_node("A")
        job.start_node("B")
        job.start_node("C", NodeSpec(stop_s=20))
        job.trains("ABC", 10)
        job.hit(FaultKind.PAUSE, "C", 20)
        job.trains("AB", 15)
        job.inject(Fault(FaultKind.BLOCK, "A", 15, at_request=1, within="conclude"))
        if fault is not None:
            job.hit(fault, "C", 1, at_request=1, within="read_roster")
        job.finish_training()
        job.ends(60, A=0, B=0, C=0)
        assert not job.is_armed


def test_a_surplus_standby_outlasts_a_takeover_that_is_longer_than_its_join_timeout():
    with Job(ETCD3, 2, 2, join_timeout="30", **SHORT).started("AB", "STU") as job:
        job.hit(FaultKind.POWER_OFF, "AB")
        job.advance(LIFETIME_S + 20)
        job.finish_training()
        job.ends(10, S=0, T=0, U=0)


@pytest.mark.parametrize(("gap_s", "warns"), [(20, False), (900, True)])
@with_rare_polls
def test_a_finished_node_that_is_cut_off_as_the_job_ends_exits_with_0(gap_s, warns):
    with Job(C10D, 2, 2) as job:
        job.start_node("A", NodeSpec(finish_s=5))
        job.start_node("B")
        job.trains("AB", 10)
        job.finish_training()
        job.advance(2)
        job.hit(FaultKind.ISOLATE, "B", gap_s)
        job.ends(min(gap_s, 320) + 10, A=0, B=0)
        job.says("B", "the job's outcome is unknown" if warns else "the job has succeeded")


@on_etcd
@pytest.mark.parametrize(("high", "standbys"), [(1, ""), (2, ""), (1, "S")])
def test_a_node_that_has_succeeded_alone_waits_for_its_store_only_if_a_standby_would_repeat_the_work(
    backend, high, standbys
):
    with Job(backend, 1, high).started("A", standbys) as job:
        job.advance(10)
        job.hit(FaultKind.ISOLATE, "A", 60)
        job.finish_training()
        job.ends(80 if standbys else 30, A=0, **dict.fromkeys(standbys, 0))
        job.says("A", "the job has succeeded")
        assert job.rounds() == 1


@on_etcd
def test_a_node_that_has_taken_over_a_job_records_its_success_for_the_node_that_it_replaced(backend):
    with Job(backend, 1, 1, **SHORT).started("A", "S") as job:
        job.hit(FaultKind.ISOLATE, "A", 200)
        job.trains("S", 150)
        job.hit(FaultKind.ISOLATE, "S", 25)
        job.finish_training()
        job.ends(300, A=0, S=0)
        assert job.rounds() == 2


def test_a_standby_that_is_cut_off_as_it_reads_the_outcome_waits_while_the_store_may_be_there():
    with Job(C10D, 2, 2) as job:
        job.start_node("A", NodeSpec(finish_s=5))
        job.start_node("B")
        job.trains("AB", 10)
        job.start_node("S")
        job.advance(3)
        job.finish_training()
        job.advance(2)
        job.hit(FaultKind.ISOLATE, "B", 20)  # The store's host stays for this node.
        job.hit(FaultKind.REJECT, "S", 9, at_request=1, within="ShutOut")
        job.ends(40, A=0, B=0, S=0)
        assert len(job.struck) == 2


@pytest.mark.parametrize("stall_s", slow_except([7.5, 8.3, 9, 9.7, 15], 9))
def test_a_stall_of_etcd_restarts_nobody(stall_s):
    with Job(ETCD3, 1, 4, last_call_timeout="5") as job:
        for name in "ABCD":
            job.start_node(name)
            job.advance(0.8)
        job.trains("ABCD", 10)
        for _ in range(3):
            job.inject(Fault(FaultKind.STORE_PAUSE, seconds=stall_s))
            job.advance(stall_s + 21)
        assert (job.rounds(), job.training_nodes()) == (1, list("ABCD")), job.timeline()


@both
def test_the_others_keep_their_workers_while_those_of_a_leaving_node_still_run(backend):
    with Job(backend, 1, 2).started("AB", stop_s=20) as job:
        job.hit(FaultKind.TERMINATE, "B")
        job.advance(19)
        assert all(worker.is_running for worker in job.workers()), job.timeline()
        job.trains("A", 25)


@both
def test_a_host_that_keeps_being_killed_uses_up_the_restarts(backend):
    with Job(backend, 2, 2, 1).started("AB") as job:
        for old, new in ("BC", "CD", "DE"):
            job.hit(FaultKind.KILL, old)
            job.start_node(new, NodeSpec(host="B"))
            job.trains(["A", new], 15)
        job.says("A", "the same host keeps being lost (restart 1)")
        job.hit(FaultKind.KILL, "E")
        job.ends(5, A=1)


@with_rare_polls
def test_occasional_kills_of_one_host_stay_free():
    with Job(ETCD3, 1, 2, keep_alive_ttl="300").started("AB") as job:
        for old, new in ("BC", "CD", "DE", "EF"):
            if old != "B":
                job.advance(460)
            job.hit(FaultKind.KILL, old)
            job.start_node(new, NodeSpec(host="B"))
            job.trains(["A", new], 15)


@both
def test_an_elastic_job_without_restarts_goes_on_without_a_host_that_keeps_being_killed(backend):
    with Job(backend, 1, 2).started("AB") as job:
        for old, new in ("BC", "CD", "DE"):
            job.trains(["A", old], 15)
            job.hit(FaultKind.KILL, old)
            job.trains("A", 5)
            job.start_node(new, NodeSpec(host="B"))
        rounds = job.rounds()
        job.ends(5, E=1)
        job.says("E", "was lost 3 times or more")
        assert (job.rounds(), job.training_nodes()) == (rounds, ["A"])


@pytest.mark.parametrize("backend", [C10D, ETCD3, "rallypoint-etcd", "rallypoint-etcd-v2"])
def test_a_job_grows_and_shrinks_in_whole_units(backend):
    with Job(backend, 2, 4, node_unit="2").started("AB", "C") as job:
        job.advance(30)
        assert (job.rounds(), job.training_nodes()) == (1, ["A", "B"]), job.timeline()
        job.start_node("D")
        job.trains("ABCD", 10)
        job.hit(FaultKind.KILL, "B")
        job.trains("AC", 10)
        job.hit(FaultKind.KILL, "D")
        job.advance(40)
        assert (job.rounds(), job.training_nodes()) == (3, ["A", "C"]), job.timeline()
        job.start_node("E")
        job.advance(10)
        job.hit(FaultKind.KILL, "C")
        job.trains("AE", 10)
        job.start_node("F")
        job.advance(10)
        job.finish_training()
        job.ends(10, A=0, E=0, F=0)


@pytest.mark.parametrize(("node", "within"), [("A", "coordinate"), ("S", "wait_for_turn")])
def test_no_lost_reply_in_a_restart_gives_a_members_place_to_a_standby(node, within):
    for request in range(1, 11):
        with Job(C10D, 2, 2, 1).started("AB", "S") as job:
            job.hit(FaultKind.LOSE_REPLY, node, at_request=request, within=within)
            job.hit(FaultKind.FAIL_WORKER, "B")
            job.advance(1)
            job.trains("AB", 10)


def test_a_standby_that_has_only_just_come_leaves_the_members_their_places_after_the_store_is_lost():
    with Job(C10D, 2, 2).started("AB", stop_s=5, workers=2) as job:
        job.start_node("S")
        job.advance(0.5)
        job.hit(FaultKind.KILL, "A")
        job.start_node("R", NodeSpec(host="A"))
        job.advance(1)
        job.trains("RB", 20)


@pytest.mark.parametrize("seconds", slow_except([7, 12, 19], 12))
def test_nodes_that_are_cut_off_together_are_not_lost_one_by_one(seconds):
    with Job(C10D, 3, 4) as job:
        for name in "ABCD":
            job.start_node(name)
            job.advance(0.4)
        job.trains("ABCD", 10)
        for _ in range(3):
            job.hit(FaultKind.CUT_STORE, "BCD", seconds)
            job.advance(seconds + 20.5)
        assert (job.rounds(), job.training_nodes()) == (1, list("ABCD")), job.timeline()


@pytest.mark.parametrize("seed", range(2))
def test_a_newcomer_does_not_stand_in_for_a_member_that_is_between_two_leases(seed):
    with SimulatedCluster(JobSpec(ETCD3, 1, 3, 1, {"last_call_timeout": "1"}, True, seed)) as job:
        job.start_node("A")
        job.start_node("B", NodeSpec(stop_s=2))
        job.advance(3)
        job.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        job.advance(1)
        job.start_node("C")
        job.inject(Fault(FaultKind.PAUSE, "B", 0.5, at_request=2, within="next_rendezvous"))
        job.advance(5)
        assert sorted(worker.node for worker in job.workers()) == list("AABBC"), job.timeline()
