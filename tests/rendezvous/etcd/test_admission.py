"""A node's keep-alive expires just as the leader admits the node to a round that is not full."""

from contextlib import closing
from dataclasses import replace

import pytest

from rallypoint.testing import EtcdMachine, Fault, FaultKind, Wait
from rallypoint.testing.schedule import Advance, Call, Method, Until
from rallypoint.testing.traces.replay import RejectedError, replay
from rallypoint.testing.traces.timeline import timeline
from rallypoint.tla.tools.trace import validate
from rallypoint.tla.tools.trace_etcd import ETCD

pytestmark = pytest.mark.ci


def lose_keep_alive_at_admission():
    """Return the recorded run of two nodes with --nnodes=2:3, which must complete the round that they began."""
    with closing(EtcdMachine()) as state:
        leader, guest = state.run_begins((2, 3), 0, 0, "simulated")
        for step in (
            Call(leader, Method.JOIN),
            Advance(leader, Until.WAIT),
            Call(guest, Method.JOIN),
            Advance(guest, Until.WAIT),
            Advance(leader, Until.WRITE),  # The leader is about to admit the guest.
            Fault(FaultKind.EXPIRE_LEASE, guest),
            Wait(1),
            Advance(guest, Until.WRITE),  # The guest has noticed the loss.
            Advance(leader, Until.REQUEST),
            Advance(guest, Until.WAIT),  # It finds itself admitted, and writes its keep-alive again.
        ):
            state.run.perform(step)
        begun = state.cluster.read_store().round
        state.teardown()
        assert [(rank.round, rank.world_size) for rank in state.assigned_ranks()] == [(begun, 2)] * 2
        return state.cluster.recording.run


def test_a_node_whose_keep_alive_expires_as_it_is_admitted_ends_the_last_call():
    lose_keep_alive_at_admission()


def test_that_run_is_valid_if_the_leader_lacks_the_rule_but_not_if_its_guest_does():
    run = lose_keep_alive_at_admission()
    earlier = replace(run.rules, rank_recovered=False)
    replay(earlier, run.histories, [earlier, run.rules])
    validated = validate([timeline(earlier, run.histories, [earlier, run.rules]).trace], ETCD)
    assert (validated.failure, validated.refusals) == ("", (None,))
    with pytest.raises(RejectedError):
        replay(earlier, run.histories, [run.rules, earlier])
