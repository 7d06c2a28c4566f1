"""The phrases that all protocols share carry their facts, and stay short in a large job."""

from __future__ import annotations

import pytest
from message_facts import mentions

from rallypoint.model.text import abbreviate_names, describe_joined

NAMES = [f"gpu{number}" for number in range(1000)]


def test_a_short_list_has_every_name() -> None:
    assert mentions(abbreviate_names(NAMES[:2]), *NAMES[:2])


def test_a_long_list_is_cut_and_does_not_look_complete() -> None:
    text = abbreviate_names(NAMES)
    shown = [name for name in NAMES if mentions(text, name)]
    assert 0 < len(shown) < 20
    assert text != abbreviate_names(shown)


@pytest.mark.parametrize(("count", "goal"), [(1, 3), (3, 6), (4, 6)])
def test_the_joined_nodes_are_compared_with_the_minimum_and_then_with_the_maximum(count: int, goal: int) -> None:
    assert mentions(describe_joined(count, 3, 6), count, goal)


def test_a_round_that_can_start_is_described_differently_from_one_that_lacks_nodes() -> None:
    assert len({describe_joined(4, *bounds) for bounds in ((3, 6), (6, 6), (6, 9))}) == 3
