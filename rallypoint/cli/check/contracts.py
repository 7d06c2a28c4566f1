"""The part of ``rallypoint check`` that tries the contracts of the job's rules, the workers' rules and the limits."""

from __future__ import annotations

import time

from rallypoint.cli.check.rows import Checked, Row
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec.protocols import JOB
from rallypoint.testing.contracts import CONTRACTS

CASES_PER_EXAMPLE = 5


def check_contracts(examples: int, seed: int) -> Checked:
    what = "the rules for jobs, for stopping workers, for hangs and blame, and the time limits keep their contracts"
    if not __debug__:
        return Checked(
            [Row("simulation", what, "", NOT_CHECKED, 0, "Python's -O turns their assertions off", JOB.title)]
        )
    started, cases, failures = time.process_time(), 0, []
    for contract in CONTRACTS:
        try:
            cases += contract.try_cases(CASES_PER_EXAMPLE * max(1, examples), seed)
        except Exception as error:
            arguments = " ".join(getattr(error, "__notes__", ()))
            failures.append(f"{contract.name.replace('_', ' ')}: {error!r}. {arguments}")
    size, seconds = f"{len(CONTRACTS)} contracts, {cases:,} cases", time.process_time() - started
    verdict = VIOLATED if failures else HOLDS
    return Checked([Row("simulation", what, size, verdict, seconds, "; ".join(failures), JOB.title)])
