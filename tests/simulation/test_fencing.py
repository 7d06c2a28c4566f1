"""One round at a time, and no healthy job lost to a fault that passes. All times are those of the simulated clock."""

from itertools import combinations

import pytest

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec
from rallypoint.testing.simulation import BACKENDS, SimulatedCluster
from rallypoint.testing.simulation.workers import WorkerProcesses

C10D, ETCD3 = "rallypoint-c10d", "rallypoint-etcd3"
both = pytest.mark.parametrize("backend", [C10D, ETCD3])
on_etcd = pytest.mark.parametrize(
    "backend", [ETCD3, *(pytest.param(f"rallypoint-{name}", marks=pytest.mark.ci) for name in ("etcd", "etcd-v2"))]
)
on_all = pytest.mark.parametrize("backend", BACKENDS)
SHORT = {"outage_timeout": "40"}
LIFETIME_S = 40 + 30 + 2
ONE_STORE_PORT = "29500-29501"
"""The other one is the liveness port."""
pytestmark = pytest.mark.ci


class Job(SimulatedCluster):
    def __init__(self, backend, low, high, restarts=0, hangs=False, **conf):
        conf = {"last_call_timeout": "2", **conf}
        super().__init__(JobSpec(backend, low, high, restarts, conf, collectives_hang=hangs))

    def started(self, members, standbys="", **spec):
        for name in members:
            self.start_node(name, NodeSpec(**spec))
        self.trains(members, 10)
        for name in standbys:
            self.start_node(name)
        self.advance(5)
        return self

    def trains(self, nodes, within_s):
        assert self.wait_until(lambda: self.training_nodes() == list(nodes), within_s), self.timeline()

    def ends(self, within_s, **codes):
        self.wait_until(lambda: codes.keys() <= self.exit_codes().keys(), within_s)
        assert {node: self.exit_codes().get(node) for node in codes} == codes, self.timeline()
        assert self.world.crashes == []

    def hit(self, kind, nodes, seconds=0, **more):
        for node in nodes:
            self.inject(Fault(kind, node, seconds, **more))

    def rounds(self):
        return len({worker.environment["RALLYPOINT_ROUND"] for worker in self.workers()})

    def says(self, node, text):
        assert any(text in line.text for line in self.logs() if line.node == node), self.timeline()

    def overlaps(self):
        """Return the pairs of workers of different rounds that were alive at the same time."""
        return [
            (a, b)
            for a, b in combinations(self.workers(), 2)
            if a.environment["RALLYPOINT_ROUND"] != b.environment["RALLYPOINT_ROUND"]
            and (a.ended_at is None or a.ended_at > b.started_at)
        ]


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
def test_the_only_port_is_not_opened_again_while_a_member_behind_a_firewall_has_workers(backend):
    with Job(backend, 1, 2, hangs=True, ports=ONE_STORE_PORT, **SHORT).started("AB") as job:
        job.hit(FaultKind.REJECT, "B", 500)
        job.trains("A", LIFETIME_S + 20)
        assert not job.overlaps(), job.timeline()


@on_all
@pytest.mark.parametrize("loss", [FaultKind.KILL, FaultKind.KILL_AGENT])
def test_a_surviving_member_needs_no_word_of_the_killed_one(backend, loss):
    with Job(backend, 1, 2, hangs=True).started("AB") as job:
        job.hit(loss, "B")
        job.trains("A", 3)


@on_all
@pytest.mark.parametrize("loses_guard", [False, True])
def test_the_word_of_a_guard_frees_the_only_port(backend, loses_guard):
    with Job(backend, 1, 2, ports=ONE_STORE_PORT).started("AB") as job:
        if loses_guard:
            job.hit(FaultKind.KILL_GUARD, "B")
            job.advance(2)
        job.hit(FaultKind.KILL_AGENT, "B")
        job.trains("A", 3)
        assert not job.overlaps(), job.timeline()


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
def test_a_job_resumes_after_a_longer_outage_without_using_a_restart(backend):
    with Job(backend, 2, 2, **SHORT).started("AB") as job:
        job.hit(FaultKind.CUT_STORE, "AB", 100)
        job.advance(35)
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


