"""The relations between the time limits hold for all values of the options, also between nodes whose options differ."""

import limit_contracts
import pytest
from contract import contracts_of
from hypothesis import given

from rallypoint.impl.core.options import DEFAULTS
from rallypoint.model.agent.job.limits import DEFAULT_LIMITS
from rallypoint.model.agent.workers.hangs import SAMPLE_INTERVAL_S
from rallypoint.spec.sources import ROOT
from tools.node_life import limits_table, phase_diagram


@pytest.mark.parametrize("contract", contracts_of(limit_contracts), ids=lambda contract: contract.name)
def test_the_relation_holds(contract):
    given(**contract.arguments)(contract.check)()


def test_a_broken_relation_is_found(monkeypatch):
    monkeypatch.setattr(limit_contracts, "roll_call_delay_s", lambda rank, nodes: 1000)
    with pytest.raises(AssertionError):
        limit_contracts.every_member_calls_the_roll_within_the_grace_period.try_cases(5, seed=0)


def test_the_manual_has_the_limits_and_phases_of_today():
    """``python -m tools.diagrams`` updates both."""
    assert (DEFAULT_LIMITS.outage_s, DEFAULT_LIMITS.last_call_s) == (
        DEFAULTS.outage_timeout,
        DEFAULTS.last_call_timeout,
    )
    assert limits_table() in (ROOT / "model/README.md").read_text()
    assert phase_diagram() in (ROOT / "model/agent/job/README.md").read_text()


def test_the_limits_of_workers_fit_what_they_wait_for():
    assert DEFAULT_LIMITS.stall_s < SAMPLE_INTERVAL_S
    assert DEFAULT_LIMITS.npu_recovery_s < DEFAULT_LIMITS.device_wait_s < DEFAULT_LIMITS.grace_s
    assert DEFAULT_LIMITS.leftover_idle_s > 2, "PyTorch's manager of shared memory waits so long before it cleans up"
