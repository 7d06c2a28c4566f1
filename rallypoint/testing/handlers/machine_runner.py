"""Starts what the examples of a ``RendezvousMachine`` share, and lets hypothesis run them."""

from __future__ import annotations

import gc
import itertools
import os
import warnings
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from unittest import mock

import hypothesis
from hypothesis import HealthCheck, Phase, settings
from hypothesis.errors import FlakyStrategyDefinition
from hypothesis.internal.conjecture import engine
from hypothesis.stateful import run_state_machine_as_test

from rallypoint.model.errors import UnusableError
from rallypoint.npu.pool import pool_size
from rallypoint.testing.handlers.first_group import form_first_group
from rallypoint.testing.handlers.machine import MAX_NODES, RendezvousMachine
from rallypoint.testing.handlers.machine_base import EFFECT
from rallypoint.testing.handlers.machine_steps import LimitedRules, count_steps, find_added_rules
from rallypoint.testing.handlers.target import HandlerTarget, Session, SimulatedSession
from rallypoint.testing.mutants.faults import silence_logs
from rallypoint.testing.results import Result

SHRINKING_S = {"simulated": 45, "real": 300}
MAX_DEVICES = 8


def run_machine(
    machine: type[RendezvousMachine],
    examples: int,
    seed: object = 0,
    device: str = "cpu",
    environment: Mapping[str, str] = os.environ,
    endpoint: str = "",
    *,
    cluster: str = "real",
    shrinks: bool = True,
    on_example: Callable[[int], object] = int,
    on_first_group: Callable[[float], object] = float,
) -> list[Result]:
    """Let hypothesis run so many examples of a machine, and return what has happened in each.

    ``cluster`` is "real" or "simulated". Only the real one uses the next three arguments: for NPU workers, ``device``
    is "npu" and ``environment`` that of ``find_cann``, and without an ``endpoint`` it starts an etcd of its own.
    ``on_example`` gets the number of each example as it begins. Before the first one, NPUs form a plain hccl group, and
    ``on_first_group`` gets the seconds that this has taken.

    Raises the error of the smallest example that fails, and UnusableError if the machine's attributes, etcd or the
    devices cannot be used. Warns if a rule has had no effect in any example.
    """
    if not (isinstance(machine, type) and issubclass(machine, RendezvousMachine)):
        raise UnusableError("this is no machine", repr(machine), "pass a class that derives from RendezvousMachine")
    machine.check_attributes(cluster)
    with ExitStack() as resources:
        if cluster == "real":
            devices = min(MAX_DEVICES, pool_size(environment)) if device == "npu" else MAX_NODES
            target = HandlerTarget(machine.backend, endpoint, device, environment, max_nodes=devices)
            session = resources.enter_context(target.open_session())
            if device == "npu":
                on_first_group(form_first_group(session.fork_server, devices))
        else:
            session = SimulatedSession()
            resources.enter_context(silence_logs())
            resources.callback(gc.set_threshold, *gc.get_threshold())
            gc.set_threshold(100_000)  # An example creates so many objects that frequent collections would slow it.
        resources.enter_context(mock.patch.object(engine, "MAX_SHRINKING_SECONDS", SHRINKING_S[cluster]))
        resources.enter_context(mock.patch.object(engine.ConjectureRunner, "generate_mutations_from", _do_not_mutate))
        chosen = settings(
            max_examples=examples,
            stateful_step_count=count_steps(machine, session),
            deadline=None,
            database=None,
            phases=[Phase.generate, Phase.shrink] if shrinks else [Phase.generate],
            print_blob=False,
            report_multiple_bugs=False,  # There is only time to shrink one failure.
            suppress_health_check=list(HealthCheck),
        )
        numbers = itertools.count(1)
        calls: Counter[str] = Counter()
        last_failure: deque[AssertionError] = deque(maxlen=1)
        unusable: list[UnusableError] = []

        def note_failure(error: AssertionError | UnusableError) -> None:
            if isinstance(error, UnusableError):
                unusable.append(error)
            else:
                last_failure.append(error)

        @hypothesis.seed(f"{machine.__name__} {seed}")
        def create_machine() -> RendezvousMachine:
            if unusable:  # This keeps hypothesis from repeating and shrinking the example.
                raise unusable[0]
            on_example(next(numbers))
            state = machine(session)
            state._rules_strategy = LimitedRules(state, calls)
            state.on_failure = note_failure
            return state

        try:
            run_state_machine_as_test(create_machine, settings=chosen)  # type: ignore[no-untyped-call]
        except Exception as error:
            if not (unusable or isinstance(error, FlakyStrategyDefinition)):
                raise
            # With real timing, a repeated example can fail at another step. hypothesis then drops the failure.
            causes: list[Exception] = [*last_failure, *unusable, error]
            raise causes[0] from None
    _check_coverage(machine, session, calls)
    return session.results


def _check_coverage(machine: type[RendezvousMachine], session: Session, calls: Counter[str]) -> None:
    """Fail a run that has checked nothing, and warn of one that has not checked all rules."""
    if not any(result.counts["groups"] for result in session.results):
        raise AssertionError("the nodes have not completed a round in any example")
    if machine.known_defects and not any(result.counts["complete examples"] for result in session.results):
        raise AssertionError("every example has stopped at a known defect: run more examples, or leave out a rule")
    unused = [rule.function.__name__ for rule in find_added_rules(machine) if not calls[rule.function.__name__]]
    if idle := [*find_rules_without_effect(session.results, session.max_nodes), *unused]:
        problem = f"{machine.__name__} has passed, but these rules have had no effect: {', '.join(idle)}"
        warnings.warn(f"{problem}. Run more examples, or set such a rule to None.", stacklevel=3)


def _do_not_mutate(*_: object) -> None:
    """Skip the step in which hypothesis would follow each example with six copies that differ in a single choice."""


def find_rules_without_effect(results: Sequence[Result], devices: int = MAX_NODES) -> list[str]:
    """Return the rules that have never taken effect in an open run of at least two nodes.

    With fewer than ``MAX_NODES`` devices, the rounds are too small for that, and nothing is demanded.
    """
    if devices < MAX_NODES:
        return []
    counts = sum(results, Result()).counts
    return sorted(name.removesuffix(EFFECT) for name in counts if name.endswith(EFFECT) and not counts[name])


def find_violation(error: BaseException) -> AssertionError | None:
    """Return the failed assertion, if any. hypothesis wraps one that has not recurred in a group of exceptions."""
    if isinstance(error, AssertionError):
        return error
    return next(filter(None, map(find_violation, getattr(error, "exceptions", ()))), None)