def test_a_member_that_reads_the_success_of_a_later_round_exits_with_0_although_the_store_ends():
    with Job(C10D, 2, 3, hangs=True) as job:
        job.start_node("A")
        job.start_node("B")
        job.start_node("C", NodeSpec(stop_s=20))
        job.trains("ABC", 10)
        job.hit(FaultKind.PAUSE, "C", 20)
        job.trains("AB", 15)
        job.inject(Fault(FaultKind.BLOCK, "A", 15, at_request=1, within="conclude"))
        job.finish_training()
        job.ends(60, A=0, B=0, C=0)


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


def test_a_spare_standby_outlasts_a_takeover_that_is_longer_than_its_join_timeout():
    with Job(ETCD3, 2, 2, join_timeout="30", **SHORT).started("AB", "STU") as job:
        job.hit(FaultKind.POWER_OFF, "AB")
        job.advance(LIFETIME_S + 20)
        job.finish_training()
        job.ends(10, S=0, T=0, U=0)


def test_an_outage_timeout_above_the_join_timeout_is_obeyed():
    with Job(ETCD3, 2, 2, join_timeout="20", outage_timeout="60").started("AB") as job:
        job.hit(FaultKind.CUT_STORE, "AB", 40)
        job.advance(55)
        assert (job.rounds(), job.training_nodes()) == (1, ["A", "B"]), job.timeline()


def test_workers_that_the_guard_kills_after_a_suspend_cost_no_restart(monkeypatch):
    """The guard's clock goes on while the machine is suspended, and the agent's does not."""
    guards, limit_lifetime = [], WorkerProcesses.limit_lifetime

    def remember(processes, seconds):
        guards.append(processes)
        limit_lifetime(processes, seconds)

    monkeypatch.setattr(WorkerProcesses, "limit_lifetime", remember)
    with Job(ETCD3, 1, 1).started("A") as job:
        limit_lifetime(guards[-1], 0)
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


@pytest.mark.parametrize(("gap_s", "warns"), [(20, False), (900, True)])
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


@pytest.mark.parametrize("stall_s", [7.5, 8.3, 9, 9.7, 15])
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


def test_occasional_kills_of_one_host_stay_free():
    with Job(ETCD3, 1, 2, keep_alive_ttl="300").started("AB") as job:
        for old, new in ("BC", "CD", "DE", "EF"):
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
        job.says("E", "was lost 3 times or more within 15 minutes")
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


def test_the_time_down_includes_the_time_until_a_silent_node_was_noticed():
    with Job(C10D, 1, 2).started("AB") as job:
        job.hit(FaultKind.POWER_OFF, "B")
        job.trains("A", 15)
        job.says("A", "(no heartbeat); down 9.")


@pytest.mark.parametrize(("node", "within"), [("A", "coordinate"), ("S", "wait_for_turn")])
def test_no_lost_reply_in_a_restart_gives_a_members_place_to_a_standby(node, within):
    for request in range(1, 11):
        with Job(C10D, 2, 2, 1).started("AB", "S") as job:
            job.hit(FaultKind.LOSE_REPLY, node, at_request=request, within=within)
            job.hit(FaultKind.FAIL_WORKER, "B")
            job.advance(1)
            job.trains("AB", 10)


def test_members_keep_their_places_when_the_host_of_the_store_comes_back():
    with Job(C10D, 2, 2).started("AB", "S", stop_s=5, workers=2) as job:
        job.hit(FaultKind.KILL, "A")
        job.start_node("R", NodeSpec(host="A"))
        job.advance(1)
        job.trains("RB", 20)


def test_a_standby_that_has_only_just_come_leaves_the_members_their_places_after_the_store_is_lost():
    with Job(C10D, 2, 2).started("AB", stop_s=5, workers=2) as job:
        job.start_node("S")
        job.advance(0.5)
        job.hit(FaultKind.KILL, "A")
        job.start_node("R", NodeSpec(host="A"))
        job.advance(1)
        job.trains("RB", 20)


@pytest.mark.parametrize("seconds", [7, 12, 19])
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


@both
def test_a_blocked_agent_is_replaced_when_its_guard_has_killed_its_workers(backend):
    with Job(backend, 2, 2, hangs=True, **SHORT).started("AB", "S") as job:
        job.hit(FaultKind.BLOCK, "B", 500)
        job.trains("AS", LIFETIME_S + 15)
