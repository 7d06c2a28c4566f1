"""Keeps the logs of earlier rounds. PyTorch empties the folder ``attempt_N`` before it starts workers."""

from __future__ import annotations

import logging
import secrets
from pathlib import Path

logger = logging.getLogger(__name__)


class LogFolders:
    """The number of an attempt can repeat, for example after a round with a node of PyTorch."""

    def __init__(self) -> None:
        self._parent: Path | None = None

    def remember(self, attempt: int, error_file: str) -> None:
        """Take note of where the folders are. PyTorch's error files are ``attempt_N/LOCAL_RANK/error.json``."""
        folder = Path(error_file).parent.parent
        if folder.name == f"attempt_{attempt}":
            self._parent = folder.parent

    def make_room(self, attempt: int, round_number: int) -> None:
        """Rename the folder in which a round before this one has written under this number."""
        if self._parent is None:
            return
        folder = self._parent / f"attempt_{attempt}"
        target = folder.with_name(f"{folder.name}_before_round_{round_number}")
        if target.exists():
            target = target.with_name(f"{target.name}_{secrets.token_hex(4)}")
        try:
            folder.rename(target)
        except FileNotFoundError:
            pass
        except OSError as error:
            logger.warning("cannot keep the logs in %s: %s", folder, error)
