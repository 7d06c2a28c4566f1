"""The state machine of test_rendezvous.py can fail: on PyTorch's own handler, and on ours with a planted bug."""

import pytest
from planted_machines import PLANTED_RANKS, find_failure, invariant_that_failed, story_of, with_bug

from rallypoint.testing import Violation
from rallypoint.testing.handlers.machine import (
    MACHINES,
    CreateBackendMachine,
    Etcd3Machine,
    EtcdMachine,
    PyTorchEtcdMachine,
)
from rallypoint.testing.handlers.pytorch_defects import BREAKING_DEFECTS, defect_of

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("shrinks", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_pytorchs_handler_shows_a_known_defect_in_an_example_that_can_be_pasted(shrinks):
    found = find_failure(PyTorchEtcdMachine, examples=100, shrinks=shrinks)
    assert defect_of(found) in BREAKING_DEFECTS
    pasted = {"PyTorchEtcdMachine": PyTorchEtcdMachine}
    with pytest.raises(Violation) as again:
        exec(story_of(found), pasted)
    with pytest.raises(Violation):
        pasted["state"].teardown()
    assert defect_of(again.value) == defect_of(found)
    if shrinks:
        assert story_of(found).count("then=") <= 3


@pytest.mark.parametrize(
    "backend",
    [
        "rallypoint-etcd3",
        *(pytest.param(name, marks=pytest.mark.slow) for name in ("rallypoint-etcd", "rallypoint-etcd-v2")),
    ],
)
@pytest.mark.parametrize(("bug", "invariant"), PLANTED_RANKS)
def test_a_wrong_rank_or_world_size_is_found(backend, bug, invariant):
    assert invariant_that_failed(find_failure(with_bug(MACHINES[backend], bug))) == invariant


@pytest.mark.slow
def test_ranks_that_are_unique_but_not_those_of_the_model_are_found():
    assert invariant_that_failed(find_failure(with_bug(EtcdMachine, "ranks_rotated"))) == "live_code_follows_model"


@pytest.mark.slow
def test_a_node_that_only_pretends_to_leave_is_found():
    state = with_bug(Etcd3Machine, "never_left")()
    first, _ = state.run_begins(nnodes=(2, 2), late_nodes=0, then="complete a round")
    state.node_leaves(first, then="take turns")
    with pytest.raises(Violation, match="LeavingLeaves"):
        state.teardown()


@pytest.mark.slow
@pytest.mark.parametrize("machine", [EtcdMachine, pytest.param(CreateBackendMachine, marks=pytest.mark.slow)])
def test_a_compare_and_set_without_its_comparison_is_found(machine):
    """The examples of the default run suffice. Which invariant objects first depends on who overwrites whom."""
    assert find_failure(with_bug(machine, "compare_dropped"))
