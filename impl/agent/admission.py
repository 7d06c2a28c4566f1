"""Times a node's way into the next round by what the job record says about that round.

The protocols allow any delay and any length of the last call, so none of this bears on their safety.
"""

from __future__ import annotations

import time
from contextlib import suppress

from torch.distributed.elastic.rendezvous import RendezvousConnectionError

from rallypoint.impl.agent.health import check_health
from rallypoint.impl.agent.record import JobStore
from rallypoint.impl.core.options import Options
from rallypoint.impl.core.rendezvous import AnyRendezvous
from rallypoint.model.job import planning

POLL_INTERVAL_S = 0.05
DOUBT_TIMEOUT_S = 2.0
RESERVATION_TIMEOUT_S = 40.0  # torchrun gives workers 30 s to stop.


class Admission:
    """The ``JoinPolicy`` of an agent. ``round_id`` names the round in which this node has a place to keep."""

    def __init__(self, rendezvous: AnyRendezvous, job: JobStore, options: Options) -> None:
        self._rendezvous = rendezvous
        self._job = job
        self._options = options
        self.round_id = ""

    def is_everyone_here(self, joined: int) -> bool:
        with suppress(RendezvousConnectionError):
            record = self._job.read_record()
            return planning.is_everyone_here(record, joined, len(self._rendezvous.living_nodes()))
        return False

    def wait_for_turn(self, *, is_standby: bool) -> None:
        """Return when this node may join. Raises UnhealthyNodeError if its health command fails."""
        if self._options.health_command and (not is_standby or self._was_round_full()):
            check_health(self._options.health_command, self._options.health_timeout)
        started = certain = time.monotonic()
        with suppress(RendezvousConnectionError):
            first = record = self._job.read_record()
            while record.round_id == first.round_id != self.round_id:
                if planning.is_place_reserved(record, self._rendezvous.node_id):
                    if len(self._rendezvous.living_nodes()) >= record.expected:
                        certain = time.monotonic()
                elif not (is_standby and planning.is_undecided(record)):
                    return
                if time.monotonic() > min(certain + DOUBT_TIMEOUT_S, started + RESERVATION_TIMEOUT_S):
                    return
                time.sleep(POLL_INTERVAL_S)
                record = self._job.read_record()

    def _was_round_full(self) -> bool:
        """A round with room admits a node at once. Another slow check would make it miss every last call."""
        with suppress(RendezvousConnectionError):
            return len(self._job.read_roster(self._job.read_record().round_id).members) >= self._rendezvous.bounds[1]
        return True
