"""A mutant behind a switch behaves like the plain mutant, and only a test that fails because of it kills it."""

import ast
import random

import pytest
from agent_mutants import PROPERTIES, ROOT, SUITE, Progress, describe_result, list_mutants
from mutate import Mutant, candidates, compiled
from relevance import Ranking, Text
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


@pytest.mark.ci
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


@pytest.mark.parametrize(("slow_runs", "is_unusable"), [({0}, False), ({0, 2, 3}, True)])
def test_a_busy_machine_kills_nothing(switched, tmp_path, slow_runs, is_unusable):
    """Runs 0 and 2 have the mutant, and runs 1 and 3 do not. Run 2 is the retry with longer deadlines."""
    _, switches, function = switched
    runs = tmp_path / "runs"
    runs.touch()

    def test():
        function(-9), function(1), function(137)
        number = len(runs.read_text())
        runs.write_text("." * (number + 1))
        if number in slow_runs:
            raise TimeoutError

    [outcome] = try_cases([Case("slow", test)], [0], switches)
    assert (list(outcome.killed), outcome.is_unusable) == ([], is_unusable)
    assert len(runs.read_text()) == 3 + is_unusable


@pytest.mark.parametrize("is_only_slow", [False, True])
def test_a_timeout_kills_only_if_it_recurs_with_a_longer_deadline(tmp_path, is_only_slow):
    source = "def pause():\n    return 0\n"
    at = [getattr(node, "value", None) for node in ast.walk(ast.parse(source).body[0])].index(0)
    switches, namespace = load(source, [Mutant("", "pause", "constant", 1, at)], tmp_path)

    def test(deadline):
        assert namespace["pause"]() < deadline

    case = Case("waits", lambda: test(1), run_patiently=lambda: test(1 + is_only_slow))
    outcomes = list(try_cases([case, Case("next", lambda: None)], [0], switches))
    assert [list(outcome.killed) for outcome in outcomes] == ([[], []] if is_only_slow else [[0]])


def test_short_tests_with_the_words_of_a_mutant_come_first():
    other, long, short = (Text(name, "") for name in ("test_ranks", "test_hooks_in_jobs", "test_a_hook"))
    ranking = Ranking({other: 0, long: 60, short: 1})
    assert ranking.sort_for(Text("WorkerHooks._accept", "")) == [short, long, other]


def test_a_number_in_a_pattern_is_switched(tmp_path):
    source = "def is_zero(x):\n    match x:\n        case 0:\n            return 'yes'\n"
    at = [getattr(node, "value", None) for node in ast.walk(ast.parse(source).body[0])].index(0)
    switches, namespace = load(source, [Mutant("", "is_zero", "constant", 1, at)], tmp_path)
    assert list(map(namespace["is_zero"], [0, 1])) == ["yes", None]
    switches.turn_on([0])
    assert list(map(namespace["is_zero"], [0, 1])) == [None, "yes"]


@pytest.mark.ci
def test_random_mutants_compile():
    for file, mutant in random.Random(0).sample(list(list_mutants()), 50):
        source = add_switches((ROOT / file).read_text(), [(7, mutant)], "")
        assert "_is_mutated(7)" in source
        compile(source, file, "exec")


@pytest.mark.parametrize(
    ("tried", "fate", "extent"),
    [(["b"], "undecided", "INCOMPLETE, 1 undecided after 1 of 2 tests"), (["b", "c"], "survives", "2 of 2 tests")],
)
def test_a_mutant_survives_only_after_all_tests_even_if_none_reaches_it(tried, fate, extent):
    mutant = {"name": "m", "file": "impl/job/driver.py", "change": ""}
    mutants = [mutant, {**mutant, "stage": PROPERTIES, "test": "a"}, {**mutant, "stage": SUITE, "test": "b"}]
    progress = Progress("", 9, 20, mutants, planned={PROPERTIES: 1, SUITE: 2}, tried={PROPERTIES: ["a"], SUITE: tried})
    text = "\n".join(describe_result(progress, reached={1, 2}))
    assert f"m: {fate}, not reached" in text
    assert f"{PROPERTIES}: 1 of 3 (1 of 1 tests" in text
    assert f"{SUITE}: 2 of 3 ({extent}" in text
