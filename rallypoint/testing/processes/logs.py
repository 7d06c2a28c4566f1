"""Keeps the logs of nodes that run in the test's own process out of its output."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def silence_logs() -> Iterator[None]:
    """Silence the nodes of this process, because injected faults make them log a lot."""
    logging.disable(logging.CRITICAL)
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)
