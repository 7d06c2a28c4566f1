"""Refuses at its start a job that is too large for its store."""

from __future__ import annotations

import logging

from rallypoint.impl.core.rendezvous import AnyRendezvous

logger = logging.getLogger(__name__)


def check_job_size(rendezvous: AnyRendezvous, host: str) -> None:
    """Raise ValueError if not even the smallest round fits into the store.

    A maximum that does not fit only gets a warning, because many launch lines name a huge one to mean "any number".
    """
    (low, high), limit = rendezvous.bounds, rendezvous.size_limit
    largest = limit.largest_job(host)
    if low > largest and rendezvous.refuses_value(limit.size_of(low, host)):
        raise ValueError(
            f"--nnodes asks for at least {low:,} nodes, but {limit.describe(host)}: "
            f"lower the minimum of --nnodes, or {limit.advice}"
        )
    if high > largest:
        text = f"--nnodes allows {high:,} nodes, but {limit.describe(host)}: start no more, or {limit.advice}"
        logger.warning(text)
