"""Gives each simulated process its own copy of ``rallypoint.checkpoints``."""

from pathlib import Path
from types import SimpleNamespace

from rallypoint import checkpoints

CODE = compile(Path(checkpoints.__file__).read_text(), checkpoints.__file__, "exec")


def load_module():
    exec(CODE, names := {"__name__": __name__})
    return SimpleNamespace(**names)
