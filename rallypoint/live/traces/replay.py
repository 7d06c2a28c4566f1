"""Judges a recorded run by the model: could its machine and its etcd have done this?

Each worker alone: its recorded replies, fed to the model's worker, must make exactly its recorded requests. All
together: the writes in the order of etcd's index, the reads and refusals where the index says that they looked, must
get from the model's etcd exactly the recorded replies.

Hidden steps are inferred only where a reply proves them: a lease that ran out, a write whose reply was lost. Time's
events (last call over, deadline) are inferred from the request that follows them, if they were not recorded.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from rallypoint.live.traces.protocol import WRITE, Event, RejectedError, Where
from rallypoint.live.traces.protocols import of
from rallypoint.live.traces.record import (
    LEASE,
    MEET,
    Attempt,
    History,
    Killed,
    MachinePosition,
    Met,
    Moved,
    Record,
    Waited,
)
from rallypoint.model.errors import BrokenDocumentError

__all__ = ["RejectedError", "Replayed", "asking", "replay", "replay_worker", "ways"]


@dataclass(frozen=True, slots=True)
class Replayed:
    """Size of what was accepted. ``expiries`` and ``lost``: hidden steps that were inferred."""

    requests: int
    expiries: int
    lost: int


def replay(rules: Any, histories: Sequence[History], others: Sequence[Any] = ()) -> Replayed:
    """Both replays of a run. ``others``: by history, the rules of its worker, if not all have the same.

    Raises RejectedError.
    """
    own = others or [rules] * len(histories)
    histories = of(rules).ordered(histories)
    events = [event for slot, history in enumerate(histories) for event in replay_worker(own[slot], slot, history)]
    return _replay_store(rules, len(histories), events)


# --- each worker alone --------------------------------------------------------------------------------------------


def replay_worker(rules: Any, slot: int, history: History) -> list[Event]:
    """The records of one worker with the worker after each. Raises RejectedError.

    A closing is a participant of its own: whoever closes a run stays a member of its version.
    """
    protocol = of(rules)
    worker, closing, cut = protocol.worker(f"{slot}"), None, False
    events: list[Event] = []
    for item in history:
        where = slot, item.number
        if item.number != len(events):
            raise RejectedError(where, f": expected record {len(events)}; records are missing or out of order", "order")
        if isinstance(item, Attempt):
            started = _started(rules, where, worker, item.worker)
            worker, closing = (worker, started) if started.pc in protocol.closing else (started, None)
        elif isinstance(item, Met):
            _check_outcome(rules, where, worker, item)
        elif isinstance(item, Killed):
            worker = protocol.machine.crash(worker)
            events[-1:] = [Event(slot, event.record, worker, event.place) for event in events[-1:]]
        elif not isinstance(item, Record) or item.kind == MEET:
            closes = closing is not None and item.by in ("", closing.id)
            after = _gone_on(rules, where, closing if closes else worker, item, cut)
            worker, closing = (worker, after) if closes else (after, closing)
            cut = isinstance(item, Record) and item.reply is None
        else:
            worker = _noticed(rules, where, worker, item)
        if isinstance(item, Record):
            events.append(Event(slot, item, worker, (item.index, protocol.order(item), slot, item.number)))
    if not protocol.tells_late:
        _check_order(events)
    return events


def _started(rules: Any, where: Where, before: Any, found: Any) -> Any:
    protocol = of(rules)
    if found.pc in protocol.closing:
        expected = [protocol.closer(before, found)]
    else:
        expected = protocol.starts(rules, before, found.id, where[1] == 0)
    if found not in expected:
        text = f": expected the attempt to start as {expected[0]}, found {found}"
        raise RejectedError(where, text, "start", f"an attempt from line {expected[0].pc}")
    return found


def _noticed(rules: Any, where: Where, worker: Any, record: Record) -> Any:
    """It has asked outside its machine."""
    protocol = of(rules)
    if due := protocol.instead(rules, worker, record):
        raise RejectedError(where, f": expected {due}, found {record.request} and {record.reply}", "request", due)
    try:
        return protocol.noticed(rules, worker, record) if worker.pc == protocol.machine.MEMBER else worker
    except BrokenDocumentError as error:
        raise RejectedError(where, f": {error}", "reply") from error


def _check_outcome(rules: Any, where: Where, worker: Any, met: Met) -> None:
    expected = (worker.version, worker.rank, worker.world, worker.address or met.address)
    found = (met.version, met.rank, met.world, met.address)
    is_member = worker.pc == of(rules).machine.MEMBER
    if not is_member or expected != found:
        raise RejectedError(
            where,
            f": expected {worker.pc} with (version, rank, world size, address) {expected}, "
            f"found that next_rendezvous returned {found}",
            "return",
            f"return {expected}" if is_member else f"go on at line {worker.pc}",
            worker.pc,
        )


def asking(rules: Any, worker: Any, request: Any, *, cut: bool = False) -> tuple[str | None, Any] | None:
    """The worker that wants this request, and the event that led it there, if one did; None: it never would."""
    protocol = of(rules)
    if address := protocol.address(worker, request):
        worker = protocol.machine.addressed(worker, address)  # it has one now
    return next((way for way in ways(rules, worker, cut=cut) if protocol.wants(rules, way[1], request)), None)


def ways(rules: Any, worker: Any, *, cut: bool = False) -> list[tuple[str | None, Any]]:
    """The worker as it is, and after each event that needs no request: of time, and PyTorch's starting over.

    ``cut``: its last request was not answered.
    """
    protocol = of(rules)
    options = protocol.events(rules, worker, cut)
    return [(None, worker), *(option for option in options if option[1].pc not in protocol.machine.ENDED)]


def _gone_on(rules: Any, where: Where, worker: Any, item: Record | Waited | Moved, cut: bool) -> Any:
    """The worker after an item of its machine."""
    if item.by not in ("", worker.id):
        raise RejectedError(where, f": expected something by {worker.id}, found {item}", "order")
    if isinstance(item, Moved):
        return _moved(rules, where, worker, item, cut)
    ready = _asked(rules, where, worker, item.request, cut)
    return _answered(rules, where, ready, item) if isinstance(item, Record) and item.reply is not None else ready


def _stand(worker: Any) -> MachinePosition:
    return MachinePosition(worker.pc, worker.version, worker.rank)


def _moved(rules: Any, where: Where, worker: Any, moved: Moved, cut: bool) -> Any:
    """It may just have been told its address."""
    options = [worker, *(after for _, after in of(rules).events(rules, worker, cut))]
    for after in options:
        if _stand(after) == moved.after:
            return after
    text = f": expected to go on from line {worker.pc} as time passes, found {tuple(moved.after)}"
    possible = "; ".join(f"line {after.pc}" for after in options)
    raise RejectedError(where, text, "step", possible, worker.pc)


def _asked(rules: Any, where: Where, worker: Any, request: Any, cut: bool) -> Any:
    """The worker that wants this request."""
    machine = of(rules).machine
    if worker.pc in machine.ENDED:
        text = f": expected no request, the node is {worker.pc}; found {request}"
        raise RejectedError(where, text, "request", "nothing: the attempt has ended")
    found = asking(rules, worker, request, cut=cut)
    if found is None:
        wanted = machine.want(rules, worker)
        possible = "; ".join(
            f"{of(rules).table[ready.pc].action}{f' after {event}' if event else ''}: {machine.want(rules, ready)}"
            for event, ready in ways(rules, worker, cut=cut)
        )
        raise RejectedError(
            where, f": expected ({worker.pc}) {wanted}, found {request}", "request", possible, worker.pc
        )
    return found[1]


def _answered(rules: Any, where: Where, ready: Any, record: Record) -> Any:
    try:
        after = of(rules).machine.step(rules, ready, record.reply)
    except (AssertionError, ValueError) as error:
        text = f": expected a reply to {record.request}, found {record.reply} ({error or 'no possible reply'})"
        raise RejectedError(where, text, "reply", "a reply of etcd to this request", ready.pc) from error
    if record.after is not None and record.after != _stand(after):
        text = f": expected to be at {tuple(_stand(after))} after {record.reply}, found {tuple(record.after)}"
        raise RejectedError(where, text, "state after it", f"line {after.pc}", ready.pc)
    return after


def _check_order(events: Sequence[Event]) -> None:
    """One thread sees etcd move forward only; the keeper's renewals are another thread's."""
    of_thread = [event for event in events if event.record.kind != LEASE and event.record.reply is not None]
    for before, event in pairwise(of_thread):
        if event.place < before.place:
            least = before.record.index
            text = f": expected an index from {least} on, found {event.record.index}"
            raise RejectedError(event.where, text, "order", f"an index from {least} on")


# --- all together -------------------------------------------------------------------------------------------------


def _replay_store(rules: Any, slots: int, events: Sequence[Event]) -> Replayed:
    """All workers' records on one model store. Raises RejectedError."""
    protocol = of(rules)
    placed = sorted((event for event in events if protocol.is_placed(event.record)), key=lambda event: event.place)
    past = protocol.past(rules, slots, [event.record for event in events])
    written = 0
    for event in placed:
        if event.place[1] == WRITE:
            if event.record.index == written:
                text = f": expected a write with an index of its own, found index {written} again"
                raise RejectedError(
                    event.where, f"{text} for {event.record.request}", "order", f"an index above {written}"
                )
            written = event.record.index
        past.take(event)
    return Replayed(len(placed), past.expiries, past.inferred)
