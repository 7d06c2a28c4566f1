"""Refuses at its start a job that is too large for its store."""

from __future__ import annotations

import logging

from rallypoint.impl.core.rendezvous import AnyRendezvous

logger = logging.getLogger(__name__)


def check_job_size(rendezvous: AnyRendezvous, host: str) -> None:
    """Raise ValueError or log a warning, as ``SizeLimit.check_bounds`` decides."""
    if warning := rendezvous.size_limit.check_bounds(rendezvous.bounds, host, rendezvous.refuses_value):
        logger.warning(warning)
