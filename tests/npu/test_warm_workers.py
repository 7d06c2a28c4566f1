"""Warm workers and hang detection with torch_npu and hccl."""

import os
import sys
from contextlib import closing

import pytest
from warm_and_hung import check_warm_workers_and_a_hang

from rallypoint.impl.agent.workers.hooks import startup_path
from rallypoint.impl.agent.workers.spares import Command, Spares
from rallypoint.impl.core.options import SCRIPT_IMPORTS
from rallypoint.npu.cann import WATCHDOG_VARIABLES
from rallypoint.npu.pool import lease_devices
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import isolated

LIBRARIES = {
    "warning": "import warnings\nwarnings.warn('an old name', FutureWarning)",
    "opening": "import torch\ntorch.npu.set_device(0)",
}
SCRIPT = """
import sys
early = [name for name in ("warning", "opening") if name in sys.modules]
import torch, torch_npu, warning, opening
print(early, torch.ones(1, device="npu").device)
"""
# It is written again when the warm interpreter starts again without the library that was refused.
COUNT_IMPORTS = "\nwith open('imports', 'a') as file: file.write('.')"


@pytest.fixture
def leased(cann):
    """Other tests may hold the devices for minutes, so a test's time limit begins only when it has them."""
    with lease_devices(cann.environment, 2) as environment:
        yield environment


@pytest.mark.slow
@isolated(400)
def test_warm_workers_train_on_hccl_and_a_hung_rank_is_named(leased):
    variables = {**leased, "DEVICE": "npu", "TORCH_DEVICE_BACKEND_AUTOLOAD": "1"}
    for name in WATCHDOG_VARIABLES:  # The flight recorder needs the watchdog, which the checks turn off.
        del variables[name]
    check_warm_workers_and_a_hang(lambda: os.environ.update(variables))


@pytest.mark.ci
@isolated(400)
def test_a_library_may_warn_in_a_warm_interpreter_but_not_open_a_device(leased, tmp_path):
    os.chdir(tmp_path)
    (libraries := tmp_path / "site-packages").mkdir()
    for name, text in LIBRARIES.items():
        (libraries / f"{name}.py").write_text(text + COUNT_IMPORTS)
    (tmp_path / "train.py").write_text(SCRIPT)
    (imports := tmp_path / "imports").touch()
    words = (sys.executable, "train.py")
    with closing(Spares([SCRIPT_IMPORTS], [Command(words, {})])) as spares, open("output", "w") as output:
        os.environ.update(leased, PYTHONPATH=f"{libraries}{os.pathsep}{leased['PYTHONPATH']}")
        spares.refill()
        assert wait_until(lambda: imports.read_text() == "..", 300)
        worker = spares.take(0, words, {**os.environ, "RANK": "0", "PYTHONPATH": startup_path()}, [output.fileno()] * 2)
        assert worker.wait() == 0
    printed = (tmp_path / "output").read_text()
    assert "['warning'] npu:0" in printed
    assert printed.count("FutureWarning: an old name") == 1
