"""One round at a time: what shows that the workers of a round have stopped, and which ports they may still use.

Collectives need every member. So a round can make no more progress once *one* of its members has stopped its workers,
and the next round may start. Nearly always a member says so itself, by joining again. If no member can be found, the
other nodes write a *doubt* into the record, and wait. A member keeps its workers only for a limited time after it has
last read the record without a doubt. So if the doubt stays for that long, all workers of the round have stopped.

A hint may end a round, but only proof lets the next one start. ``Sign`` lists both.

The workers of a dead agent are killed at once, unless it was stopping them. They then keep the rest of that stop's
time, and their guard gives no proof before they have ended. Even where another member has given proof, the next round
waits for them, because they may be writing the checkpoint from which it will resume.

Where no round can follow, the agent dismisses its guard: in a job that has failed, and in one that no other node can
find. If the agent then dies, its workers run on until the job is launched again on their machine.

A single stale worker can outlive its round for that same time. Its ``MASTER_PORT`` is not used again until then.
A job that is allowed only one port therefore waits for that time before it restarts.

If the store has lost its data and no member knows of the earlier round, two rounds can overlap, and a port can be used
again too early. The rules also assume that no whole virtual machine is frozen, because its guard could not kill the
workers in time.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from enum import Enum
from typing import NamedTuple

from rallypoint.model.agent.job.ranks import Offer
from rallypoint.model.agent.job.record import ACTIVE, FINISHED, LEFT, WITHDRAWN, Member, Record

CLOCK_RATE_MARGIN = 1.01  # The clock of a node that waits may be 1 % faster than that of a member.


class Sign(Enum):
    """What a node can learn about the end of a member, other than from that member itself."""

    REFUSED = "refused"
    """A connection to its agent was refused. A firewall does that, too, and workers can outlive their agent."""
    GUARD_WORD = "guard word"
    """Its guard has said that the agent is dead, and that all its workers have ended or are killed."""
    PORT_FREE = "port free"
    """On its own machine, nobody holds its liveness port. So both the agent and the guard have ended."""
    LIFETIME_OVER = "lifetime over"
    """The round has been in doubt for longer than its workers can live without a renewal."""


class GivenPort(NamedTuple):
    """The address of the workers' store in one round of so many ``nodes``, and the longest ``lifetime`` among them."""

    round: int
    round_id: str
    host: str
    port: int
    lifetime: float
    nodes: int = 0


def choose_port(
    opened: int | None,
    in_use: Sequence[GivenPort],
    open_avoiding: Callable[[set[int]], int | None],
    is_this_host: Callable[[str], bool],
) -> int | None:
    """Return a port for the workers' store to which no stale worker can connect, or None.

    A lookup can be slow, so the hosts of the ports in use are looked at only if no other port is free.
    """
    anywhere = {given.port for given in in_use}
    if opened is not None and opened not in anywhere:
        return opened
    return open_avoiding(anywhere) or open_avoiding({given.port for given in in_use if is_this_host(given.host)})


def choose_liveness_ports(ports: Sequence[int]) -> Sequence[int]:
    """Return the upper half of a range, from its end. The lower half stays free for the workers' stores."""
    return (0,) if 0 in ports else ports[(len(ports) + 1) // 2 :][::-1]


def find_stopped_members(
    record: Record,
    members: Sequence[Member],
    reports: Mapping[str, str],
    confirmed: Collection[str],
    offers: Sequence[Offer] = (),
) -> tuple[int, ...]:
    """Return the ranks of the members whose workers will never run in the recorded round again.

    ``reports`` are by ticket. ``confirmed`` holds the tickets of the members whose end somebody has recorded.
    """
    rejoined = {
        offer.member.node for offer in offers if offer.known.round_id == record.round_id and not offer.workers_running
    }
    return tuple(
        rank
        for rank, member in enumerate(members)
        if member.node in rejoined
        or member.ticket in confirmed
        or reports.get(member.ticket) in (FINISHED, LEFT, WITHDRAWN)
    )


def renews_lifetime(record: Record, round_id: str) -> bool:
    """Does this record allow a member of that round to keep its workers for another ``outage_timeout``?"""
    return record.round_id == round_id and record.phase in ACTIVE and not record.doubt


def limit_orphaned_stop(stop_deadline: float, kill_time: float) -> float:
    """Return when the guard kills the workers if their agent dies in a stop. A takeover relies on ``kill_time``."""
    return min(stop_deadline, kill_time)


def is_lost_round_unsettled(record: Record, offers: Sequence[Offer]) -> bool:
    """Has the store lost a round that one of these nodes saw running, and of which no member is among them?"""
    if record.round_id:
        return False
    witnessed = {offer.witnessed_round for offer in offers if offer.witnessed_round}
    return bool(witnessed) and not any(offer.known.round_id in witnessed for offer in offers)


def are_users_back(port: GivenPort, offers: Sequence[Offer], *, agent_store: bool) -> bool:
    """Do the offers alone show that no worker can enter a new store on this port?

    An agent that serves the store holds its port until its own workers have ended, so it need not be among them.
    """
    back = {offer.last_rank for offer in offers if offer.known.round_id == port.round_id and not offer.workers_running}
    return port.nodes > 0 and back.issuperset(range(1 if agent_store else 0, port.nodes))


def find_ports_in_use(
    given: Mapping[GivenPort, float], round_number: int, stopped_round: str, now: float
) -> tuple[GivenPort, ...]:
    """Return the ports that a worker outside the round with this number may still connect to.

    ``given`` says for each port since when its round is known to be superseded. ``stopped_round`` is the id of a round
    whose members have all stopped.
    """
    return tuple(
        port
        for port, since in given.items()
        if port.round_id != stopped_round and (port.round >= round_number or now - since < port.lifetime)
    )


def choose_watched_member(standby: str, members: Sequence[Member]) -> Member | None:
    """Spread the standbys over the members, so that one of them hears a guard's word even if all members die."""
    if not members or any(member.node == standby for member in members):
        return None
    return members[zlib.crc32(standby.encode()) % len(members)]
