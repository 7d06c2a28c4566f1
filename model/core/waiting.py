"""How long a node waits for other nodes in a rendezvous.

These decisions only delay steps of the protocols, which allow any delay. So none of them bears on safety.
"""

from __future__ import annotations

from collections.abc import Set
from enum import Enum
from typing import NamedTuple

PYTORCH_ARRIVAL_S = 2.0  # A node of PyTorch's ``etcd`` sleeps for a second while a round is opened.
PYTORCH_ADDRESS_S = 300.0  # PyTorch's nodes wait up to this long for the address of rank 0, whose DNS may be slow.
REFUSAL_S = 2.0  # A ``shutdown`` waits this long for a store that refuses connections.
STORE_LINGER_S = 5.0  # The host of a store keeps it open for the nodes that have yet to see that the run is closed.


class LastCall(Enum):
    """What becomes of a last call."""

    END = "end"
    """It ends now."""
    EXTEND = "extend"
    """It goes on, even after ``last_call_timeout``."""
    AS_CONFIGURED = "as configured"
    """It ends after ``last_call_timeout``."""


class LastCallTimer(NamedTuple):
    """The last call that a node owns."""

    number: int | None
    """It changes with each new last call."""
    pc: str
    """The state in which the node waits for further nodes."""
    ends_at: float


def time_last_call(timer: LastCallTimer | None, begun_now: LastCallTimer) -> LastCallTimer:
    """Return the timer of a node that owns a last call. It runs from the first time that the node has owned that."""
    return timer if timer is not None and timer.number == begun_now.number else begun_now


def pause_last_call(timer: LastCallTimer | None, pc: str) -> LastCallTimer | None:
    """Return the timer of a node that owns no last call in this state.

    If too few nodes remain, or the round has broken, the next last call is a whole one.
    """
    return None if timer is not None and pc in (timer.pc, "leave") else timer


def next_look_in_last_call(ends_at: float, verdict: LastCall | None, poll_s: float, now: float) -> float | None:
    """Return until when the owner of a last call waits for the next node, or None if the last call is over.

    Without a ``verdict`` only the timer counts. Otherwise the node asks for a new one every ``poll_s``.
    """
    if verdict is LastCall.END or (verdict is not LastCall.EXTEND and now >= ends_at):
        return None
    if verdict is None:
        return ends_at
    return now + poll_s if verdict is LastCall.EXTEND else min(now + poll_s, ends_at)


class PyTorchArrival(NamedTuple):
    """The wait for a node of PyTorch's ``etcd``.

    Such a node has no lease while it waits. If it misses a round, it calls the members back again.
    """

    is_expected: bool = False
    awaited_until: float = 0.0


def await_pytorch_node(
    arrival: PyTorchArrival, last_call_ends_at: float, now: float, *, has_arrived: bool
) -> tuple[PyTorchArrival, bool]:
    """Begin the wait for an expected node of PyTorch. Return the wait, and whether it keeps the last call open."""
    if arrival.is_expected:
        arrival = PyTorchArrival(awaited_until=min(last_call_ends_at, now + PYTORCH_ARRIVAL_S))
    return arrival, now < arrival.awaited_until and not has_arrived


def awaits_former_members(joined: Set[str], former: Set[str], store_host: str = "") -> bool:
    """Must the last call run its full time, because a new store cannot name the ``former`` members that still come?

    A new node stands in only for the ``store_host``, which was lost with the store. If that is unknown, it may be any.

    The members keep their ranks and their restart count on the new store. But one that comes after the last call, or
    finds the round full, becomes a standby, and a further fault at that time can change the ranks. If the first round
    on the new store has only new nodes, their restart count rises when a former member returns.
    """
    awaited = former - {store_host} if store_host in former else frozenset()
    return len(joined) < len(former) or not awaited <= joined


def extend_join_timeout(standby_until: float, join_s: float, now: float) -> float | None:
    """Return the new deadline of a node whose attempt to join has timed out, or None if it gives up.

    The time as a standby does not count. ``standby_until`` is 0 if the node has never been one.
    """
    return standby_until + join_s if standby_until and now < standby_until + join_s else None


class WaitForOthers(NamedTuple):
    """A node's wait in one round for other nodes that may be dead. An outage of the store makes it begin anew."""

    version: int | None
    began_at: float
    last_look_at: float | None = None


def resume_wait(wait: WaitForOthers | None, version: int | None, now: float, *, is_cut_off: bool) -> WaitForOthers:
    """Return the wait of a node that awaits others in this round."""
    return WaitForOthers(version, began_at=now) if wait is None or wait.version != version or is_cut_off else wait


def wait_for_others(wait: WaitForOthers, ttl: float, last_look_s: float, now: float) -> tuple[WaitForOthers, float]:
    """Return the wait, and until when it lasts.

    After the others' ``ttl``, the node looks at the store once more. It may have been paused, and have seen nothing.
    """
    if now < wait.began_at + ttl:
        return wait._replace(last_look_at=None), wait.began_at + ttl
    last_look_at = now if wait.last_look_at is None else wait.last_look_at
    return wait._replace(last_look_at=last_look_at), last_look_at + last_look_s
