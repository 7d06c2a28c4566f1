"""Lets the state machine of the rendezvous fail, and reads the example that hypothesis prints."""

from functools import partial

import pytest

from rallypoint.testing.handlers.machine_runner import find_violation, run_machine
from rallypoint.testing.handlers.simulated_hosts import _load_program

PLANTED_RANKS = [("rank_always_zero", "ranks_are_unique"), ("world_too_large", "world_size_agrees")]
"""Two bugs, each with the invariant that must find it."""


def with_bug(machine, bug):
    return type(machine.__name__, (machine,), {"bug": bug})


def plant_in_nodes(monkeypatch, place, method, wrong):
    """Wrap a method in the simulator's copy of ``impl/``. The wrapper gets the original, and then its arguments."""
    module, _, name = place.partition(":")
    owner = getattr(_load_program("", None).module(f"rallypoint.impl.{module}"), name)
    right = getattr(owner, method)
    monkeypatch.setattr(owner, method, lambda *given, **named: wrong(partial(right, **named), *given))


def find_failure(machine, cluster="simulated", shrinks=False, **devices):
    """Return the violation, with hypothesis's notes."""
    with pytest.raises(Exception) as raised:  # noqa: PT011
        run_machine(machine, 2 if cluster == "real" else 60, 0, cluster=cluster, shrinks=shrinks, **devices)
    if (violation := find_violation(raised.value)) is None:
        raise raised.value
    violation.__notes__ = getattr(raised.value, "__notes__", [])
    return violation


def story_of(violation):
    lines = "\n".join(violation.__notes__).splitlines()
    return "\n".join(line for line in lines if "state." in line or line.startswith("state = "))


def invariant_that_failed(violation):
    *_, last_call, _teardown = story_of(violation).splitlines()
    return last_call.removeprefix("state.").removesuffix("()")
