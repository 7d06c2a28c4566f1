"""The contracts of the drivers hold, each finds a mutant that is planted for it, and none disturbs its caller."""

import os
import shutil
import signal
import subprocess
import tempfile
import threading
from functools import partial
from itertools import pairwise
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
DEADLINES_S = (4, 12, 36, 108)
"""A busy machine needs the longer ones."""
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


def is_found(try_planted, try_unchanged):
    """Both take a deadline and return whether the contract holds.

    A failure counts only if it recurs with a longer deadline, and the unchanged code then meets the shorter one.
    """
    for short_s, long_s in pairwise(DEADLINES_S):
        if try_planted(short_s) or try_planted(long_s):
            return False
        if try_unchanged(short_s):
            return True
    pytest.fail("the contract also fails without the planted bug")


@pytest.mark.ci
@pytest.mark.parametrize("contract", EVERY_CONTRACT)
def test_a_planted_bug_is_found(contract, tmp_path):
    def holds(deadline_s, *, is_planted):
        def try_contract():
            if is_planted:
                plant_everywhere(PLANTS[contract.name], Path(tempfile.mkdtemp(dir=tmp_path)))
            isolation.CASE_TIMEOUT_S = deadline_s
            try:
                contract.try_cases(CASES, seed=0, shrinks=False)
            except Exception:  # A planted bug may also make the code raise an error.
                return False
            return True

        return call_in_fork(try_contract)

    assert is_found(partial(holds, is_planted=True), partial(holds, is_planted=False))


def test_a_deadline_that_the_unchanged_code_misses_too_finds_no_bug():
    def needs_20_s(deadline_s):
        return deadline_s > 20

    assert not is_found(needs_20_s, needs_20_s)
    assert is_found(lambda _: False, needs_20_s)
    with pytest.raises(pytest.fail.Exception, match="without the planted bug"):
        is_found(lambda _: False, lambda _: False)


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
