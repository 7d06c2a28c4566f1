"""Decides between the calls of one handler, which several threads and signal handlers may make at once.

A call is carried out by an *operation*, which sends a protocol's requests. Operations that change the node's place in
the run *take turns*: joins and departures. All others run beside them, and change nothing by themselves.

* A departure interrupts the joins before it. They raise, even if they have just been given a rank.
* The *epoch* rises whenever a turn begins or ends. The reply to a question of an older epoch may be about another
  round, so it is dropped, and the question is asked again.
* If the caller of a join stops waiting, as after Ctrl-C, nobody will use its rank. So the node withdraws.

``step`` takes an event and returns the effects. ``impl/core/owner.py`` holds the state, and performs them.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple, TypeAlias


class Kind(Enum):
    """What a call is for."""

    JOIN = "join"
    """``next_rendezvous``."""
    POLL = "poll"
    """``num_nodes_waiting``."""
    ASK = "ask"
    """``is_closed``, or another question that the store answers also for a node that has left."""
    CLOSE = "close"
    """``set_closed``."""
    WITHDRAW = "withdraw"
    """A departure after which the node may join again, as our agent does."""
    LEAVE = "leave"
    SHUTDOWN = "shutdown"


DEPARTURES = (Kind.WITHDRAW, Kind.LEAVE, Kind.SHUTDOWN)


class Call(NamedTuple):
    kind: Kind
    id: Hashable


class Calls(NamedTuple):
    """All that a handler knows of its calls."""

    turns: tuple[Call, ...] = ()
    """The joins and departures that have not ended, in their order. The operation of the first one runs."""
    is_interrupted: bool = False
    """Whether the join that runs has been told to give up."""
    epoch: int = 0
    admitted: Hashable | None = None
    """The id of the join whose round the node is a member of, until it begins another turn."""
    has_seen_closed: bool = False
    """Whether that member has seen the run closed. It keeps its place, but its shutdown has nothing to close."""
    has_joined: bool | None = None
    """Whether the last join has succeeded. It is None before the first join or shutdown."""
    has_left: bool = False
    is_shut_down: bool = False

    @property
    def is_member(self) -> bool:
        return self.admitted is not None and not self.has_seen_closed

    @property
    def has_departed(self) -> bool:
        return self.has_left or self.is_shut_down


# --- events -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Called:
    call: Call


class Abandoned(NamedTuple):
    """The caller has stopped waiting, at any moment from before ``Called`` until after the answer."""

    call: Call
    withdrawal: Call
    """It is answered when that call can no longer keep the node in the run."""


class Finished(NamedTuple):
    """An operation has ended, which was started in this ``epoch``."""

    call: Call
    epoch: int
    has_succeeded: bool = True
    saw_closed: bool = False
    """Whether it has read that the run is closed, and that this member may finish."""


Event: TypeAlias = Called | Abandoned | Finished


# --- effects ----------------------------------------------------------------------------------------------------------


class Start(NamedTuple):
    """Start the operation of a call. The other fields say how a turn finds the node."""

    call: Call
    epoch: int
    is_member: bool = False
    is_new: bool = False
    """The node has neither tried to join nor left."""
    has_left: bool = False


@dataclass(frozen=True, slots=True)
class Interrupt:
    """End the waits of this call's operation. It then finishes by itself."""

    call: Call


@dataclass(frozen=True, slots=True)
class Adopt:
    """Make the node remember the closed run that this call has seen."""

    call: Call


@dataclass(frozen=True, slots=True)
class Answer:
    """Give the caller the result of its operation."""

    call: Call


@dataclass(frozen=True, slots=True)
class Refuse:
    """Tell the caller that the node has left, whatever its operation has found."""

    call: Call


Effect: TypeAlias = Start | Interrupt | Adopt | Answer | Refuse
Step: TypeAlias = tuple[Calls, list[Effect]]


def step(calls: Calls, event: Event) -> Step:
    """Return the state after an event, and the effects in their order."""
    if isinstance(event, Called):
        return _on_call(calls, event.call)
    if isinstance(event, Abandoned):
        return _on_abandon(calls, event.call, event.withdrawal)
    return _end_turn(calls, event) if event.call in calls.turns else _on_reply(calls, event)


