"""Ranks are unique, world sizes agree, the live code follows the model, and store and backend are linearizable.

    python -m pytest tests/stateful/test_rendezvous.py -n 8 --hypothesis-show-statistics

Everything runs on a real etcd and on the simulator. Read the handlers' rules and invariants in
rallypoint/testing/handlers/machine.py. They are in the package because ``rallypoint check`` and other people's tests
run them, too. tests/support/time_limits.py has the scripts for the time limits, tests/support/call_machines.py the
rules of the store and the backend, and docs/verification/state_machine.md the options.
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import call_stories
import pytest
from call_machines import (
    BackendMachine,
    DynamicStoreMachine,
    Etcd2StoreMachine,
    Etcd3StoreMachine,
    RealBackendMachine,
    V2StoreMachine,
    V3StoreMachine,
)
from samples import sized, slow_except
from time_limits import SCRIPTS

from rallypoint.cli.check.devices import describe_duration, find_devices
from rallypoint.model.errors import UnusableError
from rallypoint.npu.cann import DRIVER
from rallypoint.npu.pool import VISIBLE
from rallypoint.testing import PyTorchEtcdMachine, run_machine
from rallypoint.testing.handlers.machine_runner import MAX_DEVICES
from rallypoint.testing.handlers.machines import MACHINES
from rallypoint.testing.handlers.tried import find_rules_without_effect
from rallypoint.testing.results import Result

# The user chooses how long it runs, and each wait within an example has a deadline of its own.
pytestmark = [pytest.mark.ci, pytest.mark.timeout(0)]
IN_CI = bool(os.environ.get("CI"))


def pytest_generate_tests(metafunc):
    if "machine" in metafunc.fixturenames:
        named = {"pytorch": PyTorchEtcdMachine} if metafunc.config.option.pytorch else MACHINES
        machines = list(named.values())
        in_ci = machines if metafunc.function is test_simulated else []  # CI runs the real ones in tests/npu.
        metafunc.parametrize("machine", slow_except(machines, *in_ci), ids=list(named))


@pytest.fixture
def tell(machine, capfd):
    """Print a line at once, also from a process of pytest-xdist."""

    def print_line(text):
        with capfd.disabled():
            print(f"{machine.__name__}: {text}\n", end="", file=sys.stderr)

    return print_line


@pytest.fixture
def run(machine, pytestconfig, record_property, tell):
    def run_examples(cluster, examples, *where, **callbacks):
        def show_progress(number):
            if cluster == "real" or number % 25 == 0:
                tell(f"{cluster} example {number}")

        seed = pytestconfig.option.hypothesis_seed or 0
        results = run_machine(machine, examples, seed, *where, cluster=cluster, on_example=show_progress, **callbacks)
        record_property(f"{cluster} examples", len(results))
        record_property("effects", (machine.__name__, dict(sum(results, Result()).effects)))
        return results

    return run_examples


def test_simulated(run, pytestconfig):
    examples = pytestconfig.option.simulated or sized(ci=8 if IN_CI else 75, slow=250)
    assert len(run("simulated", examples)) >= examples


@pytest.mark.parametrize(("script", "backend"), SCRIPTS)
def test_simulated_time_limit(script, backend):
    SCRIPTS[script, backend](backend)


def test_rendezvous(run, request, record_property, tell):
    option = request.config.option

    def tell_duration(group_s):
        tests = [item for item in request.session.items if getattr(item, "function", None) is test_rendezvous]
        machines = [test.callspec.params["machine"] for test in tests]
        processes = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
        duration = describe_duration(machines, examples, group_s, devices.members, processes)
        tell(f"a plain hccl group has formed in {group_s:.0f} s. {duration}")

    if option.device == "cuda":
        pytest.fail("this test has no workers for GPUs: pass --device cpu or --device npu", pytrace=False)
    try:
        is_emulated = option.device == "npu" and not DRIVER.exists() and VISIBLE not in os.environ
        devices = find_devices(option.device, MAX_DEVICES * len(MACHINES) if is_emulated else None)  # No backend waits.
        record_property("devices", devices.text)
        must_take_turns = option.device == "npu" and devices.members < MAX_DEVICES * len(MACHINES)
        examples = option.examples or (1 if must_take_turns else 2)
        where = devices.kind, devices.environment, option.endpoint
        results = run("real", examples, *where, on_first_group=tell_duration)
    except UnusableError as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None
    assert find_rules_without_effect(results, devices.members) == []


@pytest.mark.parametrize("kind", [Etcd2StoreMachine, Etcd3StoreMachine, DynamicStoreMachine, RealBackendMachine])
def test_real_histories(kind, pytestconfig):
    call_stories.run_examples(kind, sized(ci=3, slow=60), pytestconfig.option.hypothesis_seed or 0)


@pytest.mark.covers("S-B")
@pytest.mark.parametrize("kind", [V2StoreMachine, V3StoreMachine, BackendMachine])
def test_simulated_histories(kind, pytestconfig, record_property):
    examples = pytestconfig.option.simulated or sized(ci=100 if IN_CI else 250, slow=1000)
    effects = call_stories.run_examples(kind, examples, pytestconfig.option.hypothesis_seed or 0)
    record_property("effects", (kind.__name__, dict(effects)))


def use_store(state):
    state.get(client="C", key="b", faults=[])
    state.set(client="A", key="a", value=b"1", faults=["write: late by 30 requests"])
    state.member_stalls(member=0, how="hangs", seconds=7)
    for client in "A", "B", "C":
        state.add(client=client, key="a", amount=1, faults=["write: reply lost", "next: held for 1 step"])
        state.set(client=client, key="b", value=client.encode(), faults=[])
        state.compare_set(client=client, key="c", expected=b"", desired=client.encode(), faults=[])
    state.key_is_deleted(key="c")


def use_backend(state):
    state.set_state(client="A", state=b"first", faults=["write: late by 30 requests"])
    state.member_stalls(member=0, how="hangs", seconds=7)
    for client in "A", "B", "C":
        state.set_state(client=client, state=client.encode(), faults=["write: reply lost", "next: held for 1 step"])
        state.set_state(client=client, state=client.encode() * 2, faults=[])
        state.get_state(client=client, faults=[])


def test_a_real_etcd_whose_leader_is_paused():
    """Client A begins at the leader. The stories mostly wait, so they run side by side."""

    def run(machine, story):
        state = machine()
        try:
            state.etcd_starts(
                members=3, is_old=False, has_leftovers=True, losses="reset", timeout=60, seed=0, real=True
            )
            story(state)
        finally:
            state.teardown()

    with ThreadPoolExecutor() as pool:
        list(pool.map(run, [V2StoreMachine, V3StoreMachine, BackendMachine], [use_store, use_store, use_backend]))
