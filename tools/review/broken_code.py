"""Turn the exception of a half-done change into one line with its place. This module imports no model."""

from __future__ import annotations

import traceback
from pathlib import Path

from rallypoint.model.errors import UnusableError

_ROOT = Path(__file__).resolve().parents[2]


def explain(error: Exception, consequence: str) -> UnusableError:
    """Return an error that names the last line of our own code that has led to this one."""
    places = [(frame.filename, frame.lineno) for frame in traceback.extract_tb(error.__traceback__)]
    if isinstance(error, SyntaxError) and error.filename:
        places.append((error.filename, error.lineno))
    files = [(Path(name).resolve(), line) for name, line in places]
    own = [(file.relative_to(_ROOT), line) for file, line in files if file.is_relative_to(_ROOT) and file.is_file()]
    place = next((f"{file}:{line}" for file, line in reversed(own) if file.parts[0] != ".venv"), str(_ROOT))
    message = " ".join(str(getattr(error, "msg", error)).split())
    return UnusableError(f"{consequence}: {type(error).__name__}: {message}", place, "correct the code")
