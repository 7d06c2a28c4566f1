"""``run_machine`` obeys hypothesis's seeds and settings, prefers what it has not tried, and names the rest."""

import os
import pydoc
from collections import Counter

import pytest
from hypothesis import core, seed, settings
from hypothesis.reporting import with_reporter
from hypothesis.stateful import rule
from planted_machines import find_failure
from untried import describe_untried

from rallypoint.testing import Etcd3Machine, run_machine
from rallypoint.testing.handlers.machine_base import has_effect
from rallypoint.testing.handlers.tried import Choice
from rallypoint.testing.results import Result

pytestmark = [pytest.mark.ci, pytest.mark.filterwarnings("ignore:Mine has passed")]
Idle = type("Idle", (Etcd3Machine,), dict.fromkeys(Etcd3Machine.rules_on("simulated")))


def drawn_values(decorate=lambda machine: machine, **arguments):
    """Run a machine that only notes numbers, and return these."""
    values = []

    class Mine(Idle):
        @rule(value=Choice(*range(1000)))
        def note(self, value):
            values.append(value)

    run_machine(decorate(Mine), cluster="simulated", **arguments)
    return values


def test_the_seed_of_pytests_option_or_of_the_class_decides_the_examples(monkeypatch):
    def with_option(number):
        monkeypatch.setattr(core, "global_force_seed", number)
        return drawn_values(settings(max_examples=2, derandomize=False))

    assert with_option(1) == with_option(1) != with_option(2)
    assert drawn_values(seed(1), examples=2) == drawn_values(seed(1), examples=2) != drawn_values(seed(2), examples=2)


def test_the_settings_of_the_class_give_the_numbers_of_examples_and_steps():
    assert len(drawn_values(settings(max_examples=2, stateful_step_count=3))) == 2 * 2  # The first step begins the run.


def test_a_rare_value_is_preferred_and_one_without_effect_is_named():
    class Mine(Idle):
        @rule(who=Choice(*["usual"] * 10_000, "rare", "nobody"))
        @has_effect("questions")
        def somebody_asks(self, who):
            self.cluster.counts["questions"] += who != "nobody"

    effects = sum(run_machine(Mine, 9, 0, cluster="simulated"), Result()).effects
    assert effects["somebody_asks who=rare"]
    assert "somebody_asks(who=nobody)" in describe_untried(effects)


def test_the_summary_names_a_whole_rule_once_and_stays_brief():
    effects = Counter({"a": 0, "a x=1": 0, "b": 2, "b x=1": 0, "b x=2": 0, "b y=on": 2, "c x=1": 0})
    assert describe_untried(effects, most_rules=2) == (
        "2 of 7 rules, values and faults have taken effect; not tried: a, b(x=1|2), and values of 1 more rule"
    )


def test_a_run_that_stops_shrinking_says_how_to_go_on():
    class Mine(Idle):
        shrinking_s = 1e-9

        @rule(value=Choice(*range(10)))
        def fail(self, value):
            assert value == 0

    reports = []
    with with_reporter(reports.append):
        find_failure(Mine, shrinks=True)
    assert "set shrinking_s" in "".join(reports)
    assert "REPORT" not in "".join(reports)


def test_help_does_not_show_the_environment():
    assert os.environ["PATH"] not in pydoc.render_doc(run_machine)
