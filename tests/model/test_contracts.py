"""The contracts of all protocols, with hypothesis' backend and with crosshair, and what they are worth.

Crosshair is a finder, not a proof: its budget is small, and what it did is counted and printed (``pytest -s``).
"""

from __future__ import annotations

import importlib.util
import math
import time

import pytest
from contract import Contract, Plant
from contracts import CONTRACTS, PLANTS
from hypothesis import settings
from running import judge

from rallypoint.testing.contracts.contract import for_all

EXAMPLES_IN_CI = 150
CROSSHAIR_BUDGET_S = 10.0  # of the processor, for each protocol
LEAST_TRIED = 5  # contracts of each protocol, however slow the processor is

DRAWN_BY_CHECK = {it.check for it in (*CONTRACTS["job"], *CONTRACTS["workers"]) if it.choices is None}
"""``rallypoint check`` draws more cases for these than a quick run would."""
EVERY_CONTRACT = [
    pytest.param(it, id=f"{protocol} {it.name}", marks=[pytest.mark.ci] if it.check in DRAWN_BY_CHECK else [])
    for protocol, some in CONTRACTS.items()
    for it in some
]
EVERY_PLANT = [
    pytest.param(plant, contract, id=plant.id)
    for protocol, plants in PLANTS.items()
    for plant in plants
    for contract in CONTRACTS[protocol]
    if contract.name == plant.found_by
]

needs_crosshair = pytest.mark.skipif(
    importlib.util.find_spec("crosshair") is None,
    reason="not checked: crosshair has no wheel for this machine",
)


@pytest.mark.parametrize("contract", EVERY_CONTRACT)
def test_the_contract_holds(contract: Contract) -> None:
    if contract.choices is not None:
        assert contract.try_cases(100, seed=0) == math.prod(map(len, contract.choices.values()))
        return
    least = EXAMPLES_IN_CI if settings.get_current_profile_name() == "ci" else 0
    verdict = judge(contract, examples=max(least, settings().max_examples), shrink=True)
    if verdict.failure is not None:
        raise verdict.failure  # with the smallest arguments
    assert verdict.tried > 1


def test_too_many_combinations_are_sampled_by_the_seed() -> None:
    tried = []
    contract = for_all(number=range(1000))(lambda number, flag: tried.append((number, flag)))
    count, *_ = [contract.try_cases(1, seed) for seed in (1, 1, 2)]
    assert tried[:count] == tried[count : 2 * count] != tried[2 * count :]


def test_a_failed_combination_is_named() -> None:
    with pytest.raises(ZeroDivisionError) as caught:
        for_all(number=(1, 0))(lambda number: 1 / number).try_cases(1, seed=0)
    assert caught.value.__notes__ == ["Arguments: {'number': 0}"]


@pytest.mark.ci
@needs_crosshair
@pytest.mark.parametrize("protocol", CONTRACTS)
def test_crosshair_finds_nothing_within_its_budget(protocol: str) -> None:
    """Every contract on numbers and lists gets a few symbolic examples; text and JSON are beyond the solver."""
    symbolic = [contract for contract in CONTRACTS[protocol] if contract.symbolic]
    deadline = time.process_time() + CROSSHAIR_BUDGET_S
    tried: dict[str, int] = {}
    for contract in sorted(symbolic, key=lambda contract: len(contract.arguments)):
        if time.process_time() > deadline and len(tried) >= LEAST_TRIED:
            break
        verdict = judge(contract, examples=4, backend="crosshair")
        assert verdict.failure is None, f"{contract.name}: {verdict.failure}"
        tried[contract.name] = verdict.tried
    left_out = [contract.name for contract in symbolic if contract.name not in tried]
    print(f"crosshair: {sum(tried.values())} calls of {len(tried)} properties; no time for: {left_out or 'none'}")
    assert len(tried) >= LEAST_TRIED
    assert all(tried.values())


@pytest.mark.ci
@pytest.mark.parametrize(("plant", "contract"), EVERY_PLANT)
def test_a_planted_bug_is_found(plant: Plant, contract: Contract, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plant.owner, plant.name, plant.make(getattr(plant.owner, plant.name)))
    verdict = judge(contract, examples=5000)  # it ends at the first one, which may be the 900th
    assert isinstance(verdict.failure, AssertionError), plant.about


@needs_crosshair
@pytest.mark.slow
@pytest.mark.parametrize(("plant", "contract"), EVERY_PLANT)
def test_crosshair_finds_the_planted_bug(plant: Plant, contract: Contract, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plant.owner, plant.name, plant.make(getattr(plant.owner, plant.name)))
    verdict = judge(contract, examples=20, backend="crosshair")
    assert isinstance(verdict.failure, AssertionError), f"{plant.about}: not found in {verdict.tried} calls"
