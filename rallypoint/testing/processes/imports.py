"""Cheaper imports for the processes of the harness, most of which import torch."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def lasting_objects() -> Iterator[None]:
    """Keep the garbage collector away from all that exists at the end of this block, also in later forks.

    Walking through those objects again and again takes a fifth of the time of importing torch, and more afterwards.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
