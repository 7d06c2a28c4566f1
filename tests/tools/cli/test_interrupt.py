"""Ctrl-C ends a command without a traceback, at whichever moment it comes."""

import signal
import subprocess
import sys

import pytest

PROGRAM = """
import atexit, runpy, signal, sys

def interrupt():
    signal.raise_signal(signal.SIGINT)

def on_import(event, arguments):
    if event == "import" and arguments[0] == moment:
        try:
            interrupt()
        except KeyboardInterrupt:  # As an extension module does, whose initialisation was interrupted.
            raise SystemError("the import has failed") from None

moment = sys.argv.pop(1)
signal.signal(signal.SIGINT, signal.default_int_handler)
sys.addaudithook(on_import)
if moment == "exit":
    atexit.register(interrupt)
runpy.run_module("rallypoint", run_name="__main__")
"""


@pytest.mark.parametrize(
    ("moment", "arguments"), [("click", ["--help"]), ("rich.console", ["doctor", "--help"]), ("exit", ["--help"])]
)
def test_ctrl_c_during_an_import_or_the_exit_shows_no_traceback(moment, arguments):
    command = [sys.executable, "-c", PROGRAM, moment, *arguments]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (ran.returncode, ran.stderr.strip()) == (-signal.SIGINT, "")
