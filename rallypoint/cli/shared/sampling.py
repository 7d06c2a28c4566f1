"""Samples a model beyond the sizes that can be searched: random walks, each with constants of its own.

The constants are the fields of the model's dataclasses, so a new one gets several values without an entry in any list.
A walk checks all invariants in each state, and all action properties for each of its steps. Where it comes to rest, it
also checks that no liveness property stays due forever. Its seed alone decides its constants and its steps.
"""

from __future__ import annotations

import random
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any

from rallypoint.cli.shared.spaces import Found, Model
from rallypoint.model.errors import UnusableError
from rallypoint.model.explorer import Code, Explorer, collector_off
from rallypoint.model.relation import fair_steps
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.model.walks import paced_walk
from rallypoint.spec.liveness import Liveness
from rallypoint.spec.parts import Protocol
from rallypoint.spec.protocols import PROTOCOLS, REGISTER, STORE
from rallypoint.tla.tools.manifest import Config, Counts, Expected, load_manifest

SAMPLED = (*PROTOCOLS, REGISTER, STORE)
MAX_NODES = 16
MAX_STEPS_PER_NODE = 60
MAX_DRAWS = 1_000
MAX_TRAP_STATES = 20
WALKS = {"etcd": 200, "etcd3": 200, "dynamic": 250, "register": 2_000, "store": 1_500}
"""The number of walks that take about 20 seconds of one core."""
ROUTINE = ("Rejoins", "Restarts", "Sets", "Gets", "Calls")
"""The budgets of what every node does again and again. They grow with the number of nodes, unlike those of faults."""
BOUNDS = (("Min", "Max"), ("OtherMin", "OtherMax"))


@dataclass(frozen=True)
class Sample:
    """The result of the walks through one model."""

    protocol: Protocol
    walks: int = 0
    steps: int = 0
    completed: int = 0
    """The number of walks that have completed a round. For the register and the store, that is a call."""
    largest: int = 0
    """The most nodes of a completed round, or the most clients that had completed a call at once."""
    values: Mapping[str, tuple[int | bool, ...]] = field(default_factory=dict)
    """The values of each number and truth value in those walks, by the constant's name in TLA+."""
    seconds: float = 0.0
    failure: str = ""
    """What went wrong in the last walk, and under which constants."""
    counterexample: Found | None = None
    """The run of that walk, unless the model has raised an exception."""
    command: str = ""
    """The command that repeats that walk."""

    @property
    def verdict(self) -> str:
        """``HOLDS`` means only that no walk has failed."""
        return VIOLATED if self.failure else HOLDS if self.completed else NOT_CHECKED

    @property
    def size(self) -> str:
        if self.protocol in PROTOCOLS:
            reached = f"a round, the largest of {self.largest} nodes"
        else:
            reached = f"calls, of up to {self.largest} clients"
        return f"{self.walks:,} random walks of {self.steps:,} steps in all; {self.completed:,} completed {reached}"

    @property
    def detail(self) -> str:
        """Why the verdict is not ``HOLDS``, or an empty text."""
        if self.failure:
            return f"{self.failure}; `{self.command}` repeats that walk"
        return "" if self.completed else "no walk has completed a round or a call"


def sample(
    protocol: Protocol, *, seed: int = 1, walks: int | None = None, on_progress: Callable[[str], None] | None = None
) -> Sample:
    """Take random walks through one of the ``SAMPLED`` models, until one fails. They have the seeds from ``seed`` on.

    Raises UnusableError if the manifest or the model admits no constants to walk with.
    """
    started, walks = time.monotonic(), walks or WALKS[protocol.name]
    space, result = _Space(protocol), Sample(protocol)
    values: dict[str, set[int | bool]] = defaultdict(set)
    for number in range(walks):
        if on_progress:
            on_progress(f"{protocol.title}: random walk {number + 1} of {walks}")
        rng = random.Random(seed + number)
        model = space.draw(rng)
        walk = _take_walk(model, rng)
        result = replace(result, walks=number + 1, steps=result.steps + walk.steps)
        if walk.largest:
            result = replace(result, completed=result.completed + 1, largest=max(result.largest, walk.largest))
            for name in space.scalars:
                values[name].add(model.config.constants[name])
        if walk.failure:
            command = f"rallypoint explore --sample {protocol.name} --seed {seed + number} --random 1"
            failure = f"{walk.failure}, with {space.describe(model.config)}"
            result = replace(result, failure=failure, counterexample=walk.counterexample, command=command)
            break
    in_order = {name: tuple(sorted(taken)) for name, taken in values.items()}
    return replace(result, values=in_order, seconds=time.monotonic() - started)


# --- the constants ----------------------------------------------------------------------------------------------------


