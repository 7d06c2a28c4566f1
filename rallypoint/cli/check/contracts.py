"""The part of ``rallypoint check`` that tries the contracts of the job's rules, the workers' rules and the limits."""

from __future__ import annotations

import os
from collections.abc import Sequence

from rallypoint.cli.check.rows import Checked, Row, join
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec.protocols import JOB
from rallypoint.testing.contracts import CONTRACTS, drivers
from rallypoint.testing.contracts.contract import Contract

CASES_PER_EXAMPLE = 5


def check_all_contracts(examples: int, seed: int) -> Checked:
    return join([check_contracts(examples, seed), check_driver_contracts(examples, seed)])


def check_contracts(examples: int, seed: int) -> Checked:
    what = "the rules for jobs, for stopping workers, for hangs and blame, and the time limits keep their contracts"
    return _check(what, CONTRACTS, examples, seed)


def check_driver_contracts(examples: int, seed: int) -> Checked:
    what = "the guard, the hook, warm interpreters and the agent's records keep their contracts"
    return _check(what, drivers.CONTRACTS, examples, seed)


def _used_cpu_s() -> float:
    """Return the CPU seconds of this process and of its children that have ended."""
    return sum(os.times()[:4])


def _check(what: str, contracts: Sequence[Contract], examples: int, seed: int) -> Checked:
    if not __debug__:
        return Checked(
            [Row("simulation", what, "", NOT_CHECKED, 0, "Python's -O turns their assertions off", JOB.title)]
        )
    started, cases, failures = _used_cpu_s(), 0, []
    for contract in contracts:
        try:
            cases += contract.try_cases(CASES_PER_EXAMPLE * max(1, examples), seed)
        except Exception as error:
            arguments = " ".join(getattr(error, "__notes__", ()))
            failures.append(f"{contract.name.replace('_', ' ')}: {error!r}. {arguments}")
    size, seconds = f"{len(contracts)} contracts, {cases:,} cases", _used_cpu_s() - started
    verdict = VIOLATED if failures else HOLDS
    return Checked([Row("simulation", what, size, verdict, seconds, "; ".join(failures), JOB.title)])
