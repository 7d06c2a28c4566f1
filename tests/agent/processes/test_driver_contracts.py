"""The contracts of the drivers hold, they can fail, and none disturbs its caller."""

import os
import signal
import subprocess
import threading
from functools import partial

import driver_contracts
import pytest
from driver_contracts import guard
from hypothesis import strategies as st
from isolated_tests import (
    SLEEP,
    ProcessContract,
    is_alive,
)

from rallypoint.impl.agent.workers.processes import WorkerProcesses

CASES = 100


@pytest.mark.ci
@pytest.mark.parametrize("contract", driver_contracts.CONTRACTS, ids=lambda contract: contract.name)
def test_the_contract_holds(contract):
    assert contract.try_cases(CASES, seed=1) > 1


def test_a_round_that_leaves_its_processes_alive_is_found(monkeypatch):
    monkeypatch.setattr(WorkerProcesses, "close", lambda self: None)
    with pytest.raises(AssertionError, match="is_alive, family"):
        guard.the_processes_of_a_round_end_with_it_and_no_others.try_cases(CASES, seed=1)


def disturb(file, ending):
    os.environ["DISTURBED"] = "1"
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    file.write_text(str(subprocess.Popen(SLEEP, start_new_session=True).pid))
    if ending == "hangs":
        signal.setitimer(signal.ITIMER_REAL, 0.01)
        threading.Event().wait()
    assert ending == "passes"


@pytest.mark.parametrize("ending", ["passes", "fails", "hangs"])
def test_a_case_leaves_nothing_behind_and_a_failure_names_its_arguments(ending, tmp_path):
    before = dict(os.environ), signal.getsignal(signal.SIGUSR1), os.getcwd()
    contract = ProcessContract(partial(disturb, tmp_path / "pid"), {"ending": st.just(ending)})
    if ending == "passes":
        assert contract.try_cases(CASES, 0) == 1
    else:
        with pytest.raises(
            AssertionError, match="has not happened" if ending == "hangs" else 'assert ending == "passes"'
        ) as raised:
            contract.try_cases(CASES, 0)
        assert ending in " ".join(raised.value.__notes__)
    assert not is_alive(int((tmp_path / "pid").read_text()))
    assert (dict(os.environ), signal.getsignal(signal.SIGUSR1), os.getcwd()) == before
