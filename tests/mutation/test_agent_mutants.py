"""A switched mutant is the mutant, and only a test that fails because of it kills it."""

import ast
import random

import pytest
from agent_mutants import PROPERTIES, ROOT, SUITE, Progress, describe_result, list_mutants
from mutate import Mutant, candidates, compiled
from switches import Switches, add_switches
from trials import Case, try_cases


def load(source, mutants, folder):
    switches, namespace = Switches(folder / "switches", len(mutants)), {"__name__": __name__}
    exec(add_switches(source, list(enumerate(mutants)), switches.header), namespace)
    return switches, namespace


@pytest.fixture
def switched(tmp_path):
    mutants = [mutant for mutant in candidates("workers.failures") if mutant.function == "killing_signal"]
    switches, namespace = load((ROOT / "model/workers/failures.py").read_text(), mutants, tmp_path)
    return mutants, switches, namespace["killing_signal"]


def test_the_tests_kill_exactly_the_mutants_that_fail_them_alone(switched):
    mutants, switches, function = switched

    def test():
        assert [function(code) for code in (-9, 1, 137)] == [9, 0, 9]

    cases = [Case("passes", lambda: None), Case("always fails", lambda: 1 / 0), Case("kills", test)]
    unusable, killing = try_cases(cases, range(len(mutants)), switches)
    assert (unusable.cases, unusable.killed, unusable.is_unusable) == (cases[:2], (), True)
    wrong = set()
    for number, mutant in enumerate(mutants):
        function.__code__ = compiled(mutant)
        if [function(code) for code in (-9, 1, 137)] != [9, 0, 9]:
            wrong.add(number)
    assert set(killing.killed) == wrong
    assert 0 < len(wrong) < len(mutants)


def test_a_number_in_a_pattern_is_switched(tmp_path):
    source = "def is_zero(x):\n    match x:\n        case 0:\n            return 'yes'\n"
    at = [getattr(node, "value", None) for node in ast.walk(ast.parse(source).body[0])].index(0)
    switches, namespace = load(source, [Mutant("", "is_zero", "constant", 1, at)], tmp_path)
    assert list(map(namespace["is_zero"], [0, 1])) == ["yes", None]
    switches.turn_on([0])
    assert list(map(namespace["is_zero"], [0, 1])) == [None, "yes"]


@pytest.mark.ci
def test_drawn_mutants_compile():
    for file, mutant in random.Random(0).sample(list(list_mutants()), 50):
        source = add_switches((ROOT / file).read_text(), [(7, mutant)], "")
        assert "_is_mutated(7)" in source
        compile(source, file, "exec")


def test_an_unreached_mutant_survives_and_an_interrupted_run_says_so():
    mutant = {"name": "m", "file": "impl/job/driver.py", "change": ""}
    mutants = [mutant, {**mutant, "stage": PROPERTIES, "test": "a"}, {**mutant, "stage": SUITE, "test": "b"}]
    progress = Progress("", 9, 20, mutants, planned={PROPERTIES: 1, SUITE: 2}, tried={PROPERTIES: ["a"], SUITE: ["b"]})
    text = "\n".join(describe_result(progress, reached={1, 2}))
    assert "m: survives, not reached" in text
    assert f"{PROPERTIES}: 1 of 3 (all 1 tests" in text
    assert f"{SUITE}: 2 of 3 (INCOMPLETE, 1 of 2 tests" in text
