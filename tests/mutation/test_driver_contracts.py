"""The contracts of the drivers hold, each finds a mutant that is planted for it, and none disturbs its caller."""

import os
import shutil
import signal
import subprocess
import threading
from functools import partial
from pathlib import Path

import pytest
from driver_plants import PLANTS
from hypothesis import strategies as st
from mutate import candidates, file_of, mutated_source, plant

from rallypoint.impl.workers import guard, startup
from rallypoint.testing.contracts import drivers
from rallypoint.testing.contracts.drivers import isolation
from rallypoint.testing.contracts.drivers.isolation import (
    SLEEP,
    ForkingContract,
    IsolatedContract,
    ProcessContract,
    call_in_fork,
    is_alive,
)

CASES = 100
EVERY_CONTRACT = [
    pytest.param(it, id=it.name, marks=[pytest.mark.ci] if isinstance(it, ProcessContract) else [])
    for it in drivers.CONTRACTS
]


@pytest.mark.parametrize("contract", EVERY_CONTRACT)
def test_the_contract_holds(contract):
    assert contract.try_cases(CASES, seed=1) > 1


def test_every_contract_has_a_planted_bug():
    assert sorted(PLANTS) == sorted(contract.name for contract in drivers.CONTRACTS)


def plant_everywhere(name, folder):
    """The guard and the files of ``startup`` run in new processes, which get a changed copy."""
    module = name.split()[0]
    while not Path(file_of(module)).exists():
        module = module.rpartition(".")[0]
    [mutant] = (it for it in candidates(module) if it.name == name)
    plant(mutant)
    shutil.copytree(Path(startup.__file__).parent, folder / "startup", ignore=shutil.ignore_patterns("__pycache__"))
    changed = folder / "startup" / Path(file_of(module)).name
    if module.startswith("impl.workers.startup."):
        changed.write_text(mutated_source(mutant))
        startup.__file__ = str(folder / "startup/__init__.py")
    elif module == "impl.workers.guard":
        changed.write_text(mutated_source(mutant))
        guard.__file__ = str(changed)


@pytest.mark.ci
@pytest.mark.parametrize("contract", EVERY_CONTRACT)
def test_a_planted_bug_is_found(contract, tmp_path):
    def finds_it():
        plant_everywhere(PLANTS[contract.name], tmp_path)
        isolation.CASE_TIMEOUT_S = 10
        try:
            contract.try_cases(CASES, seed=0, shrinks=False)
        except Exception:
            return True
        return False

    assert call_in_fork(finds_it)


def disturb(file, ending):
    os.environ["DISTURBED"] = "1"
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    file.write_text(str(subprocess.Popen(SLEEP, start_new_session=True).pid))
    if ending == "hangs":
        signal.setitimer(signal.ITIMER_REAL, 0.01)
        threading.Event().wait()
    assert ending == "passes"


@pytest.mark.parametrize("ending", ["passes", "fails", "hangs"])
@pytest.mark.parametrize("kind", [IsolatedContract, ProcessContract, ForkingContract])
def test_a_case_leaves_nothing_behind_and_a_failure_names_its_arguments(kind, ending, tmp_path):
    before = dict(os.environ), signal.getsignal(signal.SIGUSR1), os.getcwd()
    contract = kind(partial(disturb, tmp_path / "pid"), (), {"ending": st.just(ending)})
    if ending == "passes":
        assert contract.try_cases(CASES, 0) == 1
    else:
        with pytest.raises(AssertionError, match="has not happened" if ending == "hangs" else "in line") as raised:
            contract.try_cases(CASES, 0)
        assert kind is IsolatedContract or ending in " ".join(raised.value.__notes__)
    assert not is_alive(int((tmp_path / "pid").read_text()))
    assert (dict(os.environ), signal.getsignal(signal.SIGUSR1), os.getcwd()) == before
