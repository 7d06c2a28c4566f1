"""Translates a model's nodes, states and graph into TLA+ values. The twins of all protocols share this code.

A twin (``twin_PROTOCOL.py``) has ``CONSTANTS``, the classes whose fields are the constants of the module;
``model_config``, the model's configuration for an entry of the manifest; and ``tla_state``, a state of the model as TLC
prints it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, replace
from functools import lru_cache
from typing import Any

from rallypoint.model.explorer import Explorer, collector_off
from rallypoint.model.relation import fair_steps, relation
from rallypoint.tla.tools.graph import Graph
from rallypoint.tla.tools.values import State, Value, canonical, function

TTLS_RUN_OUT = {"Fair": True, "FairWithoutTtl": False}
"""The formulas that a protocol's ``fair.py`` implements, and whether TTLs expire in each."""


def worker(it: Any, **own: object) -> Value:
    """Return a node as a TLA+ record, with the common fields and its protocol's ``own``."""
    place = {"version": it.version or 0, "rank": -1 if it.rank is None else it.rank, "world": it.world or 0}
    return canonical({"pc": it.pc, "outcome": it.outcome, **place, **own})


def variables(state: Any, record: Callable[[Any], Value], **own: Value) -> State:
    """Return a TLA+ state with the common variables and the protocol's ``own``. ``record`` translates each node."""
    workers = function(dict(enumerate(map(record, state.workers))))
    return State({"w": workers, "left": record_of(state.left), "hist": record_of(state.history), **own})


@lru_cache(maxsize=1 << 12)
def record_of(it: Any) -> Value:
    return canonical(asdict(it))


def numbered(config: Any, specification: str) -> Iterator[tuple[Any, list[tuple[str, int]]]]:
    """Yield each state breadth first, with its steps as pairs of the action and the target's index in this order."""
    explorer, ttls = Explorer(config), TTLS_RUN_OUT.get(specification)
    queue = [explorer.start]
    numbers = {queue[0]: 0}
    for code in queue:
        state = explorer.decode(code)
        if ttls is None:
            steps = list(explorer.successors(code))
        else:
            steps = [(step.action, explorer.encode(step.state)) for _, step in fair_steps(config, state, ttls)]
        for _, target in steps:
            if numbers.setdefault(target, len(queue)) == len(queue):
                queue.append(target)
        yield state, [(action, numbers[target]) for action, target in steps]


@collector_off()
def model_graph(config: Any, tla_state: Callable[[Any, Any], State], specification: str = "Spec") -> Graph:
    """Return the model's labelled state graph, for a comparison with TLC's dump of this ``specification``."""
    found = list(numbered(config, specification))
    states = [tla_state(config, state) for state, _ in found]
    if len(set(states)) != len(states):
        raise ValueError("two states of the model are one of the specification")
    edges = Counter(
        (states[source], action, states[target]) for source, (_, steps) in enumerate(found) for action, target in steps
    )
    results = dict(zip(states, public_results(config, [state for state, _ in found]), strict=True))
    return replace(Graph.from_edges(states[:1], edges), results=results)


def public_results(config: Any, states: Sequence[Any]) -> list[Value]:
    """Return the value of the operator ``graph.RESULTS`` in each state, or () if the model has no ``results_of``."""
    results_of = getattr(relation(config), "results_of", None)
    if results_of is None:
        return [()] * len(states)
    known: dict[tuple[int, int], Value] = {}

    def of_node(store: Any, node: Any) -> Value:
        key = id(store), id(node)  # Hashing a store is slow, and the explorer shares equal parts among its states.
        if key not in known:
            known[key] = canonical(results_of(config, store, node))
        return known[key]

    return [function({slot: of_node(it.store, node) for slot, node in enumerate(it.workers)}) for it in states]
