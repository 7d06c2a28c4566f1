"""Loads the module for checkpoints, either from this checkout or, through git, from an earlier release."""

import subprocess
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import pytest

from rallypoint import checkpoints

PACKAGED = checkpoints.__file__
RELEASED = "5b6c0fd:rallypoint/checkpoints.py"  # This is the module of 0.3.6.
COPIED = "22373ea:examples/complete_checkpoints.py"  # Users of 0.2.0 have copied this file.


@cache
def compile_module(source):
    """Compile one of the three sources. Skip the test if this clone does not have its commit."""
    if source == PACKAGED:
        return compile(Path(source).read_text(), source, "exec")
    shown = subprocess.run(["git", "show", source], cwd=Path(__file__).parent, capture_output=True, check=False)
    if shown.returncode:
        pytest.skip(f"not checked: this clone does not have {source.partition(':')[0]}")
    return compile(shown.stdout, source, "exec")


def load_module(source):
    """Return a copy of the module, as each process has its own."""
    exec(compile_module(source), names := {"__name__": __name__})
    return SimpleNamespace(**names)
