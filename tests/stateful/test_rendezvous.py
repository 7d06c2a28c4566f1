"""Ranks are unique, world sizes agree and the live code follows the model, on a real etcd and with real workers.

    python -m pytest tests/stateful/test_rendezvous.py -n 4 --hypothesis-show-statistics

Read the rules and the invariants in rallypoint/testing/handlers/machine.py. They are in the package because
``rallypoint check`` runs them, too.

``--device npu`` gives the nodes NPU workers, ``--endpoint HOST:PORT`` uses your etcd, and ``--examples N`` makes the
run longer. ``--pytorch`` tests PyTorch's own handler instead, and so shows what a failure looks like.
"""

import os
import sys

import pytest
from samples import slow_except

from rallypoint.cli.check.devices import find_devices
from rallypoint.model.errors import UnusableError
from rallypoint.npu.cann import DRIVER
from rallypoint.npu.pool import VISIBLE
from rallypoint.testing.handlers.machine import MACHINES, MAX_NODES, PyTorchEtcdMachine
from rallypoint.testing.handlers.machine_runner import run_machine

# The user chooses how long it runs, and each wait within an example has a deadline of its own.
pytestmark = [pytest.mark.ci, pytest.mark.timeout(0)]


def pytest_generate_tests(metafunc):
    machines = {"pytorch": PyTorchEtcdMachine} if metafunc.config.option.pytorch else MACHINES
    first, *_ = machines.values()  # CI runs the others with NPU workers, in tests/npu.
    metafunc.parametrize("machine", slow_except(machines.values(), first), ids=list(machines))


def test_rendezvous(machine, pytestconfig, record_property, capfd):
    option = pytestconfig.option
    examples = option.examples or (100 if option.pytorch else 4)

    def show_progress(number):
        with capfd.disabled():
            print(f"{machine.__name__}: example {number}", file=sys.stderr)

    try:
        is_emulated = option.device == "npu" and not DRIVER.exists() and VISIBLE not in os.environ
        devices = find_devices(option.device, MAX_NODES * len(MACHINES) if is_emulated else None)  # No backend waits.
        record_property("devices", devices.text)
        seed = option.hypothesis_seed or 0
        run_machine(
            machine, examples, seed, devices.kind, devices.environment, option.endpoint, on_example=show_progress
        )
    except UnusableError as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None
