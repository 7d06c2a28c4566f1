"""A state machine for hypothesis that runs random jobs of the etcd model, and checks ``spec/etcd.py`` after each step.

Hypothesis chooses the nodes, their bounds, the faults and each step. The explorer visits every state of one small
configuration, whereas this machine samples larger ones, with more nodes and more faults at once.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from types import ModuleType
from typing import Any

from hypothesis import HealthCheck, Phase, note, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

import rallypoint.spec.etcd
from rallypoint.model.etcd import rules, system

MODULES: Mapping[str, ModuleType] = {
    "rules": rules,
    "system": system,
    "etcd": rallypoint.spec.etcd,
}
FAULTS = tuple(field.name for field in fields(system.Budget))
STEPS = 60


def job_machine(
    modules: Mapping[str, ModuleType], off: tuple[str, ...] = (), faults: tuple[str, ...] = FAULTS
) -> type[RuleBasedStateMachine]:
    """Return a machine for these modules, which a mutant may replace, with the hardenings in ``off`` switched off.

    Each job has some of the ``faults``.
    """
    rules, system = modules["rules"], modules["system"]
    invariants = modules["etcd"].INVARIANTS

    @st.composite
    def configs(draw: st.DrawFn) -> Any:
        workers = draw(st.sampled_from((2, 2, 3, 4)))
        lowest = draw(st.integers(1, workers))
        highest = draw(st.integers(lowest, workers))
        some = draw(st.dictionaries(st.sampled_from(faults), st.just(1), min_size=1, max_size=3))
        bounds = rules.Rules(lowest, highest, bootstrap=draw(st.booleans()))
        return system.Config(rules.without(bounds, *off), workers, system.Budget(**some))

    class Job(RuleBasedStateMachine):
        @initialize(config=configs())
        def begin(self, config: Any) -> None:
            note(f"{config}")
            self.config = config
            self.reach(system.initial(config))

        @precondition(lambda self: self.steps)
        @rule(data=st.data())
        def step(self, data: Any) -> None:
            number = data.draw(st.integers(0, len(self.steps) - 1))
            taken = self.steps[number]
            note(f"{taken.action} of {'etcd' if taken.slot is None else taken.slot}")
            self.reach(taken.state)

        @precondition(lambda self: not self.steps)
        @rule()
        def rest(self) -> None:
            """Nothing can happen any more."""

        def reach(self, state: Any) -> None:
            self.steps = list(system.steps(self.config, state))
            broken = [name for name, holds in invariants.items() if not holds(self.config, state)]
            assert not broken, f"{', '.join(broken)} violated in {state}"

    return Job


def play(job: type[RuleBasedStateMachine], examples: int, *, shrink: bool = False) -> None:
    """Run ``examples`` jobs. Raises what a job has raised, which is an AssertionError for a violation."""
    run: Any = run_state_machine_as_test  # untyped in some versions
    run(
        job,
        settings=settings(
            max_examples=examples,
            stateful_step_count=STEPS,
            phases=(Phase.generate, *((Phase.shrink,) if shrink else ())),
            report_multiple_bugs=False,
            suppress_health_check=list(HealthCheck),
        ),
    )
