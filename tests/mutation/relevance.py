"""Guesses which tests kill a mutant soonest, from the words that they share with the mutated code.

The guess only sets the order. A mutant survives only after all tests.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

NAME_WEIGHT = 3
"""A word in a name has more weight than one in a body."""


class Text(NamedTuple):
    """A test or a mutant."""

    name: str
    body: str


def split_words(text: str) -> set[str]:
    """``WorkerHooks._accept`` has the words worker, hook and accept."""
    return {word.lower().removesuffix("s") for word in re.findall(r"[A-Z]?[a-z]{3,}|[A-Z]{3,}", text)}


def _weigh_words(text: Text) -> dict[str, int]:
    return dict.fromkeys(split_words(text.body), 1) | dict.fromkeys(split_words(text.name), NAME_WEIGHT)


class Ranking:
    def __init__(self, tests: Mapping[Text, float]) -> None:
        """``tests`` has the expected seconds of each test."""
        self._seconds = tests
        self._words = {test: _weigh_words(test) for test in tests}
        counts = Counter(word for words in self._words.values() for word in words)
        self._rarity = {word: math.log(len(tests) / count) for word, count in counts.items()}

    def sort_for(self, mutant: Text) -> list[Text]:
        """Return all tests. Those that share rare words with the mutant come first, and of those the short ones."""
        wanted = _weigh_words(mutant)

        def promise(test: Text) -> float:
            words = self._words[test]
            shared = sum(wanted[word] * words[word] * self._rarity[word] for word in wanted.keys() & words.keys())
            return shared**2 / math.sqrt(len(words) * (5 + self._seconds[test]))

        return sorted(self._words, key=promise, reverse=True)
