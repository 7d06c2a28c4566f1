"""Starts what the examples of a ``RendezvousMachine`` share, and lets hypothesis run them."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Mapping

import hypothesis
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from rallypoint.npu.pool import pool_size
from rallypoint.testing.handlers.machine import MAX_NODES, RendezvousMachine
from rallypoint.testing.handlers.target import HandlerTarget
from rallypoint.testing.results import Result

STEPS = 8


def run_machine(
    machine: type[RendezvousMachine],
    examples: int,
    seed: object = 0,
    device: str = "cpu",
    environment: Mapping[str, str] = os.environ,
    endpoint: str = "",
    *,
    shrinks: bool = True,
    on_example: Callable[[int], object] = int,
) -> list[Result]:
    """Return what has happened in each example, or raise the error of the smallest one that fails.

    For NPU workers, ``environment`` is that of ``find_cann``. Without an ``endpoint``, the examples get an etcd of
    their own. ``on_example`` gets the number of each as it begins.
    Raises UnusableError if etcd or the devices cannot be used.
    """
    chosen = settings(
        max_examples=examples,
        stateful_step_count=STEPS,
        deadline=None,
        database=None,
        phases=[Phase.generate, Phase.shrink] if shrinks else [Phase.generate],
        print_blob=False,
        report_multiple_bugs=False,  # An example takes seconds, so there is only time to shrink one failure.
        suppress_health_check=list(HealthCheck),
    )
    max_nodes = min(MAX_NODES, pool_size(environment)) if device == "npu" else MAX_NODES
    with HandlerTarget(machine.backend, endpoint, device, environment, max_nodes=max_nodes).open_session() as session:
        numbers = itertools.count(1)

        @hypothesis.seed(f"{machine.__name__} {seed}")
        def create_machine() -> RendezvousMachine:
            on_example(next(numbers))
            return machine(session)

        run_state_machine_as_test(create_machine, settings=chosen)  # type: ignore[no-untyped-call]
        return session.results


def find_violation(error: BaseException) -> AssertionError | None:
    """Return the failed assertion, if any. hypothesis wraps one that has not recurred in a group of exceptions."""
    if isinstance(error, AssertionError):
        return error
    return next(filter(None, map(find_violation, getattr(error, "exceptions", ()))), None)
