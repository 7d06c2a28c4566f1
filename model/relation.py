"""What the transition relations of all protocols share: steps, budgets, names of workers.

A protocol's relation is the module ``system`` in its folder. It has ``Budget``, ``Config``, ``State`` (store, workers,
left, history), ``initial``, ``moves`` (of one worker), ``environment`` (what nobody does), ``leased`` (what a worker
keeps from the environment) and ``remember``. The module ``fair`` beside it has the ``steps`` when time is fair.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from dataclasses import fields, replace
from importlib import import_module
from typing import Any, NamedTuple, Protocol, TypeVar

T = TypeVar("T")


class Move(NamedTuple):
    """A step of one worker. ``cost`` names the budget that it draws on. ``request`` None: an event, no request."""

    action: str
    store: Any
    worker: Any
    cost: str | None = None
    request: Any = None
    reply: Any = None


class Event(NamedTuple):
    """A step of the environment, which no worker takes. ``cost`` as for ``Move``; ``key``: what it happens to."""

    action: str
    store: Any
    cost: str | None
    key: str | None = None
    request: Any = None
    reply: Any = None


class Step(NamedTuple):
    """A labelled transition: who (slot number, None for the environment), what, and the state after it."""

    action: str
    slot: int | None
    state: Any
    request: Any = None
    reply: Any = None
    key: str | None = None


def relation(config: Any) -> Any:
    """The module whose steps a configuration is about: the one that defines its class."""
    return sys.modules[type(config).__module__]


class Named(Protocol):
    """A worker of whichever protocol."""

    @property
    def id(self) -> str: ...


def slot_of(worker: Named) -> int:
    return int(worker.id.partition(".")[0])


def next_id(worker: Named) -> str:
    """The id of the next incarnation in the same slot."""
    slot, incarnation = worker.id.split(".")
    return f"{slot}.{int(incarnation) + 1}"


def pay(left: T, cost: str | None) -> T | None:
    """The budget after a step, None if it is used up."""
    if cost is None:
        return left
    have: int = getattr(left, cost)
    return replace(left, **{cost: have - 1}) if have else None  # type: ignore[type-var]


def paid(before: Any, after: Any) -> str | None:
    """The budget that a step drew on."""
    return next((one.name for one in fields(before) if getattr(before, one.name) != getattr(after, one.name)), None)


def held_keys(config: Any, workers: Iterable[Any]) -> frozenset[str]:
    """What some worker keeps alive."""
    return frozenset(key for worker in workers for key in relation(config).leased(config, worker))


def steps(config: Any, state: Any) -> Iterator[Step]:
    """All transitions from ``state``: the definition, in plain values. The explorer computes the same faster."""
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
            then = after(event.store, state.workers, left)
            yield Step(event.action, None, then, event.request, event.reply, event.key)


def fair_steps(config: Any, state: Any, ttls: bool) -> Iterator[tuple[int | None, Step]]:
    """The transitions when time is fair. Without ``ttls``, none runs out: nobody is to wait for one.

    Each comes with the class of steps that must be taken some day if it can be taken from some day on; with None if
    it is a fault, or the choice of an agent.
    """
    yield from import_module(".fair", relation(config).__package__).steps(config, state, ttls)
