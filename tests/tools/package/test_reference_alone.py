"""The reference works in a copy from which the job runner has been deleted."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.ci
ROOT = Path(__file__).parents[3]
COMMANDS = {
    "tlc MCMeeting": "holds",
    "prove meeting": "holds",
    "explore lost-reply-upstream": "violated",
    "review": " 0 names not found",
    "trace tests/tools/traces/two_releases": "1 holds",
}
IMPORT_ALL_AND_RUN = """
import contextlib, importlib, io, pkgutil, sys, rallypoint.__main__
assert rallypoint.__file__.startswith({copy!r})
for command, said in {commands!r}.items():
    sys.argv[1:] = command.split()
    with contextlib.redirect_stdout(io.StringIO()) as output:
        code = rallypoint.__main__.main()
    assert (code, said in output.getvalue()) == (0, True), (command, code, output.getvalue())
for module in pkgutil.walk_packages(rallypoint.__path__, "rallypoint."):
    if module.name != "rallypoint.cli.conform.child":
        importlib.import_module(module.name)
"""


@pytest.fixture(scope="module")
def copy(tmp_path_factory):
    folder = tmp_path_factory.mktemp("reference") / "clone"
    left_out = shutil.ignore_patterns("agent", "training", ".*", "build", "*.egg-info")
    shutil.copytree(ROOT, folder, symlinks=True, ignore=left_out)
    for name in "worker.py", "checkpoints.py":
        (folder / "rallypoint" / name).unlink()
    return folder


def run(copy, *arguments):
    environment = {**os.environ, "PYTHONPATH": str(copy)}
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=copy,
        env=environment,
        capture_output=True,
        text=True,
        timeout=1200,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_commands_work_and_every_module_can_be_imported(copy):
    run(copy, "-c", IMPORT_ALL_AND_RUN.format(copy=str(copy), commands=COMMANDS))


@pytest.mark.parametrize(
    "selection",
    [
        pytest.param(["-k", "api_is_the_one or test_simulated_time_limit[last_call-"], id="a sample"),
        pytest.param([], id="all", marks=pytest.mark.slow),
    ],
)
def test_the_tests_of_the_reference_pass(copy, selection):
    """Even a sample collects all of them."""
    command = ["make", "--no-print-directory", "--eval", "files: ; @echo $(REFERENCE)", "files"]
    files = subprocess.check_output(command, cwd=copy, text=True).split()
    assert " passed" in run(copy, "-m", "pytest", "-m", "not slow", "-v", *files, *selection)