def forked(calls: Calls) -> Calls:
    """Return the state in a fork. The calls in progress and the membership stay with the parent."""
    return Calls(has_joined=calls.has_joined, has_left=calls.has_left, is_shut_down=calls.is_shut_down)


def _on_call(calls: Calls, call: Call) -> Step:
    if call.kind is Kind.LEAVE and calls.has_left and all(turn.kind is not Kind.LEAVE for turn in calls.turns):
        return calls, [Answer(call)]  # It need not wait behind a shutdown, which may host the store for long.
    if call.kind in DEPARTURES:
        return _depart(calls, call)
    if call.kind is Kind.JOIN:
        if calls.has_departed:
            return calls, [Refuse(call)]
        return _queue(calls._replace(has_joined=False), call)
    if call.kind is Kind.POLL and calls.has_left:  # Another node may have its rank by now.
        return calls, [Refuse(call)]
    return calls, [Start(call, calls.epoch)]


def _depart(calls: Calls, call: Call) -> Step:
    running, waiting = calls.turns[:1], calls.turns[1:]
    interrupted = [join for join in running if join.kind is Kind.JOIN]
    refused = [join for join in waiting if join.kind is Kind.JOIN]
    calls = calls._replace(
        turns=tuple(turn for turn in calls.turns if turn not in refused),
        is_interrupted=bool(interrupted),
        has_left=calls.has_left or call.kind is Kind.LEAVE,
        is_shut_down=calls.is_shut_down or call.kind is Kind.SHUTDOWN,
    )
    calls, started = _queue(calls, call)
    return calls, [*map(Interrupt, interrupted), *map(Refuse, refused), *started]


def _on_abandon(calls: Calls, call: Call, withdrawal: Call) -> Step:
    is_running = call in calls.turns[:1]
    if is_running or (call in calls.turns and call.kind in DEPARTURES):  # A departure keeps its turn.
        behind = calls.turns.index(call) + 1
        turns = (*calls.turns[:behind], withdrawal, *calls.turns[behind:])
        calls = calls._replace(turns=turns, is_interrupted=calls.is_interrupted or call.kind is Kind.JOIN)
        return calls, [Interrupt(call)] if is_running else []
    if call.id == calls.admitted:
        return _queue(calls, withdrawal)
    calls = calls._replace(turns=tuple(turn for turn in calls.turns if turn != call))
    return calls, [Interrupt(call), Answer(withdrawal)]


def _queue(calls: Calls, call: Call) -> Step:
    queued = calls._replace(turns=(*calls.turns, call))
    return (queued, []) if calls.turns else _begin_turn(queued)


def _begin_turn(calls: Calls) -> Step:
    if not calls.turns:
        return calls, []
    is_new = calls.has_joined is None and not calls.has_left
    start = Start(calls.turns[0], calls.epoch + 1, calls.is_member, is_new, calls.has_left)
    return calls._replace(epoch=start.epoch, admitted=None, has_seen_closed=False), [start]


def _end_turn(calls: Calls, event: Finished) -> Step:
    call = event.call
    answer = Refuse(call) if calls.is_interrupted else Answer(call)
    if call.kind is Kind.JOIN:
        has_joined = event.has_succeeded and not calls.is_interrupted
        calls = calls._replace(has_joined=has_joined, admitted=call.id if has_joined else None)
    elif call.kind is Kind.SHUTDOWN and event.has_succeeded and calls.has_joined is None:
        calls = calls._replace(has_joined=False)  # Others may join the run before a second shutdown.
    calls, started = _begin_turn(calls._replace(turns=calls.turns[1:], is_interrupted=False, epoch=calls.epoch + 1))
    return calls, [answer, *started]


def _on_reply(calls: Calls, event: Finished) -> Step:
    if event.epoch != calls.epoch:
        return (calls, [Answer(event.call)]) if event.call.kind is Kind.CLOSE else _on_call(calls, event.call)
    if event.saw_closed and calls.is_member:
        return calls._replace(has_seen_closed=True), [Adopt(event.call), Answer(event.call)]
    return calls, [Answer(event.call)]
