"""Notices that the script saves its model, in whatever way, by how much its thread writes."""

from __future__ import annotations

from contextlib import suppress

from rallypoint.impl.training.rounds.state import State

MIN_SAVE_BYTES = 1024
MIN_SHARE_OF_WEIGHTS = 0.2  # A script may save one of two models, in half precision.


class WriteCounter:
    def __init__(self, state: State) -> None:
        trained = [weight for weight in state.list_weights().values() if weight.requires_grad]
        self._limit = max(MIN_SAVE_BYTES, MIN_SHARE_OF_WEIGHTS * sum(weight.nbytes for weight in trained))
        self._written = _read_written_bytes()

    def has_saved(self) -> bool:
        """Return whether this thread has written enough for a save since the last call."""
        before, self._written = self._written, _read_written_bytes()
        return self._written - before >= self._limit


def _read_written_bytes() -> int:
    with suppress(OSError), open("/proc/thread-self/io", "rb", buffering=0) as file:
        words = file.read().split()
        return int(words[words.index(b"wchar:") + 1])
    return 0
