"""Starts what the examples of a ``RendezvousMachine`` share, and lets hypothesis run them."""

from __future__ import annotations

import gc
import itertools
import os
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import wraps
from unittest import mock

import hypothesis
from hypothesis import HealthCheck, Phase, settings
from hypothesis.errors import FlakyStrategyDefinition
from hypothesis.internal.conjecture import engine
from hypothesis.reporting import current_reporter, with_reporter
from hypothesis.stateful import run_state_machine_as_test

from rallypoint.model.errors import UnusableError
from rallypoint.npu.pool import pool_size
from rallypoint.testing.handlers.first_group import form_first_group
from rallypoint.testing.handlers.machine import RendezvousMachine
from rallypoint.testing.handlers.machine_steps import count_steps
from rallypoint.testing.handlers.session import SESSION_TIMEOUT_S, Session, SimulatedSession
from rallypoint.testing.handlers.tried import MAX_NODES, find_rules_without_effect
from rallypoint.testing.processes.logs import silence_logs
from rallypoint.testing.processes.network import isolated
from rallypoint.testing.results import Result

SHRINKING_S = {"simulated": 45, "real": 300}
MAX_DEVICES = 8
HYPOTHESIS_STEPS = 50
"""hypothesis's default of ``stateful_step_count``. Any other value is the user's choice."""


def run_machine(
    machine: type[RendezvousMachine],
    examples: int | None = None,
    seed: object = None,
    device: str = "cpu",
    environment: Mapping[str, str] | None = None,
    endpoint: str = "",
    *,
    cluster: str = "real",
    shrinks: bool = True,
    on_example: Callable[[int], object] = int,
    on_first_group: Callable[[float], object] = float,
) -> list[Result]:
    """Let hypothesis run so many examples of a machine, and return what has happened in each.

    Hypothesis's profile, ``--hypothesis-seed``, and ``@settings`` and ``@seed`` on the machine's class apply as usual,
    unless ``examples`` and ``seed`` say otherwise. There are no deadlines and no health checks.

    ``cluster`` is "real" or "simulated". Only the real one uses the next three arguments: for NPU workers, ``device``
    is "npu" and ``environment`` that of ``find_cann``, and without an ``endpoint`` it starts an etcd of its own.
    ``on_example`` gets the number of each example as it begins. Before the first one, NPUs form a plain hccl group, and
    ``on_first_group`` gets the seconds that this has taken.

    Raises the error of the smallest example that fails, and UnusableError if the machine's attributes, etcd or the
    devices cannot be used. Warns if a rule has had no effect in any example, and names the promises that a
    ``ForeignMachine`` has not checked.
    """
    if not (isinstance(machine, type) and issubclass(machine, RendezvousMachine)):
        raise UnusableError("this is no machine", repr(machine), "pass a class that derives from RendezvousMachine")
    machine.check_attributes(cluster)
    devices = min(MAX_DEVICES, pool_size(environment or os.environ)) if device == "npu" else MAX_NODES

    def run_examples() -> list[Result]:
        with ExitStack() as resources:
            if cluster == "real":
                session = resources.enter_context(machine.open_session(endpoint, device, environment, devices))
                if device == "npu":
                    on_first_group(form_first_group(session.fork_server, devices))
            else:
                session = SimulatedSession()
                resources.enter_context(silence_logs())
                resources.callback(gc.set_threshold, *gc.get_threshold())
                gc.set_threshold(100_000)  # An example creates so many objects that frequent collections would slow it.
            with _adapt_hypothesis(machine.shrinking_s or SHRINKING_S[cluster]):
                _search(machine, session, _choose_settings(machine, session, examples, shrinks), seed, on_example)
        return session.results

    results = _in_own_network(run_examples) if machine.needs_own_network() else run_examples()
    if not any(result.counts["groups"] for result in results):
        raise AssertionError("the nodes have not completed a round in any example")
    if machine.known_defects and not any(result.counts["complete examples"] for result in results):
        raise AssertionError("every example has stopped at a known defect: run more examples, or leave out a rule")
    if idle := find_rules_without_effect(results, devices):
        problem = f"{machine.__name__} has passed, but these rules have had no effect: {', '.join(idle)}"
        warnings.warn(f"{problem}. Run more examples, or set such a rule to None.", stacklevel=2)
    if unchecked := machine.list_unchecked(results):
        warnings.warn(f"{machine.__name__} has passed, but has not checked: {', '.join(unchecked)}", stacklevel=2)
    return results


