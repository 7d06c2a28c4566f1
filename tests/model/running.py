"""Runs a contract with any backend of hypothesis, and returns a verdict."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from contract import Contract
from hypothesis import HealthCheck, Phase, given, settings


@dataclass(frozen=True)
class Verdict:
    """How often the property was called, and its error. ``failure`` is None if it held every time."""

    tried: int
    failure: BaseException | None


def run_contract(contract: Contract, *, examples: int, backend: str = "hypothesis", shrink: bool = False) -> Verdict:
    """Call the property on at most ``examples`` arguments."""
    tried = 0

    def counted(**arguments: object) -> None:
        nonlocal tried
        tried += 1
        contract.check(**arguments)

    phases = (Phase.explicit, Phase.generate, *((Phase.shrink,) if shrink else ()))
    run = settings(
        max_examples=examples,
        backend=backend,
        derandomize=settings().derandomize and backend == "hypothesis",
        phases=phases,
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )(given(**contract.arguments)(counted))
    try:
        run()
    except Exception as failure:
        return Verdict(tried, failure)
    return Verdict(tried, None)


def drawn_arguments(contract: Contract, examples: int) -> list[dict[str, Any]]:
    """Return the arguments with which ``run_contract`` would call the property."""
    drawn: list[dict[str, Any]] = []
    run_contract(replace(contract, check=lambda **arguments: drawn.append(arguments)), examples=examples)
    return drawn
