"""The relations between the time limits hold for all values of the options, also between nodes whose options differ."""

import pytest
from hypothesis import given

from rallypoint.cli.check.contracts import check_contracts
from rallypoint.impl.core.options import DEFAULTS
from rallypoint.model.agent.job.limits import DEFAULT_LIMITS
from rallypoint.model.agent.workers.hangs import SAMPLE_INTERVAL_S
from rallypoint.spec.sources import ROOT
from rallypoint.testing.contracts import limits
from rallypoint.testing.contracts.contract import contracts_of
from tools.node_life import limits_table, phase_diagram


@pytest.mark.parametrize("contract", contracts_of(limits), ids=lambda contract: contract.name)
def test_the_relation_holds(contract):
    given(**contract.arguments)(contract.check)()


@pytest.mark.ci
def test_check_runs_the_contracts_and_names_a_broken_one(monkeypatch):
    assert [row.verdict for row in check_contracts(1, 0).rows] == ["holds"]
    monkeypatch.setattr(limits, "roll_call_delay_s", lambda rank, nodes: 1000)
    [row] = check_contracts(1, 0).rows
    assert row.verdict == "violated"
    assert row.detail.startswith("every member calls the roll within the grace period: ")
    assert "nodes=1" in row.detail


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
