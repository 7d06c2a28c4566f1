"""Whole jobs check what ``next_rendezvous`` returns, whatever happens to the workers afterwards."""

import itertools
import runpy
from contextlib import ExitStack
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from torch.distributed import HashStore
from torch.distributed.elastic.rendezvous import RendezvousInfo, RendezvousStoreInfo, rendezvous_handler_registry

from rallypoint.testing import Fault, FaultKind, JobSpec, NodeSpec, Outcome, RealCluster, Settle, Start, Wait, Worker
from rallypoint.testing.agent.invariants.history import History, Incident, Node
from rallypoint.testing.agent.invariants.promises.any_rendezvous import INVARIANTS
from rallypoint.testing.agent.jobs.joins import record_joins
from rallypoint.testing.agent.run import JobRun
from rallypoint.testing.simulation import SimulatedCluster

EXAMPLE = runpy.run_path(str(Path(__file__).parents[3] / "examples/sqlite_backend/sqlite_backend.py"))
LONG_S = 300
START = Start("A"), Start("B"), Settle()
FAILURE = Fault(FaultKind.FAIL_WORKER, "B")


class Job:
    """The history of a job with the nodes A, B and C, which a test makes up."""

    def __init__(self, max_restarts=1):
        self.joins, self.workers = [], []
        self.cluster = SimpleNamespace(
            job=JobSpec("foreign", 2, 3, max_restarts),
            joins=lambda: self.joins,
            workers=lambda: self.workers,
            exit_codes=dict,
            training_nodes=list,
            store_node=None,
            slack_s=0,
            now=20,
        )
        self.history = History(self.cluster, {name: Node(NodeSpec(), 0, name) for name in "ABC"})

    def join(self, node, store, rank, world_size=2, port=1, span=(0, 1)):
        info = RendezvousInfo(store, rank, world_size, RendezvousStoreInfo("host", port))
        handler = SimpleNamespace(next_rendezvous=lambda: info, get_backend=lambda: "foreign")
        record_joins(handler, node, iter(span).__next__, self.joins.append)
        assert handler.next_rendezvous() is info

    def run_workers(self, start, end, *outcomes, restarts=0, connect=True):
        for rank, (node, outcome) in enumerate(zip("AB", outcomes, strict=True)):
            numbers = {"RANK": rank, "GROUP_RANK": rank, "WORLD_SIZE": 2, "GROUP_WORLD_SIZE": 2}
            worker = Worker(node, rank, {**numbers, "TORCHELASTIC_RESTART_COUNT": restarts}, start)
            worker = replace(worker, connected_at=start, token=f"token {start}") if connect else worker
            self.workers.append(replace(worker, ended_at=end, outcome=outcome))

    def strike(self, time, kind, node):
        self.history.incidents.append(Incident(time, Fault(kind, node)))
        if kind is FaultKind.KILL:
            self.history.nodes[node].lost_at = time

    def exit(self):
        self.history.nodes["A"].exited_at, self.history.nodes["A"].exit_code = 20, 1

    def violated(self):
        self.history.update_groups()
        return [name for name, invariant in INVARIANTS.items() if list(invariant(self.history))]


@pytest.mark.parametrize(
    ("second", "violated"),
    [
        ({"rank": 1}, []),
        ({"rank": 0}, ["RankUnique"]),
        ({"rank": 2}, ["RanksDense"]),
        ({"rank": 1, "port": 2}, ["OneAddress"]),
        ({"rank": 1, "world_size": 3}, ["WorldAgree"]),
        ({"rank": 1, "world_size": 4}, ["WorldAgree", "WorldBounds"]),
    ],
)
def test_a_wrong_result_is_found_without_any_worker(second, violated):
    job, store = Job(), HashStore()
    job.join("A", store, 0)
    job.join("B", store, **second)
    assert job.violated() == violated


def test_a_result_that_is_recorded_late_still_connects_its_round():
    job, store = Job(), HashStore()
    for node, rank in ("A", 0), ("B", 1), ("C", 0):
        job.join(node, store, rank, 3)
    late = job.joins.pop(1)
    assert job.violated() == []
    job.joins.append(late)
    assert job.violated() == ["RankUnique"]


def test_a_node_that_returns_late_is_not_taken_for_a_member_of_the_next_round():
    job, first, second = Job(), HashStore(), HashStore()
    job.join("A", first, 0)
    job.join("A", second, 0, span=(2, 3))
    job.join("C", second, 1, span=(0, 3))
    job.join("B", first, 1, span=(0, 4))
    assert job.violated() == []
    assert job.history.ledger.tally.checked("RankUnique") == 2


def test_a_handler_may_keep_its_store():
    job, store = Job(), HashStore()
    for node, rank, span in ("A", 0, (0, 1)), ("B", 1, (0, 1)), ("B", 0, (2, 3)), ("A", 1, (2, 3)):
        job.join(node, store, rank, span=span)
    assert job.violated() == []


