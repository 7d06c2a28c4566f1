"""Compares the prover's translation of random actions with TLC: it must admit each step that TLC takes."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import reduce
from pathlib import Path

from random_actions import DEFINITIONS, INT, MAX_ITEMS, TREE, Problem, Type

from rallypoint.model.errors import UnusableError
from rallypoint.model.explorer import collector_off
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools import values
from rallypoint.tla.tools.prover.actions import Walk
from rallypoint.tla.tools.prover.expressions import Scope, State
from rallypoint.tla.tools.prover.functions import function
from rallypoint.tla.tools.prover.operators import contains, either, equal, is_subset
from rallypoint.tla.tools.prover.sets import listed
from rallypoint.tla.tools.prover.solver import Attempt, ask
from rallypoint.tla.tools.prover.spaces import pick
from rallypoint.tla.tools.prover.syntax import Module
from rallypoint.tla.tools.prover.terms import Term, all_of, any_of, literal, negate
from rallypoint.tla.tools.prover.values import UnsupportedError, Value
from rallypoint.tla.tools.toolchain import archive_options, find_jar, find_java

ATTEMPTS = [Attempt(100_000, {"mbqi": False})]
LIMITS = (None, MAX_ITEMS)
"""The translation for any size, and that for a small instance."""
MAX_STEPS_COMPARED = 3


@dataclass
class Comparison:
    """``wrong`` has the steps of TLC that the translation refutes. ``proved`` counts those that it knows to happen."""

    wrong: list[str] = field(default_factory=list)
    compared: int = 0
    proved: int = 0
    unsupported: int = 0


def write_module(folder: Path, name: str, lines: Sequence[str]) -> Path:
    shutil.copy(SPEC_DIR / "ProofTypes.tla", folder)
    head = f"---- MODULE {name} ----\nEXTENDS Integers, Sequences, FiniteSets, ProofTypes\n"
    (folder / f"{name}.tla").write_text(head + "\n".join(lines) + "\n====\n")
    return folder / f"{name}.tla"


def write_for_prover(folder: Path, problems: Sequence[Problem]) -> Path:
    names = dict.fromkeys(name for problem in problems for name in problem.constants)
    lines = [f"CONSTANTS {', '.join(names)}", "VARIABLES y, z", *DEFINITIONS]
    for k, problem in enumerate(problems):
        lines.append(f"Types{k} == <<{', '.join(one.declared for one in problem.constants.values())}>>")
        lines.append(f"Action{k} == {problem.action}")
    return write_module(folder, "Actions", lines)


def steps_of_tlc(folder: Path, problems: Sequence[Problem]) -> dict[int, list[tuple]]:
    """Return the values of y and z after each step of each action."""
    lines = ["VARIABLES y, z", *DEFINITIONS, "Init == y = 1 /\\ z = 0"]
    for k, problem in enumerate(problems):
        constants = " ".join(f"{name} == {values.show(one.value)}" for name, one in problem.constants.items())
        lines.append(f"Action{k} == LET {constants} IN {problem.action} /\\ PrintT(ToString(<<{k}, y', z'>>))")
    lines += ["Next ==", *(f"  \\/ Action{k} /\\ FALSE" for k in range(len(problems)))]
    write_module(folder, "Evaluate", lines).with_suffix(".cfg").write_text("INIT Init NEXT Next")
    java = [find_java().path, "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", f"-Djava.io.tmpdir={folder}"]
    java += archive_options(find_java(), find_jar())
    command = [*java, "-cp", find_jar().path, "tlc2.TLC", "-deadlock", "-nowarning", "Evaluate"]
    said = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=600, check=False).stdout
    assert "No error has been found" in said, said[said.find("rror") :][:3000]
    steps = defaultdict(list)
    for line in dict.fromkeys(re.findall(r'^"<<.*', said, re.M)):
        k, *after = values.parse(json.loads(line))
        steps[k].append(after)
    return steps


def symbolic(value: values.Value, kind: Type) -> Value:
    if kind == TREE:
        kind = INT if isinstance(value, int) else ("fun", INT, TREE)
    word, *parts = kind
    if not parts:
        return literal(value)
    if word == "set":
        return listed(*(symbolic(one, parts[0]) for one in values.in_order(value)))
    if word in ("seq", "pair"):
        return tuple(symbolic(one, parts[k % len(parts)]) for k, one in enumerate(value))
    if word == "rec":
        return {name: symbolic(value[name], part) for name, part in zip("ab", parts, strict=True)}
    entries = enumerate(value, 1) if isinstance(value, tuple) else value.items()
    pairs = [(symbolic(key, parts[0]), symbolic(item, parts[1])) for key, item in entries]

    def value_of(key: Value, _: Term) -> Value:
        return reduce(lambda rest, pair: either(equal(key, pair[0]), pair[1], rest), pairs, pairs[0][1])

    return function(listed(*(key for key, _ in pairs)), value_of) if pairs else ()


def has_value(unknown: Value, value: values.Value, kind: Type) -> Term:
    """Equality alone says nothing of the elements of a set of the type Any."""
    known = symbolic(value, kind)
    inclusions = [is_subset(unknown, known), is_subset(known, unknown)] if kind[0] == "set" else []
    return all_of([equal(unknown, known), *inclusions])


@collector_off()
def compare(folder: Path, problems: Sequence[Problem], limits: Sequence[int | None] = LIMITS) -> Comparison:
    module, taken = Module(write_for_prover(folder, problems)), steps_of_tlc(folder, problems)
    result = Comparison()
    for k, problem in enumerate(problems):
        for limit in limits:
            try:
                _compare_one(module, k, problem, taken[k][:MAX_STEPS_COMPARED], limit, result)
            except (UnusableError, UnsupportedError):
                result.unsupported += 1
    return result


def _compare_one(
    module: Module, k: int, problem: Problem, taken: Sequence[tuple], limit: int | None, result: Comparison
) -> None:
    types = Scope(State(module, {})).evaluate(module.definition(f"Types{k}").body)
    state, given = {"y": literal(1)}, []
    for (name, constant), of in zip(problem.constants.items(), types, strict=True):
        state[name] = pick(of, limit=limit)
        given += [contains(of, state[name]), has_value(state[name], constant.value, constant.kind)]
    steps = list(Walk(limit).steps(module.definition(f"Action{k}").body, State(module, state, limit)))
    for y, z in taken:
        happens = any_of(
            all_of([*step.guards, has_value(step.primed["y"], y, INT), has_value(step.primed["z"], z, problem.kind)])
            for step in steps
        )
        result.compared += 1
        if ask([*given, happens], ATTEMPTS).satisfiable is False:
            where = [f"{name} = {values.show(it.value)} in {it.declared}" for name, it in problem.constants.items()]
            found = f"TLC finds y' = {y} and z' = {values.show(z)} for {', '.join(where)}"
            result.wrong.append(f"action {k}, limit {limit}: {problem.action}\n  {found}")
        else:
            result.proved += ask([*given, negate(happens)], ATTEMPTS).satisfiable is False
