"""Where the random choices of a job come from: a seed, or hypothesis, which can shrink them."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Protocol


class Choices(Protocol):
    def choose_index(self, weights: Sequence[int]) -> int:
        """Return an index, in these proportions. The first one stands for the simplest job."""


class RandomChoices:
    def __init__(self, seed: int | str) -> None:
        self._random = Random(seed)

    def choose_index(self, weights: Sequence[int]) -> int:
        return self._random.choices(range(len(weights)), weights)[0]
