"""``rallypoint npu`` runs a user's own program on the NPUs."""

from __future__ import annotations

import subprocess
import sys
import uuid
from contextlib import ExitStack
from pathlib import Path

import pytest

from rallypoint.npu.cann import Cann

pytestmark = pytest.mark.ci
COMMAND = [str(Path(sys.executable).with_name("rallypoint")), "npu"]
EXAMPLE = Path(__file__).resolve().parents[2] / "examples/embedded_loop.py"
RUN_EXAMPLE = f"import gc, runpy; gc.disable(); runpy.run_path({str(EXAMPLE)!r}, run_name='__main__'); gc.freeze()"
"""Garbage collections would take a third of its time."""


def test_two_commands_get_their_own_devices_and_form_a_group_by_hccl(cann: Cann, etcd_server) -> None:
    program = [sys.executable, "-c", RUN_EXAMPLE, "--device=npu", "--backend=etcd", "--nodes", "2", "2", "--steps=2"]
    program += [f"--endpoint={etcd_server.get_endpoint()}", f"--run-id={uuid.uuid4().hex}"]
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(subprocess.Popen([*COMMAND, *program], stdout=subprocess.PIPE, text=True))
            for _ in range(2)
        ]
        for node in nodes:
            stack.callback(node.kill)
        printed = sorted(node.communicate(timeout=400)[0].splitlines()[-2:] for node in nodes)
    assert printed == [[f"rank {rank} of 2 begins at step 0", "done at step 2"] for rank in range(2)]
    assert [node.returncode for node in nodes] == [0, 0]


def test_the_exit_code_is_the_programs_own_and_a_missing_program_is_named(cann: Cann) -> None:
    script = 'echo "$ASCEND_RT_VISIBLE_DEVICES"; exit 7'
    ran = subprocess.run([*COMMAND, "--nproc=2", "sh", "-c", script], capture_output=True, text=True, check=False)
    assert (ran.returncode, len(ran.stdout.split(","))) == (7, 2)
    ran = subprocess.run([*COMMAND, "no-such-program"], capture_output=True, text=True, check=False)
    assert ran.returncode == 2
    assert "cannot be started" in ran.stderr
    assert "no-such-program" in ran.stderr
