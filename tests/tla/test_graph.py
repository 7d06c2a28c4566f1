"""Compares TLC's dump of the toy specification with an independent graph, and finds planted differences."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from tlc_graphs import state_graph
from toys import job

from rallypoint.tla.tools.graph import Edge, Graph, compare, read_dot
from rallypoint.tla.tools.values import Fn, State, UnreadableError, canonical

TEXT = 'say "hi"\\'
START = (0, 0)


def state(count: int, by: int) -> State:
    value = canonical({"count": count, "last": {"by": by, "text": TEXT}})
    assert isinstance(value, Fn)
    return value


def moves(count: int, by: int, top: int = 3) -> Iterator[tuple[str, tuple[int, int]]]:
    """Return the graph of Counter.tla, computed without TLC."""
    if count < top:
        yield "Up", (count + 1, 1)
        yield "Up", (count + 1, 2)
        yield "Tick", (count + 1, 1)
    if count == top:
        yield "Wrap", (0, by)
    if count == 2:
        yield "Idle", (count, by)
        yield "Idle", (count, by)


Moves = Callable[[int, int], Iterator[tuple[str, tuple[int, int]]]]


def twin(moves: Moves = moves, start: tuple[int, int] = START) -> Graph:
    seen, queue = {start}, [start]
    edges: list[Edge] = []
    for here in queue:
        for action, there in moves(*here):
            edges.append((state(*here), action, state(*there)))
            if there not in seen:
                seen.add(there)
                queue.append(there)
    return Graph.from_edges([state(*start)], edges)


@pytest.mark.ci
def test_the_dump_equals_the_expected_graph() -> None:
    (_, tlc), python = state_graph(job("FairSpec", "PROPERTY ReachesMax")), twin()
    assert (len(tlc.states), tlc.edges.total(), len(tlc.initial)) == (9, 27, 1)
    assert compare(tlc, python) == ""
    assert tlc == python


def test_an_extra_state_is_found_and_explained() -> None:
    def off_by_one(count: int, by: int) -> Iterator[tuple[str, tuple[int, int]]]:
        yield from moves(count, by, 4)

    difference = compare(twin(), twin(off_by_one))
    assert "  4. " not in difference
    assert difference.splitlines()[0] == "Only model has Tick, to: count = 4 (a state that TLC never reaches)"
    assert "Only in TLC: 0 states and 2 edges. Only in model: 2 states and 8 edges." in difference
    assert "  3. Up: count = 3" in difference
    assert "Enabled there in TLC:\n  * Wrap: count = 0\n" in difference
    assert (
        "Enabled there in model:\n  * Tick: count = 4\n  * Up: count = 4\n  * Up: count = 4, last.by = 2" in difference
    )


def test_a_missing_edge_is_found_and_explained() -> None:
    def never_idle(count: int, by: int) -> Iterator[tuple[str, tuple[int, int]]]:
        return (move for move in moves(count, by) if move[0] != "Idle" or by == 1)

    difference = compare(twin(), twin(never_idle))
    assert difference.splitlines()[0] == "Only TLC has Idle, to: the same state"
    assert "  1. Up: count = 1, last.by = 1\n  2. Up: count = 2, last.by = 2\n\n" in difference
    assert [line for line in difference.splitlines() if "*" in line] == ["  * Idle (2 times): the same state"]


def test_an_edge_counted_differently_is_found() -> None:
    def twice(count: int, by: int) -> Iterator[tuple[str, tuple[int, int]]]:
        yield from moves(count, by)
        if count == 3:
            yield "Wrap", (0, by)

    difference = compare(twin(), twin(twice))
    assert difference.splitlines()[0] == "model has Wrap 2 times and TLC 1 times, to: count = 0"
    assert "* Wrap (2 times): count = 0" in difference


def test_another_initial_state_is_found() -> None:
    difference = compare(twin(), twin(start=(0, 1)))
    assert difference.splitlines()[0].startswith("Only ")
    assert "starts in: [count |-> 0, last |-> [by |-> " in difference.splitlines()[0]
    assert "Path" not in difference


def test_a_difference_in_an_unreachable_state_is_found() -> None:
    island = (state(7, 7), "Swim", state(7, 8))
    graph = twin()
    difference = compare(graph, Graph.from_edges(graph.initial, graph.edges + Counter([island])))
    assert "differ elsewhere" in difference.splitlines()[0]
    assert "Only in model: 2 states and 1 edges." in difference


# ------------------------------------------------------------------------------------------------- unreadable dumps

NODE = '1 [label="x = 1",style = filled]'
HEAD = "strict digraph DiskGraph {\n"


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "incomplete"),
        (f'{HEAD}1 [label="x = \\q"];\n}}\n', "escape"),
        (f"{HEAD}{NODE}\n", "incomplete"),
        (f"{HEAD}{NODE}\nsomething new\n}}\n", "line 3 of graph.dot: 'something new'"),
        (f'{HEAD}{NODE}\n1 -> 2 [label="Up",color="black",fontcolor="black"];\n}}\n', "no state for node '2'"),
        (f'{HEAD}1 [label="x = @"];\n}}\n', "'@' where 'a value' was due"),
        (f'{HEAD}1 -> 1 [label="Up"];\n}}\n', "no state for node '1'"),
        (f'{HEAD}1 -> 1 [color="black"];\n}}\n', "line 2 of graph.dot"),
    ],
)
def test_an_unknown_dump_is_refused(tmp_path: Path, text: str, reason: str) -> None:
    path = tmp_path / "graph.dot"
    path.write_text(text)
    with pytest.raises(UnreadableError, match=reason):
        read_dot(path)
