"""Labelled state graphs: read TLC's dump, and find the first place where two graphs differ.

What TLC 2.15 writes with ``-dump dot,actionlabels`` (tried):

* one edge per *instance* of an action: two parameters, or two disjuncts, that lead to the same state give two lines.
  So edges form a multiset, and are compared as one;
* edges into states that are known already, and self loops, are there;
* the label is the name of the action without its parameters, or of the definition around an unnamed disjunct;
* initial states carry ``style = filled``;
* a state that a CONSTRAINT cuts is absent, with every edge into it. Invariants are still checked in it;
* with a liveness property each state gets a dashed stuttering loop, which is no transition of the specification
  and is left out here;
* with SYMMETRY or VIEW one arbitrary state stands for its class: such graphs must not be compared;
* after a violation the dump is incomplete;
* one worker thread writes the states in the order in which it evaluates their invariants.
"""

from __future__ import annotations

import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeAlias

from rallypoint.model.explorer import collector_off
from rallypoint.tla.tools.values import State, UnreadableError, Value, changes, in_order, parse, parse_state, show

RESULTS = "PublicResults"
"""The operator with what the public calls return in a state. A model has ``results_of`` for it."""

Edge: TypeAlias = tuple[State, str, State]
Moves: TypeAlias = Counter[tuple[str, State]]
"""The transitions from one state, as the number of instances of each (action, next state)."""


@dataclass(frozen=True, slots=True)
class Graph:
    """A labelled state graph. ``edges`` counts instances of (state, action, next state)."""

    states: frozenset[State]
    initial: frozenset[State]
    edges: Counter[Edge]
    results: Mapping[State, Value] | None = field(default=None, compare=False)
    """The value of ``RESULTS`` in each state, which is () if there is no such operator. None if nobody has asked."""

    @classmethod
    def from_edges(cls, initial: Iterable[State], edges: Iterable[Edge] | Mapping[Edge, int]) -> Graph:
        """Build a graph from its initial states and its edges. Repeated edges are counted."""
        starts = frozenset(initial)
        counted = Counter(edges)
        states = {state for source, _, target in counted for state in (source, target)}
        return cls(starts | states, starts, counted)

    def moves(self) -> dict[State, Moves]:
        """Return the transitions from each state."""
        moves: dict[State, Moves] = defaultdict(Counter)
        for (source, action, target), count in self.edges.items():
            moves[source][action, target] += count
        return moves


# ------------------------------------------------------------------------------------------------------ TLC's dump

_QUOTED = r'"([^"\\]*(?:\\.[^"\\]*)*)"'
_STATEMENT = re.compile(r"(-?\d+)(?: -> (-?\d+))? \[(.*)\];?$")
_ATTRIBUTE = re.compile(rf"(\w+) ?= ?(?:{_QUOTED}|([\w.]+))")
_FRAME = re.compile(r"(strict )?digraph \w+ \{|(node|edge|graph) \[.*|\w+ ?=.*|subgraph .*|\{rank = same; .*\}|\}|$")


@collector_off()
def read_dot(path: Path, results: Sequence[str] | None = None) -> Graph:
    """Read the graph that TLC dumped. Unknown attributes are ignored.

    ``results`` has the text of ``RESULTS`` for each state in the order of the dump, or is empty if there is no such
    operator. Raises UnreadableError for any unknown line, a missing state, a missing result or a missing end.
    """
    names: dict[str, State] = {}
    initial: list[State] = []
    edges: Counter[tuple[str, str, str]] = Counter()
    line = ""
    with path.open(encoding="utf-8") as lines:
        for number, raw in enumerate(lines, start=1):
            line = raw.rstrip("\n")
            statement = _STATEMENT.match(line)
            source, target, listed = statement.groups() if statement else ("", "", "")
            attributes = {name: quoted or bare for name, quoted, bare in _ATTRIBUTE.findall(listed)}
            label, style = attributes.get("label"), attributes.get("style", "")
            if target and label is not None:
                edges[source, label.partition("(")[0], target] += 1  # Later versions add the action's arguments.
            elif label is not None:
                names[source] = _state(label)
                if "filled" in style:
                    initial.append(names[source])
            elif not (_FRAME.match(line) or (target and style == "dashed")):
                raise UnreadableError(f"line {number} of {path.name}: {line[:80]!r}")
    if line != "}":
        raise UnreadableError(f"{path.name} has no end: the dump is incomplete")
    try:
        named = Counter({(names[source], action, names[target]): n for (source, action, target), n in edges.items()})
    except KeyError as missing:
        raise UnreadableError(f"{path.name} has an edge but no state for node {missing}") from missing
    by_state = None if results is None else _pair_results(list(names.values()), results)
    return Graph(frozenset(names.values()), frozenset(initial), named, by_state)


def _pair_results(states: Sequence[State], texts: Sequence[str]) -> dict[State, Value]:
    if not texts:
        return dict.fromkeys(states, ())
    if len(texts) != len(states):
        raise UnreadableError(f"TLC has printed {RESULTS} {len(texts)} times for {len(states)} states")
    values = {text: parse(text) for text in set(texts)}
    return {state: values[text] for state, text in zip(states, texts, strict=True)}


def _state(label: str) -> State:
    try:
        return parse_state(json.loads(f'"{label}"', strict=False))  # The label's escapes are also valid in JSON.
    except json.JSONDecodeError as error:
        raise UnreadableError(f"{error}: {label[:80]!r}") from error


# ------------------------------------------------------------------------------------------------------- comparison


