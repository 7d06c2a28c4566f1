"""What the real ``torchrun`` prints when rallypoint ends it with an error."""

import os
import subprocess
import sys

import pytest
from warm_torchrun import install_warm_torchrun

from rallypoint.impl.agent.output import without_traceback
from rallypoint.testing.processes.network import isolated


def test_another_program_keeps_its_tracebacks():
    hook = sys.excepthook
    with pytest.raises(ValueError, match="wrong"), without_traceback(ValueError):
        raise ValueError("wrong")
    assert sys.excepthook is hook


@pytest.mark.ci
@pytest.mark.parametrize(
    ("conf", "program", "code", "says"),
    [
        ("no_retry_exit_code=64", "false", 64, "ChildFailedError"),
        ("no_retry_exit_code=64,hook=maybe", "true", 64, "on or off"),
        ("no_retry_exit_code=64", "missing-program", 1, "No such file or directory"),
    ],
)
@isolated(150)
def test_only_a_final_failure_has_the_exit_code_that_was_asked_for(conf, program, code, says):
    launch = ["--rdzv-backend=rallypoint-c10d", f"--rdzv-conf={conf}", "--no-python", program]
    if program != "false":  # One case shows that a new interpreter exits as the warm ones do.
        os.environ["PATH"] = install_warm_torchrun()
    command = [sys.executable, "-m", "torch.distributed.run", *launch] if program == "false" else ["torchrun", *launch]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == code
    assert says in done.stderr
    assert ("Traceback" in done.stderr) == (program == "false")
