"""A node that completes no unit takes part in a regrouping, and must not end it before the members are back."""

import pytest

from rallypoint.testing import Fault, FaultKind, JobSpec, Settle, Start, Wait
from rallypoint.testing.campaign import simulate
from rallypoint.testing.schedule import Schedule


@pytest.mark.ci
@pytest.mark.parametrize("seed", range(8))
def test_members_that_are_cut_off_while_they_regroup_for_it_keep_their_workers(seed):
    conf = {"last_call_timeout": "1", "ports": "29500-29503", "node_unit": "2", "outage_timeout": "40"}
    cuts = (Fault(FaultKind.CUT_STORE, name, 12) for name in "AB")
    steps = Start("A"), Start("B"), Settle(), Start("S"), Settle(), Wait(3), *cuts, Settle(), Wait(3)
    assert simulate(Schedule(JobSpec("rallypoint-etcd-v2", 2, 4, 3, conf, seed=seed), steps)) is None
