"""Lets Hypothesis run a ``CallMachine``, counts what has been tried, and shortens the story of a failure.

No step needs the result of another, so any of them can be left out. Trying that directly takes seconds, where
Hypothesis's own shrinking can take minutes.
"""

import ast
import gc
from collections import Counter
from contextlib import ExitStack
from types import SimpleNamespace
from unittest import mock

import hypothesis
from call_machine_base import WEIGHTS
from call_promises import BrokenPromiseError
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.internal.conjecture import engine
from hypothesis.stateful import RuleStrategy, run_state_machine_as_test

from rallypoint.testing.gates.faults import SYMPTOMS, Fate, RequestKind
from rallypoint.testing.processes.logs import silence_logs

SETTINGS = settings(
    stateful_step_count=30,
    deadline=None,
    database=None,
    derandomize=False,
    phases=[Phase.generate],
    print_blob=False,
    report_multiple_bugs=False,
    suppress_health_check=list(HealthCheck),
)
PLAIN_ARGUMENTS = {
    "members": 1,
    "is_old": False,
    "has_leftovers": False,
    "losses": "reset",
    "seed": 0,
    "pause_s": 0,
    "one_endpoint": False,
    "client": "A",
}


def run_examples(machine, examples, seed=0):
    """Return how often each rule, value and fault has taken effect. An error ends with a story that repeats it."""
    effects = Counter(dict.fromkeys(_list_effects(machine), 0))

    @hypothesis.seed(f"{machine.__name__} {seed}")
    def create():
        state = machine()
        state._rules_strategy = _CountedRules(state, effects)
        return state

    with ExitStack() as patches:
        # Otherwise six copies that differ in a single choice would follow each example.
        patches.enter_context(mock.patch.object(engine.ConjectureRunner, "generate_mutations_from"))
        patches.enter_context(silence_logs())
        patches.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(100_000)
        try:
            run_state_machine_as_test(create, settings=settings(SETTINGS, max_examples=examples))
            return effects
        except BrokenPromiseError as error:
            if machine.is_real:
                raise
            promise, story = str(error).partition(":")[0], _read_story(error.__notes__)
        story = _shorten(machine, story, promise)  # While an error is being handled, ``teardown`` checks nothing.
        raise BrokenPromiseError(f"{_replay(machine, story)}\n\n{_write_story(machine, story)}")


def _list_effects(machine):
    """Yield the names of what an example may draw, in the form of rallypoint/testing/handlers/tried.py."""
    for rule in machine.setup_state().rules:
        yield rule.function.__name__
        for name, strategy in rule.arguments.items():
            values = getattr(getattr(strategy, "wrapped_strategy", strategy), "elements", ())
            yield from (f"{rule.function.__name__} {name}={value}" for value in values)
    for fault in (fault for fault, weight in WEIGHTS.items() if weight and fault.fate is not Fate.PASSES):
        yield f"requests {'read' if fault.target is RequestKind.NEXT else fault.target.value}={fault.fate.value}"
    yield from (f"requests symptom={symptom.value}" for symptom in SYMPTOMS)


class _CountedRules(RuleStrategy):
    """Counts the values of each step, and the faults that have struck before it."""

    def __init__(self, machine, effects):
        super().__init__(machine)
        self._effects, self._counted_strikes = effects, 0
        if machine.is_real:  # Hypothesis switches off many rules in each example, and a few examples would miss some.
            self.enabled_rules_strategy = st.just(SimpleNamespace(is_enabled=lambda _: True))

    def do_draw(self, data):
        rule, arguments = super().do_draw(data)
        names = [rule.function.__name__, *(f"{rule.function.__name__} {it}={arguments[it]}" for it in arguments)]
        for strike in self.machine.history.strikes[self._counted_strikes :]:
            names.append(f"requests {strike.fault.target.value}={strike.fault.fate.value}")
            names.append(f"requests symptom={strike.symptom and strike.symptom.value}")
            self._counted_strikes += 1
        self._effects.update(name for name in names if name in self._effects)
        return rule, arguments


def _read_story(notes):
    """Return the rule and the arguments of each step that Hypothesis has printed, without the teardown."""
    calls = [ast.parse(note, mode="eval").body for note in notes if note.startswith("state.")][:-1]
    return [(call.func.attr, {it.arg: ast.literal_eval(it.value) for it in call.keywords}) for call in calls]


def _write_story(machine, story):
    steps = (f"state.{rule}({', '.join(f'{name}={value!r}' for name, value in it.items())})" for rule, it in story)
    return "\n".join([f"state = {machine.__name__}()", *steps, "state.teardown()"])


def _replay(machine, story):
    """Run a story, and return the message of its failure, or an empty text."""
    state = machine()
    for rule, arguments in story:
        getattr(state, rule)(**arguments)
    try:
        state.teardown()
    except BrokenPromiseError as error:
        return str(error)
    return ""


def _shorten(machine, story, promise):
    """Return a story that still breaks the promise, and from which no step and no fault can be left out."""

    def fails(candidate):
        return _replay(machine, candidate).startswith(promise)

    before = None
    while story != before:
        before = story
        for size in (8, 4, 2, 1):
            for start in reversed(range(1, len(story), size)):
                if fails(shorter := story[:start] + story[start + size :]):
                    story = shorter
        for index in range(len(story)):
            while found := next(filter(fails, _simplify(story, index)), None):
                story = found
    return story


def _simplify(story, index):
    """Yield the stories in which one argument of this step is plainer, or one of its lists is shorter."""
    rule, arguments = story[index]
    for name, value in arguments.items():
        if isinstance(value, list):
            plainer = [value[:position] + value[position + 1 :] for position in reversed(range(len(value)))]
        else:
            plainer = [PLAIN_ARGUMENTS[name]] if PLAIN_ARGUMENTS.get(name, value) != value else []
        for each in plainer:
            yield [*story[:index], (rule, {**arguments, name: each}), *story[index + 1 :]]
