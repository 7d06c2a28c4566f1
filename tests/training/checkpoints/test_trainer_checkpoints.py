"""A real Trainer is never worse off with ``prepare_trainer``. The cases are in trainer_cases.py."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from frameworks import needs_frameworks, use_frameworks
from samples import sized, slow_except

pytestmark = [pytest.mark.ci, needs_frameworks]
PROGRAM = Path(__file__).with_name("trainer_cases.py")
CASES = re.findall(r"^def case_(\w+)", PROGRAM.read_text(), re.M)
SLOW_CASES = {"any_sizes_train_on_all_of_the_data", "a_new_global_batch_works_unless_the_start_has_warned_of_it"}
LAUNCHER = f"""
import gc, runpy, sys
gc.disable()  # The program enables it after its imports.
sys.modules.update(datasets=None, kernels=None, peft=None)
sys.path.insert(0, {str(PROGRAM.parents[2] / "support")!r})
runpy.run_path({str(PROGRAM)!r}, run_name="__main__")
"""
"""The cases need none of these libraries, whose pinned versions break the import of an older Trainer."""


@pytest.fixture(scope="module")
def interpreter(pytestconfig):
    """Import the frameworks only once. The interpreter ends each case that exceeds its deadline."""
    seed, examples = str(pytestconfig.option.hypothesis_seed), str(sized(ci=6, slow=120))
    with mock.patch.dict(os.environ, SEED=seed, EXAMPLES=examples, OMP_NUM_THREADS="1"):
        use_frameworks()
        command = [sys.executable, "-c", LAUNCHER]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    with process:
        yield process
        process.kill()


@pytest.mark.parametrize("case", slow_except(CASES, *set(CASES) - SLOW_CASES))
def test_trainer(case, interpreter, tmp_path):
    print(json.dumps([case, str(tmp_path)]), file=interpreter.stdin, flush=True)
    assert interpreter.stdout.readline() == "0\n", (tmp_path / "log").read_text()[-5000:]
