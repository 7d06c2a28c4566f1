"""A node that completes no unit takes part in a regrouping, and must not end it before the members are back."""

import pytest

from rallypoint.testing import Fault, FaultKind, JobSpec, Settle, Start, Wait
from rallypoint.testing.agent.campaign import simulate
from rallypoint.testing.schedule import Schedule


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(7))
@pytest.mark.parametrize(("members", "standbys"), [("AB", "S"), ("ABC", "ST")])
def test_members_that_are_cut_off_while_they_regroup_keep_their_workers(members, standbys, seed):
    unit = len(members)
    conf = {"last_call_timeout": "1", "ports": "29500-29503", "node_unit": str(unit), "outage_timeout": "40"}
    cuts = (Fault(FaultKind.CUT_STORE, name, 12) for name in members)
    steps = *map(Start, members), Settle(), *map(Start, standbys), Settle(), Wait(3), *cuts, Settle(), Wait(3)
    assert simulate(Schedule(JobSpec("rallypoint-etcd-v2", unit, 2 * unit, 3, conf, seed=seed), steps)) is None
