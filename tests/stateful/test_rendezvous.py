"""Ranks are unique, world sizes agree and the live code follows the model, on a real etcd and on the simulator.

    python -m pytest tests/stateful/test_rendezvous.py -n 8 --hypothesis-show-statistics

Read the rules and the invariants in rallypoint/testing/handlers/machine.py. They are in the package because
``rallypoint check`` and other people's tests run them, too. docs/verification/state_machine.md lists the options.
"""

import os
import sys

import pytest
from samples import sized, slow_except
from store_machine import DynamicStoreMachine, Etcd2StoreMachine, Etcd3StoreMachine

from rallypoint.cli.check.devices import describe_duration, find_devices
from rallypoint.model.errors import UnusableError
from rallypoint.npu.cann import DRIVER
from rallypoint.npu.pool import VISIBLE
from rallypoint.testing import PyTorchEtcdMachine, run_machine
from rallypoint.testing.handlers.machine import MACHINES
from rallypoint.testing.handlers.machine_runner import MAX_DEVICES, find_rules_without_effect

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
        return results

    return run_examples


def test_simulated(run, pytestconfig):
    examples = pytestconfig.option.simulated or sized(ci=8 if IN_CI else 50, slow=250)
    assert len(run("simulated", examples)) >= examples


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


@pytest.mark.parametrize("kind", [Etcd2StoreMachine, Etcd3StoreMachine, DynamicStoreMachine])
def test_stores_of_handlers(kind, own_etcd):
    kind.run(own_etcd)
