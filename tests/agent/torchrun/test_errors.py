"""What the real ``torchrun`` prints when rallypoint ends it with an error."""

import os
import subprocess
import sys

import pytest
from warm_torchrun import install_warm_torchrun

from rallypoint.impl.agent.output import without_traceback
from rallypoint.testing.processes.network import ENDPOINT, isolated

TYPO = "--rdzv-conf=join_timout=1", "ValueError: unknown rendezvous option join_timout (did you mean join_timeout?)"
ALONE = "--rdzv-conf=join_timeout=1", "RendezvousTimeoutError: run 'none': rendezvous timed out"
UNIT = "--rdzv-conf=node_unit=3", "ValueError: node_unit=3: both bounds of --nnodes=2:2 must be multiples of it"
COMMA = "--rdzv-conf fatal_exit_codes=42,43", "write a list as in fatal_exit_codes=42+43"
NO_ETCD = "--rdzv-backend=rallypoint-etcd-v2 --rdzv-id=job --rdzv-conf=join_timeout=1", f"{ENDPOINT} cannot be reached"


@pytest.mark.ci
@pytest.mark.parametrize(
    ("option", "message"), [TYPO, *(pytest.param(*it, marks=pytest.mark.slow) for it in (UNIT, ALONE, NO_ETCD, COMMA))]
)
@isolated(150)
def test_an_error_that_says_what_to_do_has_no_traceback(option, message):
    launch = ["--nnodes=2", "--rdzv-backend=rallypoint-c10d", f"--rdzv-endpoint={ENDPOINT}", *option.split()]
    command = [sys.executable, "-m", "torch.distributed.run", *launch, "--no-python", "true"]
    environment = {**os.environ, "LOGLEVEL": "INFO"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 1
    assert message in done.stderr
    assert "Traceback" not in done.stderr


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
