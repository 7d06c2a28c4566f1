"""What the transition relations of all protocols share: steps, budgets, and the ids of nodes.

A protocol defines its relation in the module ``system`` of its folder, which has these names:

    Config, Budget, State    One bounded system, the faults that may occur in it, and one of its states.
    initial                  Returns the first state.
    moves                    Returns the steps that one node can take.
    environment              Returns the steps that no node takes, such as the expiry of a key.
    leased                   Returns the keys that a node keeps from expiring.
    remember                 Updates the history that the properties need.
    results_of               Returns what a node's public calls return, unless its own state has all of that.

``steps`` combines them. The protocol's module ``fair`` has the same steps under fairness.

In a model, a node has the id "SLOT.INCARNATION". It keeps its slot, and gets a new incarnation when it restarts.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields, replace
from importlib import import_module
from typing import Any, NamedTuple, Protocol, TypeVar

T = TypeVar("T")


class Move(NamedTuple):
    """A step that one node can take, whether or not the budget allows it."""

    action: str
    """The name of the step, as in the TLA+ specification."""
    store: Any
    """The store after the step."""
    worker: Any
    """The node after the step."""
    cost: str | None = None
    """The field of the budget that the step uses, or None if it is free."""
    request: Any = None
    """The node's request, or None if the step is a timeout, a crash or another local event."""
    reply: Any = None


class Event(NamedTuple):
    """A step that no node takes, whether or not the budget allows it."""

    action: str
    store: Any
    """The store after the step."""
    cost: str | None
    """The field of the budget that the step uses, or None if it is free."""
    key: str | None = None
    """The key, lease or node that the step concerns."""
    request: Any = None
    """A delayed request that arrives in this step."""
    reply: Any = None


class Step(NamedTuple):
    """A labelled transition of the whole system."""

    action: str
    slot: int | None
    """The slot of the node that takes the step, or None for the environment."""
    state: Any
    """The state after the step."""
    request: Any = None
    reply: Any = None
    key: str | None = None
    """The key, lease or node that a step of the environment concerns."""


def relation(config: Any) -> Any:
    """Return the ``system`` module that a configuration belongs to."""
    return sys.modules[type(config).__module__]


class Named(Protocol):
    """A node of any protocol."""

    @property
    def id(self) -> str: ...


def slot_of(worker: Named) -> int:
    """Return the node's slot: its index in ``State.workers``."""
    return int(worker.id.partition(".")[0])


def next_id(worker: Named) -> str:
    """Return the id of the node's next incarnation."""
    slot, incarnation = worker.id.split(".")
    return f"{slot}.{int(incarnation) + 1}"


def address_of(worker: Named) -> str:
    """Return the address at which the node would serve the workers' store. Its host is the node's id."""
    return f"{worker.id}:1"


def pay(left: T, cost: str | None) -> T | None:
    """Return the budget after a step with this cost, or None if the budget does not allow the step."""
    if cost is None:
        return left
    remaining: int = getattr(left, cost)
    return replace(left, **{cost: remaining - 1}) if remaining else None  # type: ignore[type-var]


def paid(before: Any, after: Any) -> str | None:
    """Return the name of the budget's field that a step has used, or None if the step was free."""
    return next(
        (field.name for field in fields(before) if getattr(before, field.name) != getattr(after, field.name)), None
    )


def with_worker(state: Any, slot: int, worker: Any) -> Any:
    """Return the state with another node in one slot."""
    return state._replace(workers=(*state.workers[:slot], worker, *state.workers[slot + 1 :]))


def held_keys(config: Any, workers: Iterable[Any]) -> frozenset[str]:
    """Return the keys that these nodes keep alive."""
    return frozenset(key for worker in workers for key in relation(config).leased(config, worker))


def steps(config: Any, state: Any) -> Iterator[Step]:
    """Yield all transitions from a state. This is the definition; the explorer computes the same with caches.

    Args:
        config: The ``Config`` of any model.
        state: A state of that model, such as the result of its ``initial``.
    """
    system = relation(config)

    def after(store: Any, workers: tuple[Any, ...], left: Any) -> Any:
        return system.State(store, workers, left, system.remember(config.rules, state.history, state.store, store))

    for slot, worker in enumerate(state.workers):
        for move in system.moves(config, state.store, worker):
            left = pay(state.left, move.cost)
            if left is not None:
                workers = (*state.workers[:slot], move.worker, *state.workers[slot + 1 :])
                yield Step(move.action, slot, after(move.store, workers, left), move.request, move.reply)
    for event in system.environment(config.rules, state.store, held_keys(config, state.workers)):
        left = pay(state.left, event.cost)
        if left is not None:
            successor = after(event.store, state.workers, left)
            yield Step(event.action, None, successor, event.request, event.reply, event.key)


def answered_steps(table: Mapping[Any, Any], config: Any, state: Any, ttls: bool) -> Iterator[tuple[int | None, Step]]:
    """Yield the ``fair_steps`` of a model in which only the requests of its ``table`` must happen."""
    requests = {row.action for row in table.values()}
    for step in steps(config, state):
        yield step.slot if step.action in requests else None, step


def fair_steps(config: Any, state: Any, ttls: bool) -> Iterator[tuple[int | None, Step]]:
    """Yield the transitions under fairness, each with its fairness class.

    If some step of a class stays possible forever, one must eventually be taken. The class is None for a fault or a
    free choice, which need never happen. Without ``ttls``, no TTL runs out, which shows that nobody has to wait for
    one.
    """
    yield from import_module(".fair", relation(config).__package__).steps(config, state, ttls)
