"""The contracts of all models hold, under hypothesis and under CrossHair, and both find planted bugs.

CrossHair searches and proves nothing. Its budget is small, and ``pytest -s`` prints what it has tried.
"""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
import worker_contracts
from contract import Contract
from contracts import CONTRACTS, PLANTS
from hypothesis import settings
from plants import Plant
from running import run_contract
from samples import sized

from rallypoint.model.agent.workers import hangs

ROOT = Path(__file__).parents[2]
MIN_EXAMPLES = sized(ci=0, slow=150)
CROSSHAIR_BUDGET_S = sized(ci=2.0, slow=10.0)  # This is processor time, for each model.
LEAST_TRIED = 5  # So many contracts of each model are tried, however slow the processor is.

EVERY_CONTRACT = [pytest.param(it, id=f"{protocol} {it.name}") for protocol, some in CONTRACTS.items() for it in some]
BY_NAME = {(protocol, contract.name): contract for protocol, some in CONTRACTS.items() for contract in some}
EVERY_PLANT = [
    pytest.param(plant, BY_NAME[protocol, plant.found_by], id=plant.id, marks=pytest.mark.slow if number else ())
    for protocol, plants in PLANTS.items()
    for number, plant in enumerate(plants)
]
"""CI plants only the first bug of each model."""

needs_crosshair = pytest.mark.skipif(
    importlib.util.find_spec("crosshair") is None,
    reason="not checked: crosshair has no wheel for this machine",
)


@pytest.mark.parametrize("contract", EVERY_CONTRACT)
def test_the_contract_holds(contract: Contract) -> None:
    verdict = run_contract(contract, examples=max(MIN_EXAMPLES, settings().max_examples), shrink=True)
    if verdict.failure is not None:
        raise verdict.failure
    assert verdict.tried > 1


@pytest.mark.slow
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
        verdict = run_contract(contract, examples=4, backend="crosshair")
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
    # The run stops at the first failure, which may be the 900th example.
    verdict = run_contract(contract, examples=5000)
    assert isinstance(verdict.failure, AssertionError), plant.about


@pytest.mark.ci
@needs_crosshair
def test_crosshair_finds_a_bug_that_only_one_number_shows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hangs, "count_time", lambda seconds, timeout: timeout if seconds == 7351 else 0)
    verdict = run_contract(worker_contracts.a_suspension_is_no_hang, examples=20, backend="crosshair")
    assert isinstance(verdict.failure, AssertionError)


@needs_crosshair
@pytest.mark.slow
@pytest.mark.parametrize(("plant", "contract"), [it for it in EVERY_PLANT if it.values[0].is_for_crosshair])
def test_crosshair_finds_the_planted_bug(plant: Plant, contract: Contract, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plant.owner, plant.name, plant.make(getattr(plant.owner, plant.name)))
    verdict = run_contract(contract, examples=20, backend="crosshair")
    assert isinstance(verdict.failure, AssertionError), f"{plant.about}: not found in {verdict.tried} calls"


@needs_crosshair
@pytest.mark.slow
def test_the_manuals_crosshair_line_checks_each_contract_and_reports_only_a_planted_bug(tmp_path: Path) -> None:
    for folder in ("rallypoint", "tests/model", "tests/support"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("__pycache__"))
    with (tmp_path / "rallypoint/model/agent/workers/hangs.py").open("a") as file:
        file.write("_right = count_time\n")
        file.write("count_time = lambda seconds, timeout: timeout if seconds == 7351 else _right(seconds, timeout)\n")
    [line] = re.findall(r"^crosshair check .*", (ROOT / "tests/README.md").read_text(), re.M)
    command, environment = [sys.executable, "-m", *line.split()], {**os.environ, "PYTHONPATH": str(tmp_path)}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    reports = done.stdout.splitlines()
    assert len(reports) == sum(it.symbolic for some in CONTRACTS.values() for it in some), done.stdout + done.stderr
    [error] = [report for report in reports if not report.endswith(("Not confirmed.", "Confirmed over all paths."))]
    assert re.search(r"error: AssertionError.* a_suspension_is_no_hang\((seconds ?= ?)?7351,", error)
    assert done.returncode == 1
