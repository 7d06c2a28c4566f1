"""The state machine for whole jobs: each move of ``moves.py`` is a rule, and the invariants watch the job."""

from __future__ import annotations

import inspect
import shlex
import sys
from bisect import bisect
from collections.abc import Callable, Sequence
from functools import partial, wraps
from itertools import accumulate
from pathlib import Path
from typing import Any, ClassVar

from hypothesis import Phase, assume, currently_in_test_context, event, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from rallypoint.testing.agent import moves
from rallypoint.testing.agent.choices import RandomChoices
from rallypoint.testing.agent.generator import MOVES_PER_JOB, JobGenerator, Opening
from rallypoint.testing.agent.invariants.catalog import POLICIES
from rallypoint.testing.agent.reporting import FailedJob, with_short_failures
from rallypoint.testing.cluster import FaultKind
from rallypoint.testing.invariants.definition import Tally
from rallypoint.testing.results import Violation
from rallypoint.testing.schedule import Schedule

HYPOTHESIS_STEPS = 50


class _HypothesisChoices:
    """The choices of one example. They are silent, because a failure shows them as the arguments of its rules."""

    def __init__(self, draw: Callable[[st.SearchStrategy[Any]], Any]) -> None:
        self.data: st.DataObject = draw(st.data())
        self._random = draw(st.randoms(use_true_random=False))

    def choose_index(self, weights: Sequence[int]) -> int:
        bounds = list(accumulate(weights))
        return bisect(bounds, self._random.choice(range(bounds[-1])))


@st.composite
def _openings(draw: st.DrawFn) -> Opening:
    machine: JobMachine = draw(st.runner())
    machine._choices = _HypothesisChoices(draw)
    return machine.draw_opening()


@initialize(data=st.data())
def _connect_choices(machine: JobMachine, data: st.DataObject) -> None:
    machine._choices = _HypothesisChoices(data.draw)


def _overrides(machine: JobMachine, name: str) -> bool:
    """Has the machine's class replaced or disabled this attribute?"""
    return getattr(type(machine), name) is not getattr(JobMachine, name)


def _has_own_moves(machine: JobMachine) -> bool:
    return machine.moves is not moves.MOVES or _overrides(machine, "make_move")


def _has_own_check(machine: JobMachine) -> bool:
    return _overrides(machine, "keeps_its_promises") or _overrides(machine, "check_promises")


def _rule_for(make: moves.MoveFunction, *, name: str = "", variant_of: str = "") -> Callable[..., None]:
    """Return a method that makes this move, as a rule with its precondition and a strategy for each argument.

    A variant of another rule is switched off in a class that overrides or disables that rule.
    """
    (move,) = (move for move in moves.MOVES if move.make is make)

    def is_possible(machine: JobMachine) -> bool:
        is_replaced = _has_own_moves(machine) or (variant_of and _overrides(machine, variant_of))
        return not is_replaced and move.is_possible(machine)

    def strategy_for(argument: str) -> st.SearchStrategy[object]:
        @st.composite
        def drawn(draw: st.DrawFn) -> object:
            return make.draw_argument(draw(st.runner()), argument)

        return drawn()

    @wraps(make.function)
    def method(self: JobMachine, *arguments: Any, **keywords: Any) -> None:
        make.function(self, *arguments, **keywords)

    job, *others = inspect.signature(make.function).parameters.values()
    vars(method)["__signature__"] = inspect.Signature([job.replace(name="self"), *others])
    method.__name__ = method.__qualname__ = name or method.__name__
    strategies: dict[str, Any] = {argument: strategy_for(argument) for argument in make.sources}
    as_rule: Callable[[Callable[..., None]], Callable[..., None]] = rule(**strategies)
    return precondition(is_possible)(as_rule(method))


