"""The contracts of what outlasts a round or a process: a launch's description, the logs, and the marks of deaths."""

from __future__ import annotations

import argparse
import dataclasses
import os
import tempfile
from collections import namedtuple
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from contract import Contract
from hypothesis import strategies as st
from isolated_tests import write_file
from torch.distributed import HashStore  # type: ignore[attr-defined]

from rallypoint.impl.agent import stable_repr
from rallypoint.impl.agent.job.record import JobStore
from rallypoint.impl.agent.workers.log_folders import LogFolders


@dataclasses.dataclass
class _Settings:
    value: object
    handle: object = dataclasses.field(repr=False)


class _Plain:
    def __init__(self, value: object, process: int) -> None:
        self.value, self.itself, self._pid = value, self, process


class _Printed:
    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return self._text


_Pair = namedtuple("_Pair", "value other")
CONTAINERS: dict[str, Callable[[Any, int], object]] = {
    "list": lambda value, _: [value, 1],
    "tuple": lambda value, _: (1, value),
    "single": lambda value, _: (value,),
    "dictionary": lambda value, process: dict([("a", value), ("b", 1)][:: process % 2 * 2 - 1]),
    "named tuple": lambda value, _: _Pair(value, 1),
    "dataclass": _Settings,
    "namespace": lambda value, _: argparse.Namespace(value=value),
    "partial": lambda value, _: partial(print, value),
    "object": _Plain,
}
DETAILS: dict[str, Callable[[int, int], object]] = {
    "number": lambda value, _: value,
    "address": lambda value, process: f"{value} <function decay at 0x7f{process}>",
    "id": lambda value, process: _Printed(f"Model({value}, {140_000_000_000_000 + process})"),
    "descriptor": lambda value, process: _Printed(f"<socket fd={process}, port={value}>"),
    "keyword": lambda value, _: _Printed(f"Dataset(id={value})"),
    "set": lambda value, process: {value * 8, 800} if process % 2 else {800, value * 8},
    "printed set": lambda value, process: _Printed(f"M({{{', '.join([str(value), 'a'][:: process % 2 * 2 - 1])}}})"),
}
"""Each function builds an argument of a launch from a value and from the number of the launching process."""


@Contract.drawing(
    outer=st.sampled_from(list(CONTAINERS)),
    inner=st.sampled_from(list(CONTAINERS)),
    detail=st.sampled_from(list(DETAILS)),
    symbolic=False,
)
def an_argument_is_described_by_its_value_and_not_by_its_process(outer: str, inner: str, detail: str) -> None:
    def describe(value: int, process: int) -> str:
        argument = CONTAINERS[outer](CONTAINERS[inner](DETAILS[detail](value, process), process), process)
        return stable_repr.stable_repr(argument)

    assert describe(1, 10) == describe(1, 11) != describe(2, 10)


@Contract.drawing(rounds=st.lists(st.sampled_from([(0, 1), (0, 2), (1, 2)]), min_size=3, max_size=3), symbolic=False)
def no_round_overwrites_the_logs_of_another(rounds: Sequence[tuple[int, int]]) -> None:
    """Each round has the number of its attempt and its own number. Both repeat if the store is lost."""
    folders = LogFolders()
    with tempfile.TemporaryDirectory() as parent:
        for index, (attempt, number) in enumerate(rounds):
            folders.make_room(attempt, number)
            write_file(error_file := f"{parent}/attempt_{attempt}/0/error.json", str(index))
            folders.remember(attempt, error_file)
            folders.remember(attempt, os.devnull)
        assert sorted(file.read_text() for file in Path(parent).glob("*/0/error.json")) == ["0", "1", "2"]


@Contract.drawing(are_proved=st.lists(st.booleans(), max_size=3), symbolic=False)
def a_hint_of_a_death_never_counts_as_proof_or_replaces_it(are_proved: Sequence[bool]) -> None:
    store: Any = HashStore()
    job = JobStore(store)
    for is_proved in are_proved:
        job.mark_dead("b1", is_proved=is_proved)
    assert job.find_marked(["a1", "b1"]) == ({"b1"} if any(are_proved) else set())
