"""A contract: one property of one function or more, and the arguments to try it with."""

from __future__ import annotations

import inspect
import itertools
import math
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from types import ModuleType
from typing import Any

import hypothesis
from hypothesis import HealthCheck, Phase
from hypothesis import strategies as st

COMBINATIONS_PER_CASE = 50  # Hypothesis takes far longer to draw arguments than a pure function takes to run.


@dataclass(frozen=True)
class Contract:
    """A property, what it is about, and its arguments. ``symbolic``: arguments that crosshair can solve for."""

    check: Callable[..., None]
    about: tuple[str, ...]
    arguments: dict[str, st.SearchStrategy[Any]]
    symbolic: bool = True
    choices: Mapping[str, Sequence[object]] | None = None
    """All values of each argument, if they are few. ``try_cases`` then combines them without hypothesis."""

    @property
    def name(self) -> str:
        return self.check.__name__

    @classmethod
    def drawing(cls, *about: str, **given: Any) -> Callable[[Callable[..., None]], Contract]:
        """Make a contract of a function, with a strategy for each argument. Its other arguments are False or True.

        A keyword that is no argument of the function sets a field of the contract.
        """

        def make_contract(check: Callable[..., None]) -> Contract:
            arguments = {name: given.get(name, st.booleans()) for name in inspect.signature(check).parameters}
            return cls(check, about, arguments, **{name: given[name] for name in given.keys() - arguments.keys()})

        return make_contract

    def try_cases(self, count: int, seed: int, *, shrinks: bool = True) -> int:
        """Return how many cases were tried, or raise the property's error with its arguments as a note."""
        if self.choices is not None:
            return self._try_combinations(self.choices, COMBINATIONS_PER_CASE * count, seed)
        tried = 0
        phases = [Phase.generate, Phase.shrink] if shrinks else [Phase.generate]

        @hypothesis.seed(seed)
        @hypothesis.settings(
            max_examples=count,
            phases=phases,
            database=None,
            deadline=None,
            report_multiple_bugs=False,
            suppress_health_check=list(HealthCheck),
        )
        @hypothesis.given(**self.arguments)
        def try_case(**arguments: object) -> None:
            nonlocal tried
            tried += 1
            self.check(**arguments)

        try_case()
        return tried

    def _try_combinations(self, choices: Mapping[str, Sequence[object]], limit: int, seed: int) -> int:
        """Try all combinations, or a random sample if there are more than ``limit``."""
        total, generator = math.prod(map(len, choices.values())), random.Random(seed)
        combinations: Iterable[Sequence[object]] = itertools.product(*choices.values())
        if total > limit:
            combinations = ([generator.choice(values) for values in choices.values()] for _ in range(limit))
        for combination in combinations:
            arguments = dict(zip(choices, combination, strict=True))
            try:
                self.check(**arguments)
            except Exception as error:
                vars(error).setdefault("__notes__", []).append(f"Arguments: {arguments}")
                raise
        return min(total, limit)


def for_all(**values: Sequence[object]) -> Callable[[Callable[..., None]], Contract]:
    """Make a contract of a function, for all combinations of these values. Its other arguments are False or True."""

    def make_contract(check: Callable[..., None]) -> Contract:
        choices = {**dict.fromkeys(inspect.signature(check).parameters, (False, True)), **values}
        arguments = {name: st.sampled_from(some) for name, some in choices.items()}
        return Contract(check, (), arguments, symbolic=False, choices=choices)

    return make_contract


def contracts_of(*modules: ModuleType) -> tuple[Contract, ...]:
    """Return the contracts of these modules, so that none can be defined and then forgotten."""
    return tuple(value for module in modules for value in vars(module).values() if isinstance(value, Contract))