class _Space:
    """The values that the constants of a protocol may take, for our own nodes with all their rules."""

    def __init__(self, protocol: Protocol) -> None:
        constants = protocol.twin.CONSTANTS
        self._protocol, self._places, self._defaults = protocol, constants.places(), constants.defaults()
        own = [it for it in load_manifest() if it.module == protocol.module and not (it.replaced or it.without)]
        most_rules = max((len(it.constants.get("Rules", ())) for it in own), default=0)
        own = [it for it in own if len(it.constants.get("Rules", ())) == most_rules]
        self._holding = [it for it in own if not it.expected.property]
        self._unsafe = [it for it in own if it.expected.property in protocol.properties.INVARIANTS]
        if not self._holding:
            where = f"no configuration of {protocol.module} holds"
            raise UnusableError(f"cannot sample {protocol.name}", where, "add one to its manifest")
        self._usual = {**self._defaults, **self._holding[0].constants}
        self.scalars = [name for name in self._places if isinstance(self._usual.get(name), int)]

    def draw(self, rng: random.Random) -> Model:
        """Return the model with random constants that it accepts."""
        refusal = ""
        for _ in range(MAX_DRAWS):
            config = replace(
                self._holding[0],
                name=f"a walk through {self._protocol.name}",
                about="From the last state on, a fair run can leave the property due forever.",
                constants=self._draw_constants(rng),
                expected=Expected("holds"),
                counts=Counts(),
            )
            try:
                return Model(config)
            except ValueError as error:
                refusal = str(error)
        what = f"the model refuses {MAX_DRAWS:,} random choices of its constants"
        raise UnusableError(what, refusal, "give a new constant a default that suits all sizes")

    def describe(self, config: Config) -> str:
        """List the constants that do not have their defaults."""
        drawn = ((name, config.constants[name]) for name in self._places if name in config.constants)
        defaults = {name: list(it) if isinstance(it, tuple) else it for name, it in self._defaults.items()}
        return ", ".join(f"{name}={value}" for name, value in drawn if value != defaults.get(name))

    def _draw_constants(self, rng: random.Random) -> dict[str, Any]:
        nodes = rng.choice((rng.randint(2, 6), rng.randint(5, MAX_NODES), rng.randint(5, MAX_NODES)))
        # A set, such as the slots with other bounds, is that of some configuration.
        drawn = {**self._usual, **rng.choice(self._holding).constants}
        drawn |= {name: self._draw_value(name, nodes, rng) for name in self.scalars}
        for low, high in BOUNDS:
            if low in self.scalars:
                drawn[low] = rng.randint(1, nodes)
                usual = (nodes, rng.randint(1, nodes), rng.randint(1, MAX_NODES))
                drawn[high] = max(drawn[low], rng.choice((*usual, *usual, 10 ** rng.randint(2, 5))))
        return {**drawn, "N": nodes}

    def _draw_value(self, name: str, nodes: int, rng: random.Random) -> int | bool:
        default = self._defaults.get(name, 1)
        if isinstance(default, bool):
            return default if self._is_known_to_fail(name) else rng.choice((False, True))
        if name in ROUTINE:
            return rng.randint(nodes, 3 * nodes) if rng.random() < 0.9 else 0
        if self._places[name].startswith("Budget."):
            return rng.choice((0, 0, 0, 0, 1, 1, 2, 3))
        lowest = min(default, 1)  # A 0 is often a division by zero, or has a meaning that the default would show.
        return rng.choice((default, rng.randint(lowest, 4), rng.randint(lowest, max(MAX_NODES, 2 * default))))

    def _is_known_to_fail(self, name: str) -> bool:
        """Does the manifest change this truth value to show a limit of the protocol, under all its rules?"""
        return any(it.constants.get(name, self._defaults[name]) != self._defaults[name] for it in self._unsafe)


# --- one walk ---------------------------------------------------------------------------------------------------------


@dataclass
class _Walk:
    steps: int = 0
    largest: int = 0
    failure: str = ""
    counterexample: Found | None = None


@collector_off()
def _take_walk(model: Model, rng: random.Random) -> _Walk:
    walk, path, started = _Walk(), [], time.monotonic()
    try:
        explorer = Explorer(model.space)
        for code, is_at_rest in islice(paced_walk(explorer, rng), MAX_STEPS_PER_NODE * (model.space.workers + 1)):
            path.append(code)
            state = explorer.decode(code)
            walk.steps, walk.largest = len(path) - 1, max(walk.largest, _count_served(model.protocol, state))
            if name := _find_violated_by_step(model, explorer, path) or _find_violated(
                model, state, is_at_rest=is_at_rest
            ):
                runs, seconds = {name: explorer.run(path)}, time.monotonic() - started
                walk.failure = f"{name} is violated after {walk.steps} steps"
                walk.counterexample = Found(model, runs, len(path), walk.steps, walk.steps, seconds, False, walks=1)
                break
    except Exception as error:  # A changed model may raise anything, and the seed must not be lost with it.
        walk.failure = f"the model raises {error!r} after {walk.steps} steps"
    return walk


def _find_violated_by_step(model: Model, explorer: Explorer, path: Sequence[Code]) -> str | None:
    """Return the name of an action property that the last step of this path violates."""
    properties = model.protocol.action_properties
    if len(path) < 2 or not properties:
        return None
    before, after = map(explorer.decode, path[-2:])
    action = explorer.action_between(*path[-2:])
    return next((name for name, it in properties.items() if not it.holds(model.space, before, action, after)), None)


def _find_violated(model: Model, state: Any, *, is_at_rest: bool) -> str | None:
    """Return the name of a property that this state violates."""
    config, properties = model.space, model.protocol.properties
    for name, holds in properties.INVARIANTS.items():
        if not holds(config, state):
            return name
    if is_at_rest and not model.config.constants.get("Others"):  # Progress is promised only for equal bounds.
        return next((name for name, it in properties.LIVENESS.items() if _stays_due(config, state, it)), None)
    return None


def _stays_due(config: Any, start: Any, liveness: Liveness) -> bool:
    """Do the steps that fairness demands lead to only a few states, in all of which the property is still due?"""
    states = [start]
    for state in states:
        if len(states) > MAX_TRAP_STATES or not liveness.due(config, state) or liveness.goal(config, state):
            return False
        for fairness_class, step in fair_steps(config, state, True):
            if fairness_class is not None and step.state not in states:
                states.append(step.state)
    return True


def _count_served(protocol: Protocol, state: Any) -> int:
    """Return the largest world size of a member, or the number of clients whose last call has ended."""
    if protocol in PROTOCOLS:
        return max((worker.world or 0 for worker in state.workers if worker.pc == "member"), default=0)
    return sum(worker.pc.startswith("idle ") for worker in state.workers)