@pytest.mark.parametrize(
    ("faults", "max_restarts", "violated"),
    [
        ([(5, FaultKind.FAIL_WORKER, "B")], 1, ["JobRecovers"]),
        ([(5, FaultKind.KILL, "B")], 1, ["JobRecovers"]),
        ([(5, FaultKind.FAIL_WORKER, "B")], 0, []),
        ([(5, FaultKind.KILL, "B"), (5, FaultKind.KILL, "C")], 1, []),
        ([(5, FaultKind.FAIL_WORKER, "B"), (9, FaultKind.KILL, "B")], 1, []),
        ([(5, FaultKind.FAIL_WORKER, "B"), (9, FaultKind.LOSE_REPLY, "A")], 1, []),
    ],
    ids=["failure", "loss", "no restart left", "too few nodes", "loss during the rendezvous", "lost reply"],
)
def test_a_job_may_end_only_for_a_cause(faults, max_restarts, violated):
    job = Job(max_restarts)
    job.run_workers(1, 5, Outcome.LOST_PEER, Outcome.STOPPED)
    for fault in faults:
        job.strike(*fault)
    job.exit()
    assert job.violated() == violated


@pytest.mark.parametrize(("peer", "violated"), [(Outcome.LOST_PEER, ["JobRecovers"]), (Outcome.STOPPED, [])])
def test_workers_that_cannot_reach_their_living_peers_do_not_excuse_the_end(peer, violated):
    job = Job()
    job.run_workers(1, 5, Outcome.LOST_PEER, Outcome.FAILED)
    job.strike(5, FaultKind.FAIL_WORKER, "B")
    job.run_workers(6, 9, Outcome.LOST_PEER, peer, restarts=1, connect=False)
    job.exit()
    assert job.violated() == violated


def test_a_job_that_is_told_to_finish_must_still_form_its_group():
    job = Job()
    job.run_workers(1, 5, Outcome.LOST_PEER, Outcome.FAILED)
    job.history.finishing_since, job.cluster.now = 6, 1000
    assert job.violated() == ["JobRecovers"]


@pytest.mark.parametrize(("first_ends_at", "violated"), [(None, ["JobRecovers"]), (5, [])])
def test_a_job_must_not_stay_split_into_two_groups(first_ends_at, violated):
    job = Job()
    job.run_workers(1, first_ends_at, *[first_ends_at and Outcome.STOPPED] * 2)
    job.run_workers(2, None, None, None)
    job.cluster.now, job.cluster.training_nodes = 1000, lambda: ["A", "B"]
    assert job.violated() == violated


def test_a_simulated_job_checks_the_results_of_each_round():
    with SimulatedCluster(JobSpec("rallypoint-c10d", 2, 2, 1)) as cluster:
        run = JobRun(cluster, policies=False)
        assert run.play((*START, FAILURE, Settle())) is None
    assert run.history.ledger.tally.checked("RankUnique") == 2


@pytest.fixture
def spoil_second_round(monkeypatch, tmp_path):
    """Return a function that starts a real job, changes its later results, and lets a worker fail."""

    def start(spoil):
        def create_handler(parameters):
            handler, calls = EXAMPLE["create_sqlite_handler"](parameters), itertools.count()
            right = handler.next_rendezvous
            handler.next_rendezvous = lambda: spoil(right()) if next(calls) else right()
            return handler

        monkeypatch.setitem(rendezvous_handler_registry._registry, "sqlite", create_handler)
        cluster = clusters.enter_context(RealCluster(JobSpec("sqlite", 2, 2, 1, {"folder": str(tmp_path)})))
        run = JobRun(cluster, policies=False)
        for step in (*START, FAILURE):
            run.perform(step)
        return run

    with ExitStack() as clusters:
        yield start


@pytest.mark.ci
def test_a_real_job_finds_two_nodes_with_rank_0_in_its_second_round(spoil_second_round):
    run = spoil_second_round(lambda info: RendezvousInfo(info.store, 0, info.world_size, info.bootstrap_store_info))
    assert run.cluster.wait_until(lambda: len(run.cluster.joins()) == 4, LONG_S), run.cluster.timeline()
    assert run.play([Wait(0)]).invariant == "RankUnique"


@pytest.mark.ci
def test_a_real_job_whose_nodes_get_different_stores_does_not_recover(spoil_second_round):
    def give_own_store(info):
        (store := HashStore()).set_timeout(timedelta(seconds=0.1))  # Each agent waits in vain for the other.
        return RendezvousInfo(store, info.rank, info.world_size, info.bootstrap_store_info)

    violation = spoil_second_round(give_own_store).play([Settle()])
    assert violation.summary.startswith("JobRecovers: the job has ended without a group")
