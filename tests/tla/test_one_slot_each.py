"""A search finds a node with two unnamed places, whichever kind of node the other one is."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rallypoint.cli.shared import spaces
from rallypoint.tla.tools.manifest import Config, changed, load_manifest, select

CHANGES = {"mixed-lost-replies": "LostReplies=1", "without-owned-slots": "N=2"}


def two_nodes(name: str) -> Config:
    [entry] = select(load_manifest(), [name])
    return replace(changed(entry, [CHANGES[name]]), time="full", invariants=("OneSlotEach",))


@pytest.mark.parametrize("name", CHANGES)
def test_the_model_finds_the_second_place(name: str) -> None:
    assert list(spaces.explore(two_nodes(name)).runs) == ["OneSlotEach"]
