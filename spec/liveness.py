"""Liveness: the search for fair runs in which something never comes to pass.

May live here: the search for fair cycles. Must not live here: the properties, or which steps are fair.

A property says: whenever ``due`` holds, there comes a state in which it does not, or in which ``goal`` holds. It is
violated by a fair run that stays in states that are due and no goal: such a run ends in a strongly connected set of
them in which every fairness class is either taken, or somewhere cannot be taken.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias, TypeVar

from rallypoint.model.explorer import Violation, collector_off
from rallypoint.model.relation import Step, fair_steps, relation

Predicate: TypeAlias = Callable[[Any, Any], bool]
Node = TypeVar("Node", bound=Hashable)
Graph: TypeAlias = Mapping[Node, Sequence[tuple["int | None", Node]]]
"""Every state with its steps: the fairness class of each, and the state after it."""
Parents: TypeAlias = dict[int, tuple[int, Step]]


@dataclass(frozen=True, slots=True)
class Liveness:
    """``due`` leads to ``goal`` or to the end of ``due``."""

    name: str
    due: Predicate
    goal: Predicate = lambda config, state: False


@dataclass(frozen=True, slots=True)
class Verdict:
    """``obliged``: in how many of ``states`` the property is due (none: it says nothing); ``edges``, ``depth``: as for
    ``Exploration``. ``violation``: a shortest run into states that a fair run need not leave, None if there are none.
    """

    states: int
    edges: int
    depth: int
    obliged: int
    violation: Violation | None


@collector_off()
def check(
    config: Any, properties: Iterable[Liveness], *, ttls: bool = True, max_states: int = 200_000
) -> dict[str, Verdict]:
    """Judge properties on the fair steps of ``config``, by name. Raises MemoryError beyond ``max_states``.

    Without ``ttls`` no TTL runs out: what comes to pass even so, nobody has to wait for one. Meant for runs in which
    nobody crashes.
    """
    states = [relation(config).initial(config)]
    numbers = {states[0]: 0}  # a state's hash takes long
    parents: Parents = {}
    graph: dict[int, list[tuple[int | None, int]]] = {}
    for number, state in enumerate(states):
        graph[number] = []
        for owed, step in fair_steps(config, state, ttls):
            target = numbers.setdefault(step.state, len(states))
            graph[number].append((owed, target))
            if target == len(states):
                parents[target] = (number, step)
                states.append(step.state)
        if len(states) > max_states:
            raise MemoryError(f"more than {max_states} states")
    sizes = len(states), sum(map(len, graph.values())), len(_run(len(states) - 1, parents)) + 1
    verdicts = {}
    for it in properties:
        due = [number for number, state in enumerate(states) if it.due(config, state)]
        stuck = fair_ends(graph, {number for number in due if not it.goal(config, states[number])})
        violation = Violation(it.name, _run(min(stuck), parents)) if stuck else None
        verdicts[it.name] = Verdict(*sizes, len(due), violation)
    return verdicts


def fair_ends(graph: Graph[Node], region: set[Node]) -> set[Node]:
    """Those states of the region among which a fair run can stay for ever; one that ends stays where it is."""
    from networkx import DiGraph, strongly_connected_components  # it takes long, and few commands need it

    steps = {state: [step for step in graph[state] if step[1] != state] for state in region}  # else it is none
    inside = {state: [target for _, target in steps[state] if target in region] for state in region}
    return set().union(*(it for it in strongly_connected_components(DiGraph(inside)) if _is_fair(it, steps)))


def _is_fair(component: set[Node], graph: Graph[Node]) -> bool:
    """Each class of steps is taken inside the component, or is impossible in one of its states."""
    owed = {kind for state in component for kind, _ in graph[state]} - {None}
    taken = {kind for state in component for kind, target in graph[state] if target in component}
    return all(
        kind in taken or any(kind not in {other for other, _ in graph[state]} for state in component) for kind in owed
    )


def _run(state: int, parents: Parents) -> tuple[Step, ...]:
    run: list[Step] = []
    while state in parents:
        state, step = parents[state]
        run.append(step)
    return tuple(reversed(run))
