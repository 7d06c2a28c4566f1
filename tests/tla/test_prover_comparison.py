"""The translation is trusted, so it is compared with TLC, on random actions that use all that it accepts."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

import pytest
from random_actions import ALL_TEMPLATES, INT, Constant, Problem, draw_problems

pytest.importorskip("rallypoint.tla.tools.prover.solver", reason="not checked: no usable z3", exc_type=ImportError)
from prover_comparison import compare, write_for_prover

from rallypoint.tla.tools.prover import actions, expressions, functions, sets, syntax, values
from rallypoint.tla.tools.prover.terms import ZERO

pytestmark = pytest.mark.ci

IN_CI = (len(ALL_TEMPLATES), 0)
SEEDS = range(1, 6)
PER_SEED = 400


def test_the_generator_produces_all_that_the_translator_accepts(tmp_path: Path) -> None:
    tree = syntax.parse(write_for_prover(tmp_path, draw_problems(*IN_CI)))
    nodes = {entry[0].text: entry[1] for entry in tree.iterfind("context/entry")}
    definitions = [node for node in nodes.values() if node.findtext("body/*/location/filename") == "Actions"]
    generated = [part for it in definitions if not it.findtext("uniquename").startswith("Types") for part in it.iter()]
    used = {nodes[uid.text].findtext("uniquename") for part in generated for uid in part.iterfind("operator/*/UID")}
    asked_for = re.findall(r"is_a\((.*?)\)", inspect.getsource(actions))
    of_actions = {name.replace("\\\\", "\\") for name in re.findall(r'"(.*?)"', " ".join(asked_for))}
    assert "UNCHANGED" in of_actions
    assert {*expressions.OPERATORS, *syntax.SYNONYMS, *of_actions} - used == set()
    assert syntax.NODES - {part.tag for part in generated} == set()


@pytest.mark.parametrize(
    ("number", "seed"), [IN_CI, *(pytest.param(PER_SEED, seed, marks=pytest.mark.slow) for seed in SEEDS)]
)
def test_the_translation_admits_the_steps_of_TLC(tmp_path: Path, number: int, seed: int) -> None:
    """A translation that says nothing would pass, so many steps must be proved, although Any hides much."""
    found = compare(tmp_path, draw_problems(number, seed))
    assert not found.wrong, "\n".join(found.wrong)
    assert found.proved > found.compared // 3
    assert found.unsupported < found.compared // 10


def problem(expression: str, **constants: frozenset[int]) -> Problem:
    declared = {name: Constant(("set", INT), "FiniteSubsets(Int)", value) for name, value in constants.items()}
    return Problem(f"UNCHANGED y /\\ z' = ({expression})", ("seq", INT), declared)


LAWS = [
    "LET Sum(A) == Cardinality(UNION {{x} \\X (1 .. x) : x \\in A}) IN <<Sum(S), Sum(T)>>",
    "LET Size(A) == Cardinality(UNION {x .. x + 1 : x \\in A}) IN <<Size(S), Size(T)>>",
    "[k \\in 1 .. 4 |-> Cardinality(UNION {{x} \\X S : x \\in {v \\in T : v < k}})]",
    "<<Cardinality({x \\in T : Cardinality({v \\in S : v < x}) < 2})>>",
    "<<Cardinality({x \\in T : Cardinality({v \\in T : v < x}) < Cardinality(S)})>>",
    "<<IF IsNumbering([x \\in S |-> x - 1]) THEN 1 ELSE 0, IF IsNumbering([x \\in T |-> x % 2]) THEN 1 ELSE 0>>",
    "<<Cardinality(S \\X T), Cardinality(S \\cup T), Cardinality(T \\ S), Cardinality({x % 2 : x \\in T})>>",
]


@pytest.mark.slow
def test_the_laws_of_sums_and_numberings_admit_what_TLC_evaluates(tmp_path: Path) -> None:
    """Generated sets are seldom subsets of each other, and only then do these laws say something."""
    pairs = [((), (2,)), ((1,), (1, 2)), ((1, 2), (1, 2)), ((1, 3), (0, 1, 2, 3)), ((2, 3), (1, 3))]
    problems = [problem(law, S=frozenset(s), T=frozenset(t)) for law in LAWS for s, t in pairs]
    found = compare(tmp_path, problems, [None])
    assert (found.wrong, found.unsupported) == ([], 0)


@pytest.mark.slow
def test_a_wrong_law_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sets, "plus", lambda one, other: ZERO)
    assert compare(tmp_path, [problem(LAWS[-1], S=frozenset({1}), T=frozenset({2}))], [None]).wrong


PLANTED_BUGS = {
    "SubSeq forgets its sequence": (functions, "undefined", lambda *parts: values.undefined(*parts[-2:]), "SubSeq"),
    "a function captures the key of another": (values.Function, "apart_from", lambda self, value: self, "EXCEPT ![k"),
}
"""Each has an attribute, its replacement, and a text that selects the actions on which the bug can show."""


@pytest.mark.slow
@pytest.mark.parametrize("bug", PLANTED_BUGS)
def test_the_sample_of_the_slow_suite_finds_a_bug(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bug: str) -> None:
    owner, name, replacement, text = PLANTED_BUGS[bug]
    monkeypatch.setattr(owner, name, replacement)
    samples = ([one for one in draw_problems(PER_SEED, seed) if text in one.action] for seed in SEEDS)
    assert any(compare(tmp_path, sample).wrong for sample in samples)
