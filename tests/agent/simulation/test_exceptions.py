"""An exception excuses only what its fault explains. Each test forges a bug into the history of a correct job."""

import math
from dataclasses import replace

import pytest
from scripted_jobs import C10D, ETCD3

from rallypoint.testing.agent.invariants.catalog import POLICIES
from rallypoint.testing.agent.invariants.history import Incident
from rallypoint.testing.agent.run import replay
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, LogLine, NodeSpec
from rallypoint.testing.invariants.definition import Ledger
from rallypoint.testing.schedule import Schedule, Settle, Start, Wait
from rallypoint.testing.simulation import SimulatedCluster

pytestmark = pytest.mark.ci
FAULT_AT_S = 60


def history_of(backend, *steps, min_nodes=1, restarts=1):
    """A and B train, and S is a standby, when these steps begin shortly after ``FAULT_AT_S``."""
    job = JobSpec(backend, min_nodes, 2, restarts, {"last_call_timeout": "1"})
    start = Start("A"), Start("B"), Settle(), Start("S"), Wait(FAULT_AT_S)
    run, violation = replay(Schedule(job, (*start, *steps)), SimulatedCluster(job))
    assert violation is None
    return run.history


def history_without_b(backend):
    """B is healthy, but seems to be missing from the second round."""
    history = history_of(backend, Fault(FaultKind.FAIL_WORKER, "A"))
    history.rounds[1].workers_of("B")[0].node = "A"
    return history


def is_violated(invariant, history, *incidents):
    forged = replace(history, ledger=Ledger(), incidents=[*history.incidents, *incidents])
    forged.update_groups()
    return bool(list(POLICIES[invariant](forged)))


def test_only_a_long_and_recent_fault_of_a_member_or_the_store_excuses_its_absence():
    history = history_without_b(ETCD3)

    def is_excused(fault, time=FAULT_AT_S):
        return not is_violated("NoMemberLeftBehind", history, Incident(time, fault))

    assert is_excused(Fault(FaultKind.PAUSE, "B", 12))
    assert is_excused(Fault(FaultKind.REJECT, "B", 1))
    assert is_excused(Fault(FaultKind.STORE_FULL, seconds=12))
    assert not is_excused(Fault(FaultKind.PAUSE, "B", 1))
    assert not is_excused(Fault(FaultKind.PAUSE, "B", 12), time=5)
    assert not is_excused(Fault(FaultKind.PAUSE, "A", 12))
    assert not is_excused(Fault(FaultKind.SAVE, "B", 12))


def test_a_fault_of_the_stores_host_excuses_only_the_members_that_it_keeps_from_the_store():
    history = history_without_b(C10D)

    def is_excused(fault):
        return not is_violated("NoMemberLeftBehind", history, Incident(FAULT_AT_S, fault))

    assert is_excused(Fault(FaultKind.ISOLATE, "A", 12))
    assert is_excused(Fault(FaultKind.CUT_PEER, "A", 12, peer="B"))
    assert not is_excused(Fault(FaultKind.CUT_PEER, "A", 12, peer="S"))
    assert not is_excused(Fault(FaultKind.BLOCK, "A", 12))
    assert not is_excused(Fault(FaultKind.REJECT_LIVENESS, "A", 12))


@pytest.mark.parametrize("kind", [FaultKind.FAIL_WORKER, FaultKind.HANG_WORKER])
def test_only_a_second_failure_in_the_last_round_excuses_a_members_absence(kind):
    history = history_without_b(ETCD3)

    def is_excused(*times):
        return not is_violated("NoMemberLeftBehind", history, *(Incident(time, Fault(kind, "B")) for time in times))

    assert is_excused(-1, FAULT_AT_S)
    assert not is_excused(FAULT_AT_S)
    assert not is_excused(-2, -1)
    assert not is_excused(FAULT_AT_S, 10 * FAULT_AT_S)


def test_only_a_fault_that_can_cost_a_members_heartbeat_excuses_its_loss():
    history = history_of(ETCD3, Wait(15))
    history.cluster.logs = lambda: [LogLine(FAULT_AT_S + 10, "A", "lost host2")]

    def is_excused(fault, time=FAULT_AT_S):
        return not is_violated("NoNeedlessLoss", history, Incident(time, fault))

    assert is_excused(Fault(FaultKind.CUT_STORE, "B", 12))
    assert not is_excused(Fault(FaultKind.CUT_STORE, "B", 12), time=5)
    assert not is_excused(Fault(FaultKind.CUT_STORE, "S", 12))
    assert not is_excused(Fault(FaultKind.BLOCK, "B", 12))
    assert not is_excused(Fault(FaultKind.STORE_SLOW, seconds=12))


def keep_running(history, *names):
    for name in names:
        history.nodes[name].exited_at, history.nodes[name].exit_code = math.inf, None
    history.cluster.world.now += 5000


def test_a_new_host_that_has_served_the_last_round_must_exit():
    history = history_of(C10D, Fault(FaultKind.KILL, "A"), Start("R", NodeSpec(host="A")))
    assert history.nodes["R"].exit_code == 0
    keep_running(history, "R")
    assert is_violated("JobEnds", history)


def test_nodes_that_go_on_without_a_cut_off_node_must_exit_when_their_training_is_over():
    cut, failure = Fault(FaultKind.CUT_STORE, "B", 50), Fault(FaultKind.FAIL_WORKER, "B")
    history = history_of(ETCD3, cut, failure, restarts=0)
    assert history.nodes["A"].exit_code is not None
    keep_running(history, "A")
    assert is_violated("JobEnds", history)
