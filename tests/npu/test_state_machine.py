"""The state machine of the rendezvous with NPU workers: it holds as ``rallypoint check`` runs it, and it can fail."""

import re

import pytest
from planted_machines import PLANTED_RANKS, find_failure, invariant_that_failed, with_bug
from samples import slow_except

from rallypoint.cli.check.devices import find_devices
from rallypoint.cli.check.stateful import check_machine, validate_machine
from rallypoint.testing.handlers.events import Gathered
from rallypoint.testing.handlers.machines import MACHINES, EtcdMachine
from rallypoint.testing.handlers.session import open_session

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("name", slow_except(MACHINES, "rallypoint-etcd3"))
def test_the_machine_holds_with_npu_workers(cann, name, monkeypatch):
    monkeypatch.setenv("RALLYPOINT_EMULATED_START", "0")
    [row] = check_machine(name, 1, 0, find_devices("npu", cann.devices)).rows
    assert row.verdict == "holds", row.detail
    assert int(re.search(r"(\d+) hccl groups", row.size)[1]) >= 2


@pytest.mark.slow
def test_the_machine_holds_on_a_tcpstore_with_npu_workers(cann):
    [row] = validate_machine("rallypoint-c10d", 1, 0, find_devices("npu", cann.devices)).rows
    assert row.verdict == "holds", row.detail


def test_nodes_have_several_workers_up_to_the_devices_of_the_machine(cann):
    with open_session(EtcdMachine.backend, "", "npu", cann.environment, max_nodes=cann.devices) as session:
        state = EtcdMachine(session)
        state.run_begins(nnodes=(2, 2), late_nodes=0, then="complete a round", workers=4)
        state.world_size_agrees()
        rows = state.cluster.history.of(Gathered)[-1].results[0].outcome["rows"][0]
        state.teardown()
    assert [rank for _, rank, _ in rows] == list(range(cann.devices))


@pytest.mark.parametrize("planted", slow_except(PLANTED_RANKS, PLANTED_RANKS[0]), ids=lambda planted: planted[0])
def test_a_wrong_rank_or_world_size_is_found_with_npu_workers(cann, planted):
    bug, invariant = planted
    found = find_failure(with_bug(EtcdMachine, bug), "real", device="npu", environment=cann.environment)
    assert invariant_that_failed(found) == invariant
