"""The job record: the one value on which all nodes agree how their job stands. It changes by compare-and-set only.

    running --a node's workers succeed--> finishing --all nodes have finished--> succeeded
    running, finishing --a node's workers fail--> suspected --roll call--> interrupted, or failed
    running, finishing --a node joins, leaves or is lost--> interrupted --the next round--> running
    running --the rendezvous broke, but the workers are well--> regrouping --> running, or interrupted

This module says what is stored. Who writes it is in ``planning.py`` (between rounds) and ``node.py`` (in a round).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from rallypoint.model.job import FAILED, SUCCEEDED

NOT_STARTED = "not started"
RUNNING = "running"
FINISHING = "finishing"
SUSPECTED = "suspected"
REGROUPING = "regrouping"
INTERRUPTED = "interrupted"
ACTIVE = (RUNNING, FINISHING, SUSPECTED, REGROUPING)
ENDED = (SUCCEEDED, FAILED)

# Why a round is over.
WORKER_FAILURE = "worker failure"
MEMBERSHIP_CHANGE = "membership change"
STORE_HOST_LEFT = "store host left"
ADDRESS_UNREACHABLE = "address unreachable"

# What is reported about a member. The first report of a round stays.
PRESENT = "present"  # It has answered a roll call.
FINISHED = "finished"  # All its workers have succeeded.
LEFT = "left"  # Its agent is about to exit.
WITHDRAWN = "withdrawn"  # It has given up this round and joins the next one.


class Record(NamedTuple):
    """The state of a job.

    ``round`` counts from 1. ``round_id`` tells rounds apart even if the store was lost, and ``job_id`` is the id of the
    job's first round. ``suspect`` is the node whose workers failed first, and ``streak`` in how many rounds in a row
    that was a worker failure. ``replace_suspect`` asks it to give its place to a standby. ``missing`` holds the ranks
    whose loss failed the job. ``probed`` is the rank of a node that is asked for a sign of life.

    Between rounds, ``expected`` nodes are on their way. If they are too many, the members keep their places, and only
    the standbys with the ``admitted`` rendezvous ids take the rest.
    """

    job_id: str = ""
    round_id: str = ""
    round: int = 0
    phase: str = NOT_STARTED
    restarts: int = 0
    cause: str = ""
    suspect: str = ""
    streak: int = 0
    replace_suspect: bool = False
    missing: tuple[int, ...] = ()
    probed: int | None = None
    expected: int = 0
    admitted: tuple[str, ...] | None = None


class Member(NamedTuple):
    """One node of a round.

    ``node`` names one start of an agent, ``ticket`` its attempt to run this round, and ``rendezvous_id`` its heartbeat
    or lease. ``label`` is its name for people.
    """

    node: str
    ticket: str
    rendezvous_id: str
    max_restarts: int = 0
    label: str = ""


class RollCall(NamedTuple):
    """Where the members of a round are, as ranks.

    ``available`` counts the nodes that could form the next round. ``waiting`` names those of them that are no members.
    """

    members: tuple[Member, ...]
    finished: tuple[int, ...]
    withdrawn: tuple[int, ...]
    missing: tuple[int, ...]
    silent: tuple[int, ...]
    available: int
    waiting: tuple[str, ...] = ()


def roll_call(members: Sequence[Member], living: Collection[str], reports: Mapping[str, str]) -> RollCall:
    """Sort the members by their ``reports`` (by ticket) and by the rendezvous ids that are ``living``.

    ``living`` must be read before ``reports``. Otherwise a node that finishes and exits in between counts as missing.
    """
    finished, withdrawn, missing, silent = [], [], [], []
    available = set(living)
    for rank, member in enumerate(members):
        report = reports.get(member.ticket)
        if report == FINISHED:
            finished.append(rank)
        elif report == WITHDRAWN:
            withdrawn.append(rank)
        elif report == LEFT or member.rendezvous_id not in living:
            missing.append(rank)
            available.discard(member.rendezvous_id)
        elif report != PRESENT:
            silent.append(rank)
    waiting = tuple(sorted(available - {member.rendezvous_id for member in members}))
    ranks = tuple(finished), tuple(withdrawn), tuple(missing), tuple(silent)
    return RollCall(tuple(members), *ranks, len(available), waiting)


def interrupted(record: Record) -> Record:
    """End the round for a change of membership. That costs no restart and blames nobody."""
    return record._replace(phase=INTERRUPTED, cause=MEMBERSHIP_CHANGE, suspect="", streak=0)


def suspected(record: Record, node: str) -> Record:
    """Start a roll call, because the workers of ``node`` are the first to have failed."""
    return record._replace(phase=SUSPECTED, suspect=node, streak=record.streak if record.suspect == node else 0)
