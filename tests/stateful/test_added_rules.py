"""The rules that a subclass adds to ``RendezvousMachine`` run beside its faults, and can look at the ranks."""

from collections import Counter

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, consumes, initialize, precondition, rule
from samples import slow_except

from rallypoint.model.errors import UnusableError
from rallypoint.testing import Etcd3Machine, run_machine
from rallypoint.testing.handlers.machine import ROUND
from rallypoint.testing.handlers.session import SimulatedSession
from rallypoint.testing.handlers.tried import find_rules_without_effect

pytestmark = pytest.mark.ci
OUR_RULES = Etcd3Machine.rules_with_effect(SimulatedSession())


def keep_only(*rules):
    return type("Small", (Etcd3Machine,), dict.fromkeys(OUR_RULES - set(rules)))


@pytest.mark.filterwarnings("ignore:Mine has passed")  # The first simulated example has a single node.
@pytest.mark.parametrize("cluster", slow_except(["simulated", "real"], "simulated"))
def test_added_rules_of_every_kind_run_and_displace_no_fault(cluster):
    calls = Counter()

    class Mine(Etcd3Machine if cluster == "real" else keep_only("connections_break", "node_is_killed")):
        my_nodes = Bundle("my_nodes")
        counter = 0

        @initialize()
        def set_up(self):
            calls["set_up"] += 1

        @rule()
        def look(self):
            calls["look"] += 1

        @rule(target=my_nodes, node=Etcd3Machine.nodes, first=st.integers(), second=st.booleans(), third=st.none())
        def remember(self, node, first, second, third):
            calls["remember"] += 1
            return node

        @rule(node=consumes(my_nodes))
        def forget(self, node):
            calls["forget"] += 1

        @precondition(lambda self: self.cluster.counts["kills"])
        @rule()
        def look_after_a_kill(self):
            calls["look_after_a_kill"] += 1

    [result] = run_machine(Mine, 1, cluster=cluster, shrinks=False)
    assert set(calls) == {"set_up", "look", "remember", "forget", "look_after_a_kill"}
    assert result.counts["kills"]
    assert result.counts["cuts"]
    if cluster == "real":
        assert find_rules_without_effect([result]) == []


def test_a_run_passes_with_a_warning_that_names_the_rules_without_effect():
    class Mine(keep_only("node_is_killed", "run_is_closed")):
        @rule()
        def close_at_once(self):
            self.run_is_closed(None)

        @precondition(lambda self: False)
        @rule()
        def never(self):
            raise AssertionError

    with pytest.warns(UserWarning, match="have had no effect: never, node_is_killed"):
        [result] = run_machine(Mine, 1, cluster="simulated")
    assert not result.effects["node_is_killed"]


@pytest.mark.filterwarnings("error")
def test_a_machine_may_have_only_rules_of_its_own():
    class Mine(keep_only()):
        example_is_over = None

        @rule()
        def look(self):
            self.count("looks")

    assert run_machine(Mine, 1, cluster="simulated")[0].counts["looks"] > 3


def test_the_assigned_ranks_tell_the_current_round_from_earlier_ones():
    state = Etcd3Machine()
    first, second = state.run_begins((1, 2), 1, ROUND, "simulated")
    state.node_is_killed(first, 0)
    state.complete_round()
    ranks = state.assigned_ranks()
    state.teardown()
    assert [(each.world_size, each.is_current) for each in ranks] == [(1, False), (2, False), (2, False), (1, True)]
    assert (ranks[-1].node, ranks[-1].rank) == (second, 0)
    assert ranks[0].round < ranks[1].round == ranks[2].round < ranks[3].round


@pytest.mark.filterwarnings("ignore:Mine has passed")
def test_the_bundle_has_no_node_that_has_died_in_a_race():
    class Mine(keep_only("calls_race_under_faults", "nodes_depart_down_to", "node_is_killed")):
        @rule(node=Etcd3Machine.nodes)
        def look(self, node):
            assert node in self.living

    assert any(result.counts["kills"] for result in run_machine(Mine, 3, cluster="simulated"))


@pytest.mark.parametrize(
    "move",
    [
        *(("N9", "leave", 0, []), (0, "die"), (0, "leaves", 0, []), (0, "leave", 0, ["write: reply lots"])),
        *((0, "leave", []), (0, "leave", "0", []), (0, "leave", 0, "next: lost"), "etcd restarts", 0),
    ],
)
def test_a_misspelt_move_is_refused(move):
    state = Etcd3Machine()
    state.run_begins((1, 1), 0, 0, "simulated")
    with pytest.raises(UnusableError, match="write one of"):
        state.calls_race_under_faults([move])
    state.close()


@pytest.mark.parametrize(
    "wrong", [{"heartbeat": "defualt"}, {"hosts": "same"}, {"route": ""}, {"then": "round"}, {"nnodes": (3, 2)}]
)
def test_a_misspelt_world_is_refused(wrong):
    state = Etcd3Machine()
    with pytest.raises(UnusableError, match="write "):
        state.run_begins(**{"nnodes": (1, 1), "late_nodes": 0, "then": 0, "cluster": "simulated", **wrong})
    state.close()
