"""A contract: one property of one function or more, and the arguments to try it with."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import hypothesis
from hypothesis import HealthCheck, Phase
from hypothesis import strategies as st


@dataclass(frozen=True)
class Contract:
    """A property, what it is about, and its arguments. ``symbolic``: arguments that crosshair can solve for."""

    check: Callable[..., None]
    about: tuple[str, ...]
    arguments: dict[str, st.SearchStrategy[Any]]
    symbolic: bool = True

    @property
    def name(self) -> str:
        return self.check.__name__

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