def find_violation(error: BaseException) -> AssertionError | None:
    """Return the failed assertion, if any. hypothesis wraps one that has not recurred in a group of exceptions."""
    if isinstance(error, AssertionError):
        return error
    return next(filter(None, map(find_violation, getattr(error, "exceptions", ()))), None)


def _choose_settings(
    machine: type[RendezvousMachine], session: Session, examples: int | None, shrinks: bool
) -> settings:
    given: settings = machine.TestCase.settings
    steps = given.stateful_step_count
    too_slow = (Phase.explain,) if shrinks else (Phase.explain, Phase.shrink)
    return settings(
        given,
        max_examples=examples or given.max_examples,
        stateful_step_count=count_steps(machine, session) if steps == HYPOTHESIS_STEPS else steps,
        phases=[phase for phase in given.phases if phase not in too_slow],
        deadline=None,
        suppress_health_check=list(HealthCheck),
        print_blob=False,  # The printed calls of the rules repeat a failure.
        report_multiple_bugs=False,  # There is only time to shrink one failure.
    )


@contextmanager
def _adapt_hypothesis(shrinking_s: float) -> Iterator[None]:
    """Limit the time for shrinking, and do not follow each example with six copies that differ in a single choice."""
    report = current_reporter()
    advice = (
        f"Shrinking has stopped after {shrinking_s:g} s. The example is a true failure, but may have needless steps. "
        f"Paste it into a test and delete lines, or set shrinking_s = {10 * shrinking_s:g} in the machine's class and "
        "repeat the run with the same seed."
    )
    with (
        mock.patch.object(engine, "MAX_SHRINKING_SECONDS", shrinking_s),
        mock.patch.object(engine.ConjectureRunner, "generate_mutations_from"),
        with_reporter(lambda text: report(advice if "working to shrink" in str(text) else text)),
    ):
        yield


def _search(
    machine: type[RendezvousMachine],
    session: Session,
    chosen: settings,
    seed: object,
    on_example: Callable[[int], object],
) -> None:
    numbers = itertools.count(1)

    # hypothesis finds a machine's failures in its database by the name.
    @wraps(machine, assigned=("__name__", "_hypothesis_internal_use_seed"), updated=())
    def create_machine() -> RendezvousMachine:
        if isinstance(session.failure, UnusableError):  # hypothesis is not to repeat and shrink the example.
            raise session.failure
        on_example(next(numbers))
        return machine(session)

    if seed is not None:
        hypothesis.seed(f"{machine.__name__} {seed}")(create_machine)
        chosen = settings(chosen, database=None)
    try:
        run_state_machine_as_test(create_machine, settings=chosen)  # type: ignore[no-untyped-call]
    except Exception as error:
        # With real timing, a repeated example can fail at another step. hypothesis then drops the failure.
        if isinstance(session.failure, UnusableError) or isinstance(error, FlakyStrategyDefinition):
            raise session.failure or error from None
        raise


def _in_own_network(run_examples: Callable[[], list[Result]]) -> list[Result]:
    """Run the examples in a fork. A violation comes back as it is, with the example that hypothesis has noted."""

    def attempt() -> list[Result] | AssertionError:
        try:
            return run_examples()
        except Exception as error:
            if (violation := find_violation(error)) is None:
                raise
            vars(violation).update(__notes__=getattr(error, "__notes__", []))
            return violation

    if isinstance(outcome := isolated(SESSION_TIMEOUT_S)(attempt)(), AssertionError):
        raise outcome
    return outcome
