"""Checks liveness properties: it searches for a fair run in which something that must happen never does.

A property says that whenever ``due`` holds, a state follows in which it no longer holds, or in which ``goal`` holds. A
violation is a fair run that stays forever among the states in which the property is due and has not reached its goal.
Such a run ends in a strongly connected set of these states. The run is fair if each fairness class either takes a step
inside the set, or is impossible in one of its states.

The properties are in the protocols' own modules, and the ``fair`` module of each model says which steps are fair.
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
"""Maps each state to its steps. A step is a pair of its fairness class and the next state."""
Parents: TypeAlias = dict[int, tuple[int, Step]]


@dataclass(frozen=True, slots=True)
class Liveness:
    """The property that ``due`` does not hold forever, unless ``goal`` is reached."""

    name: str
    due: Predicate
    goal: Predicate = lambda config, state: False


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of checking one property."""

    states: int
    edges: int
    depth: int
    """The number of states on the longest of all shortest paths from the initial state."""
    obliged: int
    """The number of states in which the property is due. If it is 0, the check has shown nothing."""
    violation: Violation | None
    """A shortest run into a set of states that a fair run need never leave, or None if the property holds."""


@collector_off()
def check(
    config: Any, properties: Iterable[Liveness], *, ttls: bool = True, max_states: int = 200_000
) -> dict[str, Verdict]:
    """Check properties on the fair steps of a configuration, and return the verdicts by name.

    Without ``ttls``, no TTL runs out. If a property still holds, nobody has to wait for a TTL; this is meant for
    configurations without crashes. Raises MemoryError if there are more than ``max_states`` states.
    """
    states = [relation(config).initial(config)]
    numbers = {states[0]: 0}  # The graph uses numbers, because hashing a state is slow.
    parents: Parents = {}
    graph: dict[int, list[tuple[int | None, int]]] = {}
    for number, state in enumerate(states):
        graph[number] = []
        for fairness_class, step in fair_steps(config, state, ttls):
            target = numbers.setdefault(step.state, len(states))
            graph[number].append((fairness_class, target))
            if target == len(states):
                parents[target] = (number, step)
                states.append(step.state)
        if len(states) > max_states:
            raise MemoryError(f"more than {max_states} states")
    edges = sum(map(len, graph.values()))
    depth = len(_run(len(states) - 1, parents)) + 1
    verdicts = {}
    for liveness in properties:
        due = [number for number, state in enumerate(states) if liveness.due(config, state)]
        stuck = fair_ends(graph, {number for number in due if not liveness.goal(config, states[number])})
        violation = Violation(liveness.name, _run(min(stuck), parents)) if stuck else None
        verdicts[liveness.name] = Verdict(len(states), edges, depth, obliged=len(due), violation=violation)
    return verdicts


def fair_ends(graph: Graph[Node], region: set[Node]) -> set[Node]:
    """Return the states of a region among which a fair run can stay forever. A run that ends stays where it is."""
    from networkx import DiGraph, strongly_connected_components  # The import is slow, and few commands need it.

    # As in TLA+, a step that changes nothing does not count as taken.
    steps = {state: [(kind, target) for kind, target in graph[state] if target != state] for state in region}
    successors = {state: [target for _, target in steps[state] if target in region] for state in region}
    components = strongly_connected_components(DiGraph(successors))
    return set().union(*(component for component in components if _is_fair(component, steps)))


def _is_fair(component: set[Node], graph: Graph[Node]) -> bool:
    """Return whether each fairness class takes a step inside the component, or is impossible in one of its states."""
    always_possible = set.intersection(*({kind for kind, _ in graph[state]} for state in component)) - {None}
    taken = {kind for state in component for kind, target in graph[state] if target in component}
    return always_possible <= taken


def _run(state: int, parents: Parents) -> tuple[Step, ...]:
    """Return the steps that lead from the initial state to this one."""
    run: list[Step] = []
    while state in parents:
        state, step = parents[state]
        run.append(step)
    return tuple(reversed(run))
