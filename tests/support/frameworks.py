"""The training frameworks, which `make frameworks` installs apart from the project's environment."""

import os
from pathlib import Path

import pytest

FRAMEWORKS = Path(__file__).parents[2] / ".venv" / "frameworks"

needs_frameworks = pytest.mark.skipif(
    not (FRAMEWORKS / "ready").exists() and not os.environ.get("CI"),
    reason="not checked: Trainer, accelerate, Lightning and torchx (`make frameworks` installs them)",
)


def use_frameworks():
    """In an isolated test, let all further processes find them."""
    assert (FRAMEWORKS / "ready").exists(), "run `make frameworks`"
    path = os.pathsep.join(filter(None, [os.getenv("PYTHONPATH"), str(FRAMEWORKS)]))
    os.environ.update(PYTHONPATH=path, HF_HUB_OFFLINE="1")
