"""The state machine of the rendezvous with NPU workers: it holds as ``rallypoint check`` runs it, and it can fail."""

import re

import pytest
from planted_machines import PLANTED_RANKS, find_failure, invariant_that_failed, with_bug

from rallypoint.cli.check.devices import find_devices
from rallypoint.cli.check.stateful import check_machine
from rallypoint.testing.handlers.machine import MACHINES, EtcdMachine

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("name", MACHINES)
def test_the_machine_holds_with_npu_workers(cann, name):
    [row] = check_machine(name, 2, 0, find_devices("npu", cann.devices)).rows
    assert row.verdict == "holds", row.detail
    assert int(re.search(r"(\d+) hccl groups", row.size)[1]) >= 2


@pytest.mark.slow
@pytest.mark.parametrize(("bug", "invariant"), PLANTED_RANKS)
def test_a_wrong_rank_or_world_size_is_found_with_npu_workers(cann, bug, invariant):
    found = find_failure(with_bug(EtcdMachine, bug), device="npu", environment=cann.environment)
    assert invariant_that_failed(found) == invariant
