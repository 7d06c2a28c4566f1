"""Shortens the story of a failure.

No step of a ``CallMachine`` needs the result of another, so any of them can be left out. Trying that directly takes
seconds, where Hypothesis's own shrinking can take minutes.
"""

import ast
import inspect
from typing import NamedTuple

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


class BrokenPromiseError(AssertionError):
    def __init__(self, promise, message):
        super().__init__(message)
        self.promise = promise


class Step(NamedTuple):
    rule: str
    arguments: dict


def read_story(notes):
    """Return the steps that Hypothesis has printed, without the teardown."""
    calls = (ast.parse(note, mode="eval").body for note in notes if note.startswith("state."))
    return [
        Step(call.func.attr, {str(keyword.arg): ast.literal_eval(keyword.value) for keyword in call.keywords})
        for call in calls
        if isinstance(call, ast.Call) and isinstance(call.func, ast.Attribute) and call.func.attr != "teardown"
    ]


def write_story(machine, steps):
    lines = []
    for rule, arguments in steps:
        names = [name for name in inspect.signature(getattr(machine, rule)).parameters if name in arguments]
        lines.append(f"state.{rule}({', '.join(f'{name}={arguments[name]!r}' for name in names)})")
    return "\n".join([f"state = {machine.__name__}()", *lines, "state.teardown()"])


def replay(machine, steps, promise):
    """Run a story, and return the error if it breaks this promise."""
    state = machine()
    state.promises = [promise]
    try:
        try:
            for rule, arguments in steps:
                getattr(state, rule)(**arguments)
        finally:
            state.teardown()
    except BrokenPromiseError as error:
        return error
    return None


def shorten(machine, steps, promise):
    """Return a story that still breaks the promise, and from which no step and no fault can be left out."""

    def fails(candidate):
        return replay(machine, candidate, promise) is not None

    story, before = list(steps), None
    while story != before:
        before = list(story)
        for size in (8, 4, 2, 1):
            for start in reversed(range(1, len(story), size)):
                if fails(shorter := story[:start] + story[start + size :]):
                    story = shorter
        for index in range(len(story)):
            while found := next((it for it in _simplify(story, index) if fails(it)), None):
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
            yield [*story[:index], Step(rule, {**arguments, name: each}), *story[index + 1 :]]
