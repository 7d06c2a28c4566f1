"""A contract is a property that holds for all arguments, however the code computes its result."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import Any

import hypothesis
from hypothesis import HealthCheck, Phase
from hypothesis import strategies as st


@dataclass(frozen=True)
class Contract:
    """A function that asserts a property, and a strategy for each of its arguments."""

    check: Callable[..., None]
    arguments: dict[str, st.SearchStrategy[Any]]
    # Whether CrossHair can solve for the arguments. It cannot for text or JSON.
    symbolic: bool = True

    @property
    def name(self) -> str:
        return self.check.__name__

    @classmethod
    def drawing(cls, **given: Any) -> Callable[[Callable[..., None]], Contract]:
        """Make a contract of a function, with a strategy for each argument. Its other arguments are False or True.

        A keyword that is no argument of the function sets a field of the contract.
        """

        def make_contract(check: Callable[..., None]) -> Contract:
            arguments = {name: given.get(name, st.booleans()) for name in inspect.signature(check).parameters}
            return cls(check, arguments, **{name: given[name] for name in given.keys() - arguments.keys()})

        return make_contract

    def try_cases(self, count: int, seed: int, *, shrinks: bool = True) -> int:
        """Return how many cases were tried, or raise the property's error with its arguments as a note."""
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


def contracts_of(*modules: ModuleType) -> tuple[Contract, ...]:
    """Return the contracts of these modules, so that none can be defined and then forgotten."""
    return tuple(value for module in modules for value in vars(module).values() if isinstance(value, Contract))
