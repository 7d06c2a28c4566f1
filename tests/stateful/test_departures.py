"""The state machine calls ``leave`` and ``shutdown`` at any point of a join, and finds mistakes in them."""

from contextlib import closing

import pytest

from rallypoint.impl.etcd_rendezvous import EtcdRendezvousHandler
from rallypoint.testing import Etcd3Machine, EtcdMachine, EtcdV2Machine, Violation
from rallypoint.testing.handlers.machine import ROUND
from rallypoint.testing.schedule import Advance, Call, End, Ending, Method, Until

pytestmark = pytest.mark.ci


class WaitingHandler(EtcdRendezvousHandler):
    def shutdown(self):
        return True


class ClosingHandler(EtcdRendezvousHandler):
    def leave(self):
        self.shutdown()


@pytest.mark.parametrize("how", [Ending.LEAVE, Ending.SHUTDOWN])
@pytest.mark.parametrize("machine", [EtcdMachine, Etcd3Machine, EtcdV2Machine])
def test_a_join_ends_without_a_rank_at_each_request_and_a_new_handler_joins(machine, how):
    state = machine()
    (node,) = state.run_begins((1, 1), 0, ROUND, "simulated")
    for requests in range(12):
        state.run.perform(Call(node, Method.JOIN))
        for _ in range(requests):
            state.run.perform(Advance(node, Until.REQUEST))
        if state.cluster.nodes[node].call:
            state.run.perform(End(node, how))
    state.teardown()
    assert state.session.results[0].counts["waits ended by a second thread"] >= 4


@pytest.mark.parametrize(
    ("handler", "invariant"), [(WaitingHandler, "LeavingLeaves"), (ClosingHandler, "ClosingCloses")]
)
def test_a_shutdown_that_ends_no_wait_and_a_leave_that_closes_the_run_are_found(handler, invariant):
    with closing(type("Planted", (EtcdMachine,), {"handler_class": handler})()) as state:
        (node,) = state.run_begins((1, 2), 0, ROUND, "simulated")
        state.newcomers_wait_in_vain(1, "leave")
        state.node_leaves(node, 0)
        with pytest.raises(Violation, match=invariant):
            state.zero_promises_are_broken()
