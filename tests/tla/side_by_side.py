"""Checks many small spaces in one run of TLC, and evaluates some formulas in each of their states.

TLC needs a JVM for each configuration, which costs more than a small space. So the generated module instantiates the
specification once for each configuration. The variable ``space`` says which one a state belongs to, and ``says`` holds
the values of the formulas, after that of ``PublicResults``. The actions are listed one by one, because TLC names only
listed actions.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import cast

from rallypoint.tla.tools.graph import RESULTS, Edge, Graph
from rallypoint.tla.tools.manifest import Config
from rallypoint.tla.tools.modules import declared, flattened
from rallypoint.tla.tools.tlc import Job
from rallypoint.tla.tools.values import State, Value

MODULE = "SideBySide"


def actions(source: str, name: str = "Next") -> list[str]:
    """Return the actions that ``name`` lists, also through other lists, such as "Crash(i)" and "LoseRun"."""
    [body] = re.findall(rf"^{re.escape(name)} ==(.*\n(?: .*\n)*)", source, re.M)
    listed = re.sub(r"\\E i \\in Slots :|\\/", " ", body).split()
    if not all(re.fullmatch(r"\w+(\(i\))?", one) for one in listed):
        return [name]
    return [action for one in listed for action in actions(source, one)]


def job(configs: Sequence[Config], formulas: Sequence[str], place: Path) -> Job:
    """Return the run that yields the graphs of all ``configs``, which must belong to one protocol.

    The ``formulas`` are evaluated in each state, and refer to the module's names with the prefix ``S!``. The generated
    modules are written into the folder ``place``.
    """
    kinds = [(config.module, config.replaced) for config in configs]
    names = [f"Kind{kinds.index(kind)}" for kind in kinds]
    texts = {name: flattened(*kind, name) for name, kind in dict(zip(names, kinds, strict=True)).items()}
    listed = {name: actions(text) for name, text in texts.items()}
    every = dict.fromkeys(action for some in listed.values() for action in some)
    [variables] = re.findall(r"^vars == <<(.*)>>", texts[names[0]], re.M)

    def by_space(formula: str, action: str = "", first: int = 1, last: int = len(configs)) -> str:
        """Return a formula that selects the instance for the state's space by bisection. A missing action is FALSE."""
        if first == last:
            return formula.replace("S!", f"S{first}!") if action in ("", *listed[names[first - 1]]) else "FALSE"
        half = (first + last) // 2
        lower, upper = by_space(formula, action, first, half), by_space(formula, action, half + 1, last)
        return f"IF space <= {half} THEN {lower} ELSE {upper}"

    lines = [f"---- MODULE {MODULE} ----", "EXTENDS Integers", f"VARIABLES {variables}, space, says"]
    for number, (config, kind) in enumerate(zip(configs, names, strict=True), 1):
        values = re.findall(r"CONSTANT (\w+) = (.*)", config.cfg())
        given = ", ".join(f"{name} <- {text}" for name, text in values if name in declared(texts[kind]))
        lines.append(f"S{number} == INSTANCE {kind} WITH {given}")
    lines += ["Says == " + by_space(f"<<{', '.join([f'S!{RESULTS}', *formulas])}>>")]
    lines += [rf"Init == space \in 1 .. {len(configs)} /\ ({by_space('S!Init')}) /\ says = Says"]
    lines += [r"After == space' = space /\ says' = Says'"]
    for action in every:
        formula = rf"i \in S!Slots /\ S!{action}" if "(i)" in action else f"S!{action}"
        lines += [rf"{action} == ({by_space(formula, action)}) /\ After"]
    most = max(config.constants["N"] for config in configs)
    lines += ["Next ==", *(r"  \/ " + rf"\E i \in 0 .. {most - 1} : " * ("(i)" in one) + one for one in every)]
    for name, text in texts.items():
        (place / f"{name}.tla").write_text(text, encoding="utf-8")
    (place / f"{MODULE}.tla").write_text("\n".join([*lines, "====", ""]), encoding="utf-8")
    return Job(place, MODULE, "INIT Init\nNEXT Next\n", timeout_s=300.0)


def apart(graph: Graph, count: int) -> list[tuple[Graph, dict[State, Value]]]:
    """Split the graph into that of each space, with the values of the formulas in its states."""
    edges: list[Counter[Edge]] = [Counter() for _ in range(count)]
    starts: list[list[State]] = [[] for _ in range(count)]
    says: list[dict[State, Value]] = [{} for _ in range(count)]
    results: list[dict[State, Value]] = [{} for _ in range(count)]
    plain: dict[State, tuple[int, State]] = {}
    for state in graph.states:
        space = cast(int, state["space"]) - 1
        plain[state] = space, State({name: state[name] for name in state if name not in ("space", "says")})
        values = cast(tuple[Value, ...], state["says"])
        results[space][plain[state][1]], says[space][plain[state][1]] = values[0], values[1:]
        if state in graph.initial:
            starts[space].append(plain[state][1])
    for (source, action, target), times in graph.edges.items():
        edges[plain[source][0]][plain[source][1], action, plain[target][1]] += times
    graphs = (replace(Graph.from_edges(starts[space], edges[space]), results=results[space]) for space in range(count))
    return list(zip(graphs, says, strict=True))
