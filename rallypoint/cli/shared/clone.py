"""Lets a command use the folder ``tools/``, which only a clone has."""

from __future__ import annotations

import sys

from rallypoint.model.errors import UnusableError
from rallypoint.spec.sources import IS_CLONE, ROOT


def put_clone_on_path(command: str) -> None:
    """Make ``tools`` importable for this command. Raises UnusableError outside a clone."""
    if not IS_CLONE:
        todo = f"in a git clone, run `make setup`, and then `.venv/bin/{command}`"
        raise UnusableError("this needs a clone of rallypoint", f"this one runs from {ROOT}", todo)
    sys.path.insert(0, str(ROOT))
