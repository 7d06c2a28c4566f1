"""Finds the runs that the page offers: the shortest violation, and a run with the same faults under our rules."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from operator import eq
from typing import Any

from rallypoint.cli.explore.walker import SHOWN, Walker
from rallypoint.cli.shared import spaces
from rallypoint.model.relation import Step
from rallypoint.spec.protocols import of_module
from rallypoint.testing.model_walks.paths import MAX_STEPS
from rallypoint.tla.tools.manifest import load_manifest

SEARCHED_STATES = 200_000  # The search for a violation gives up after this many states.
COMPARED_STEPS = 2_000  # So many steps are considered as the place of one fault.


def list_configurations() -> dict[str, list[tuple[str, str]]]:
    """Return the name and the description of each configuration that the page can show, by the title of its model."""
    return {
        protocol.title: [(it.name, it.about) for it in load_manifest() if of_module(it.module) == protocol]
        for protocol in SHOWN
    }


def show_violation(walker: Walker, current_path: Sequence[str]) -> dict[str, Any]:
    """Describe the shortest run that violates a property of the configuration, or else stay on the current path."""
    found = spaces.explore(walker.config, max_states=SEARCHED_STATES)
    if not found.runs:
        return walker.look(current_path) | {"note": f"The search has found no violation ({found.verdict})."}
    name, run = next(iter(found.runs.items()))
    path, state = [], walker.initial
    note = "This is the shortest run to a violation."
    if walker.config.properties:
        note = f"This is the shortest run after which {name} can stay unfulfilled forever."
    for step in run:
        label = next((label for label, offered in walker.steps(state).items() if offered.state == step.state), None)
        if label is None:
            note = f"The shortest run that violates {name} goes on with a {step.action} that exists only in fair runs."
            note += f" “rallypoint explore {walker.config.name}” prints all of it."
            break
        path.append(label)
        state = step.state
    return walker.look(path) | {"note": note}


def show_ours(theirs: Walker, their_path: Sequence[str]) -> dict[str, Any]:
    """Describe a run of our nodes with the faults, choices and calls of this path, until nothing more changes.

    Our nodes take other steps than PyTorch's. So each fault strikes where the nodes' states are most alike.
    """
    ours = _find_counterpart(theirs)
    state, path, missing = ours.initial, list[str](), ""
    for before, wanted in zip(*theirs.follow(their_path), strict=False):
        if before.left == wanted.state.left:
            continue
        nearby = islice(_reachable_steps(ours, state), COMPARED_STEPS)
        if places := [place for place in nearby if place[2].action == wanted.action]:
            marks = _landmarks(theirs, before, wanted)
            way, _, step = max(places, key=lambda place: list(map(eq, marks, _landmarks(ours, *place[1:]))))
            state, path = step.state, path + way
        else:
            missing += f" It lacks {wanted.action}, for which our rules offer no step here."
    seen = {state}
    while len(path) < MAX_STEPS:
        free = [it for it in ours.steps(state).items() if it[1].state.left == state.left and it[1].state not in seen]
        if not free:
            break
        path.append(free[0][0])
        seen.add(state := free[0][1].state)
    shown = ours.look(path)
    verdict = " It violates no invariant." * all(it["first"] is None for it in shown["properties"])
    return shown | {"note": f"This run has the faults of {theirs.config.name}, under our rules.{missing}{verdict}"}


def _find_counterpart(theirs: Walker) -> Walker:
    """Return the most similar configuration of our nodes, with the same numbers of nodes and of faults."""
    name, constants = theirs.config.name.removesuffix("-upstream"), theirs.config.constants
    holding = (it for it in load_manifest() if of_module(it.module) == theirs.protocol and not it.expected.property)
    holding = (it for it in holding if not it.without and not it.replaced and spaces.Model(it).whose() == "ours")
    entry = max(
        holding, key=lambda it: (it.name == name, sum(item in constants.items() for item in it.constants.items()))
    )
    numbers = ((key, value) for key, value in constants.items() if type(value) is int)
    return Walker(entry, [f"{key}={value}" for key, value in numbers if entry.constants.get(key, value) != value])


def _reachable_steps(walker: Walker, start: Any) -> Iterator[tuple[list[str], Any, Step]]:
    """Yield each step that can follow after free steps, nearest first: the path through it, its state, and itself."""
    queue, seen = [(list[str](), start)], {start}
    for way, state in queue:  # The list grows while it is read.
        for label, step in walker.steps(state).items():
            yield [*way, label], state, step
            if step.state.left == state.left and step.state not in seen:
                seen.add(step.state)
                queue.append(([*way, label], step.state))


def _landmarks(walker: Walker, before: Any, step: Step) -> list[object]:
    """Return the facts by which two places of a fault are compared, the most important first."""
    struck = [] if step.slot is None else [before.workers[step.slot].pc, walker.describe_state(step.state, step.slot)]
    status = walker.describe_document(before).partition(",")[0]
    return [*struck, status, step.slot, step.key, *(worker.pc for worker in before.workers)]