class JobMachine(JobGenerator, RuleBasedStateMachine):
    """Random faults on one job. Derive a class, set its attributes, and let pytest collect its ``TestCase``.

    Your own rules change the job through ``perform``, so that a saved schedule has their steps. Your own invariants
    look at ``cluster``. You can override each rule and invariant, or disable it by setting it to None.
    The backends of rallypoint are simulated by default, and all others run on real agents.
    """

    schedule_folder: ClassVar[Path] = Path(".hypothesis", "schedules")
    """Where the schedule and the logs of a failure are saved."""
    _tally: ClassVar[Tally] = Tally()

    def __init_subclass__(cls, **keywords: Any) -> None:
        """Many short jobs find more than a few long ones, unless the user has chosen a number of steps.

        The phase ``explain`` is left out, because it traces every line of a failing job and takes minutes.
        """
        super().__init_subclass__(**keywords)
        if not set(cls.faults) <= set(FaultKind):
            raise ValueError(f"{cls.__name__}.faults must be a collection of FaultKind, not {cls.faults!r}")
        steps = 1 + MOVES_PER_JOB
        if callable(cls.start_job) and "opening" not in inspect.signature(cls.start_job).parameters:
            # Such a ``start_job`` may bring nothing to draw from, so one more initial rule has to.
            cls._connect_choices = _connect_choices
            steps += 1
        given = cls.TestCase.settings
        steps = steps if given.stateful_step_count == HYPOTHESIS_STEPS else given.stateful_step_count
        phases = [phase for phase in given.phases if phase is not Phase.explain]
        cls.TestCase.settings = settings(given, stateful_step_count=steps, phases=phases, report_multiple_bugs=False)
        cls._tally = Tally()
        cls.TestCase.runTest = with_short_failures(cls.TestCase.runTest, cls._tally)

    def __init__(self) -> None:
        """Until hypothesis supplies the choices, and in a machine that is called by hand, they have a fixed seed."""
        JobGenerator.__init__(self, RandomChoices(0))
        RuleBasedStateMachine.__init__(self)

    @initialize(opening=_openings())
    def start_job(self, data: st.DataObject | None = None, opening: Opening | None = None) -> None:
        """Start the first nodes. Without an ``opening``, one is drawn."""
        if data is not None:
            self._choices = _HypothesisChoices(data.draw)
        if currently_in_test_context() and opening is None:
            assume(isinstance(self._choices, _HypothesisChoices))  # ``_connect_choices`` has to come first.
        self._opening = opening
        super().start_job()

    fail_worker = _rule_for(moves.fail_worker)

    add_node = _rule_for(moves.add_node)
    join_during_a_save = _rule_for(moves.join_during_a_save, variant_of="add_node")
    start_misfit = _rule_for(moves.start_misfit, variant_of="add_node")

    lose_node = _rule_for(moves.lose_node)
    restart_node = _rule_for(moves.restart_node, variant_of="lose_node")
    lose_machine_repeatedly = _rule_for(moves.lose_machine_repeatedly, variant_of="lose_node")
    leave_repeatedly = _rule_for(moves.leave_repeatedly, variant_of="lose_node")
    lose_guard_and_then_agent = _rule_for(moves.lose_guard_and_then_agent, variant_of="lose_node")
    fail_health_command = _rule_for(moves.fail_health_command, variant_of="lose_node")

    disturb_node = _rule_for(moves.disturb_node)
    put_members_behind_firewall = _rule_for(moves.put_members_behind_firewall, variant_of="disturb_node")
    disturb_store = _rule_for(moves.disturb_store)
    disturb_warm_job = _rule_for(moves.disturb_warm_job)
    cut_members_from_store = _rule_for(moves.cut_members_from_store)

    strike_during_a_change = _rule_for(moves.strike_during_a_change)
    race_changes = _rule_for(moves.race, name="race_changes", variant_of="strike_during_a_change")
    race_on_an_erratic_store = _rule_for(moves.race_on_an_erratic_store, variant_of="strike_during_a_change")
    delay_a_write = _rule_for(moves.delay_a_write)

    leave_alone = _rule_for(moves.leave_alone)
    end_training = _rule_for(moves.end_training)
    use_up_restarts = _rule_for(moves.use_up_restarts, variant_of="end_training")

    @precondition(_has_own_moves)
    @rule()
    def make_move(self) -> None:
        """Draw one of ``moves``. This takes the place of the rules above in a class that changes either name."""
        super().make_move()

    @precondition(lambda machine: not _has_own_check(machine))
    @invariant()
    def is_a_rendezvous(self) -> None:
        self._check_where(lambda name: name not in POLICIES)

    @precondition(lambda machine: not _has_own_check(machine))
    @invariant()
    def keeps_rallypoints_promises(self) -> None:
        self._check_where(lambda name: name in POLICIES)

    @precondition(_has_own_check)
    @invariant()
    def keeps_its_promises(self) -> None:
        """This takes the place of the two invariants above in a class that overrides it, or ``check_promises``."""
        self.check_promises()

    def teardown(self) -> None:
        """Play the job to its end, unless the example has failed or was abandoned."""
        if not hasattr(self, "run"):
            return
        error = sys.exc_info()[1]
        if isinstance(error, AssertionError) and not self.has_failed:  # That is the user's own invariant.
            self._save(error, self.run.schedule, "assertion")
        with self.cluster:
            if error is None:
                self.end_job()
        self._tally.add(self.run.history.ledger.tally)
        if currently_in_test_context():
            for incident in self.run.history.incidents:
                event(f"fault: {incident.fault.kind.value}")
            event(f"rounds: {min(len(self.run.history.rounds), 5)}")

    def draw_options(self) -> dict[str, str]:
        if isinstance(self._choices, _HypothesisChoices):
            return self.draw_conf(self._choices.data)
        return super().draw_options()

    def draw_conf(self, data: st.DataObject) -> dict[str, str]:
        """Return the ``--rdzv-conf`` of one job. A derived class can draw entries of its own from ``data``."""
        return super().draw_options()

    def report(self, violation: Violation) -> None:
        """Save the schedule and fail."""
        self._save(violation, violation.schedule, violation.invariant)
        raise violation

    def _may_disturb_start(self) -> bool:
        rules = ("disturb_store", "strike_during_a_change", "race_on_an_erratic_store")
        return not (_has_own_moves(self) or any(_overrides(self, name) for name in rules))

    def _check_where(self, is_chosen: Callable[[str], bool]) -> None:
        self._check(partial(self.run.check, {name: it for name, it in self.run.invariants.items() if is_chosen(name)}))

    def _save(self, error: AssertionError, schedule: Schedule, name: str) -> None:
        """hypothesis runs the smallest failing example last, so that one stays."""
        file = self.schedule_folder / f"{type(self).__name__}-{name}.json"
        options = {"--launcher": shlex.join(self.launcher), "--endpoint": self.endpoint, "--device": self.device}
        given = [f"{option}={value}" for option, value in options.items() if value]
        FailedJob(schedule, self.cluster.timeline(), file, given).attach_to(error)
