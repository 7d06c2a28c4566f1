"""The two waits of a node that has no workers: for the next rendezvous, and on the bench of a round."""

from __future__ import annotations

import threading
import time
from contextlib import suppress

from torch.distributed.elastic.rendezvous import (
    RendezvousConnectionError,
    RendezvousError,
    RendezvousInfo,
    RendezvousTimeoutError,
)

from rallypoint.impl.core.handler import AnyHandler
from rallypoint.impl.core.outage import OutageTolerance
from rallypoint.impl.core.policy import Watchdog
from rallypoint.impl.job import story
from rallypoint.impl.job.monitor import GRACE_S
from rallypoint.impl.job.record import JobStore
from rallypoint.model.job.record import FINISHING

COUNT_AHEAD_S = 5.0  # The nodes are counted before any of them times out and withdraws.
BENCH_POLL_INTERVAL_S = 0.1


def join_with_survivors(handler: AnyHandler, job: JobStore, round_id: str, stop_timeout: float) -> RendezvousInfo:
    """Join for a job that has no restart left, and that has gone on because enough members of this round remained.

    Of several nodes that are lost together, some still seem alive when their round is given up. If too few come back,
    this raises RendezvousTimeoutError long before ``join_timeout``.
    """
    rendezvous, options = handler.rendezvous, handler.options
    patience = max(GRACE_S, stop_timeout + GRACE_S / 2) + options.last_call_timeout
    if options.health_command:
        patience += options.health_timeout
    if patience >= rendezvous.timeout:
        return handler.next_rendezvous()
    too_few = threading.Event()

    def note_if_too_few() -> None:
        with suppress(RendezvousError):
            if len(rendezvous.living_nodes()) < rendezvous.bounds[0]:
                too_few.set()

    timer = threading.Timer(patience - COUNT_AHEAD_S, note_if_too_few)
    timer.start()
    try:
        with suppress(RendezvousTimeoutError, RendezvousConnectionError):
            return handler.next_rendezvous(patience)
    finally:
        timer.cancel()
    if too_few.is_set():
        members = story.list_nodes(job.read_roster(round_id).members)
        problem = f"rendezvous timed out after {patience:g} s: not all of {members} have come back"
        raise RendezvousTimeoutError(f"{problem}; {story.TOO_FEW_NODES}")
    return handler.next_rendezvous()


def wait_until_round_is_over(handler: AnyHandler, job: JobStore, watchdog: Watchdog) -> None:
    """Stay a member of the rendezvous, without workers, until that rendezvous is over."""
    rendezvous = handler.rendezvous

    def is_over() -> bool:
        if rendezvous.is_closed():
            return True
        if not handler.membership_status().stale:
            return False
        # Members that have finished may leave. That does not end the round while others are there.
        if (record := job.read_record()).phase != FINISHING:
            return True
        return not job.read_roster(record.round_id).has_member_among(rendezvous.living_nodes())

    outage = OutageTolerance(rendezvous.timeout, rendezvous.where)
    while not outage.ask(is_over, False):
        watchdog.feed()
        time.sleep(BENCH_POLL_INTERVAL_S)