@collector_off()
def compare(tlc: Graph, model: Graph, names: tuple[str, str] = ("TLC", "model")) -> str:
    """Describe how the graphs differ in states, initial states, edges, edge counts or results. Return "" if in none.

    The text has the first difference, a shortest path to it, each side's transitions or results there, and the totals
    of all differences. It calls the two graphs by their ``names``.
    """
    model = _sharing(tlc, model)
    if tlc == model:
        return _compare_results(tlc, model, names)
    totals = f"Only in {names[0]}: {_only(tlc, model)}. Only in {names[1]}: {_only(model, tlc)}."
    if tlc.initial != model.initial:
        odd = min(tlc.initial ^ model.initial, key=show)
        return f"Only {names[0] if odd in tlc.initial else names[1]} starts in: {show(odd)}\n{totals}"
    of_tlc, of_model = tlc.moves(), model.moves()
    came_from = _shortest_paths(tlc)
    for state in came_from:
        theirs, ours = of_tlc[state], of_model[state]
        if theirs != ours:
            lines = [_headline(state, theirs, ours, tlc.states & model.states, names), totals]
            lines += _same_action_lines(theirs, ours, names)
            lines += ["", "Path to the last common state:", *_path_lines(state, came_from)]
            lines += ["", f"Enabled there in {names[0]}:", *_moves_lines(state, theirs, ours)]
            lines += ["", f"Enabled there in {names[1]}:", *_moves_lines(state, ours, theirs)]
            return "\n".join(lines)
    return f"The graphs agree wherever an initial state leads, and differ elsewhere\n{totals}"


def _shortest_paths(graph: Graph) -> dict[State, tuple[str, State] | None]:
    """Map the reachable states, nearest first, to the last action and the last but one state of a shortest path."""
    queue, moves = sorted(graph.initial, key=show), graph.moves()
    came_from: dict[State, tuple[str, State] | None] = dict.fromkeys(queue)
    for state in queue:
        for action, target in moves[state]:
            if target not in came_from:
                came_from[target] = (action, state)
                queue.append(target)
    return came_from


def _compare_results(left: Graph, right: Graph, names: tuple[str, str]) -> str:
    """Describe the nearest state of two equal graphs in which a public call returns different values."""
    if left.results is None or right.results is None or left.results == right.results:
        return ""
    came_from = _shortest_paths(left)
    differing = [state for state in came_from if left.results[state] != right.results[state]]
    ours, theirs = (State({RESULTS: results[differing[0]]}) for results in (left.results, right.results))
    if () in (ours[RESULTS], theirs[RESULTS]):
        return f"Only {names[0] if theirs[RESULTS] == () else names[1]} defines {RESULTS}"
    lines = [
        f"A public call returns different results: {names[0]} has {_effect(theirs, ours)}, "
        f"and {names[1]} has {_effect(ours, theirs)}",
        f"The states and edges are equal. The results differ in {len(differing)} of {len(left.states)} states.",
    ]
    return "\n".join([*lines, "", "Path to the first of them:", *_path_lines(differing[0], came_from)])


def _sharing(left: Graph, right: Graph) -> Graph:
    """Rebuild ``right`` with the equal state objects of ``left``, so that later comparisons succeed by identity."""
    known = {state: state for state in left.states}
    same = {state: known.get(state, state) for state in right.states}
    edges = {(same[source], action, same[target]): count for (source, action, target), count in right.edges.items()}
    results = right.results and {same[state]: value for state, value in right.results.items()}
    return Graph(frozenset(same.values()), frozenset(same[state] for state in right.initial), Counter(edges), results)


def _headline(state: State, tlc: Moves, model: Moves, shared: frozenset[State], names: tuple[str, str]) -> str:
    """Name one move in which the graphs differ. Prefer a move to a state that only one graph has."""
    move = min((tlc - model) + (model - tlc), key=lambda move: (move[1] in shared, move[0], show(move[1])))
    (least, fewer), (most, more) = sorted([(tlc[move], names[0]), (model[move], names[1])])
    action, to = move[0], _effect(state, move[1])
    if least:
        return f"{more} has {action} {most} times and {fewer} {least} times, to: {to}"
    unknown = "" if move[1] in shared else f" (a state that {fewer} never reaches)"
    return f"Only {more} has {action}, to: {to}{unknown}"


def _same_action_lines(left: Moves, right: Moves, names: tuple[str, str]) -> list[str]:
    """If the sides differ only in where one action leads, name the values in which its two results differ."""
    only_left, only_right = list(left - right), list(right - left)
    if len(only_left) != 1 or len(only_right) != 1 or only_left[0][0] != only_right[0][0]:
        return []
    (action, left_state), (_, right_state) = only_left[0], only_right[0]
    results = _effect(right_state, left_state), _effect(left_state, right_state)
    return [f"After {action}, {names[0]} has {results[0]}, and {names[1]} has {results[1]}."]


def _effect(before: State, after: State) -> str:
    return ", ".join(changes(before, after)) or "the same state"


def _path_lines(state: State, came_from: Mapping[State, tuple[str, State] | None]) -> list[str]:
    steps = []
    while step := came_from[state]:
        action, before = step
        steps.append(f"{action}: {_effect(before, state)}")
        state = before
    start = ["  0. start:", *(f"       {name} = {show(state[name])}" for name in in_order(state))]
    return start + [f"  {number}. {line}" for number, line in enumerate(reversed(steps), start=1)]


def _moves_lines(here: State, moves: Moves, others: Moves) -> list[str]:
    lines = []
    for (action, target), count in sorted(moves.items(), key=lambda item: (item[0][0], show(item[0][1]))):
        mark = " " if others[action, target] == count else "*"
        times = f" ({count} times)" if count > 1 else ""
        lines.append(f"  {mark} {action}{times}: {_effect(here, target)}")
    return lines or ["    nothing"]


def _only(this: Graph, that: Graph) -> str:
    return f"{len(this.states - that.states)} states and {(this.edges - that.edges).total()} edges"
