"""Validates a recorded run against the Python model, in two passes.

First each node is replayed alone. When its recorded replies are fed to the model's state machine, that must make
exactly the recorded requests. Then the requests of all nodes are applied to the model's store in the order of their
indices, and must get exactly the recorded replies.

Some steps are in no trace. The expiry of a lease, or a write whose reply was lost, is inferred only where a later reply
proves it. A timer that was not recorded is inferred from the request that follows it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.testing.traces.protocol import WRITE, Event, RejectedError, Where, describe_briefly, describe_instead
from rallypoint.testing.traces.protocols import of
from rallypoint.testing.traces.record import (
    ASK,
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

__all__ = ["RejectedError", "Replayed", "asking", "replay", "replay_worker", "ways"]


@dataclass(frozen=True, slots=True)
class Replayed:
    """The size of a run that the model has accepted."""

    requests: int
    expiries: int
    """How many expiries were inferred."""
    lost: int
    """How many writes without a reply were inferred to have taken effect."""


def replay(rules: Any, histories: Sequence[History], others: Sequence[Any] = ()) -> Replayed:
    """Run both passes. Raises RejectedError.

    If the nodes were started with different rules, ``others`` has those of each history.
    """
    return _replay_store(rules, len(histories), replay_each_worker(rules, histories, others))


# --- each node alone ----------------------------------------------------------------------------------------------


def replay_each_worker(rules: Any, histories: Sequence[History], others: Sequence[Any] = ()) -> list[Event]:
    """Run the first pass of ``replay``, which also works if some nodes have recorded nothing. Raises RejectedError."""
    own = others or [rules] * len(histories)
    ordered = of(rules).ordered(histories)
    return [event for slot, history in enumerate(ordered) for event in replay_worker(own[slot], slot, history)]


def replay_worker(rules: Any, slot: int, history: History) -> list[Event]:
    """Replay one node alone, and return its records with its state after each. Raises RejectedError.

    Closing the run is a second machine beside the node's own, because a node that closes stays a member of its round.
    A join returns what the node knew after its last step, even if a second thread has seen the run closed since then.
    """
    protocol = of(rules)
    worker = protocol.worker(f"{slot}")
    closing = unreturned = None
    cut = False
    events: list[Event] = []
    for position, item in enumerate(history):
        where = slot, item.number
        if item.number != len(events):
            raise RejectedError(where, f": expected record {len(events)}; records are missing or out of order", "order")
        if isinstance(item, Attempt):
            started = _check_start(rules, where, worker, item)
            if started.pc in protocol.closing:
                closing = started
            else:
                worker = started
                closing = unreturned = None
        elif isinstance(item, Met):
            _check_outcome(rules, where, unreturned or worker, item)
            unreturned = None
        elif isinstance(item, Killed):
            worker, unreturned = protocol.machine.crash(worker), None
            if events:
                events[-1] = replace(events[-1], worker=worker)
        elif not isinstance(item, Record) or item.kind == MEET:
            ending = _next_ending(protocol.machine, history[position:]) if isinstance(item, Moved) else ""
            if closing is not None and item.by in ("", closing.id):
                closing = _replay_step(rules, where, closing, item, cut, ending)
            else:
                worker = unreturned = _replay_step(rules, where, worker, item, cut, ending)
            cut = isinstance(item, Record) and item.reply is None
        else:
            worker = _replay_query(rules, where, worker, item)
        if isinstance(item, Record):
            record = item if item.reply is not None else replace(item, sent_after=_index_before(item, events))
            events.append(Event(slot, record, worker, (item.index, protocol.order(item), slot, item.number)))
    if not protocol.tells_late:
        _check_order(events, MEET)
        _check_order(events, ASK)
    return events


def _index_before(record: Record, events: Sequence[Event]) -> int:
    """Return the index of the last reply that the record's sender had before it sent this request, or 0."""
    earlier = (event.record for event in reversed(events[: max(len(events) - record.overlap, 0)]))
    of_sender = (each for each in earlier if (each.kind, each.by) == (record.kind, record.by))
    return next((each.index for each in of_sender if each.reply is not None and each.index), 0)


def _check_start(rules: Any, where: Where, before: Any, attempt: Attempt) -> Any:
    """Check that an attempt can start in the recorded state, and return that state."""
    protocol = of(rules)
    found = attempt.worker
    if found.pc in protocol.closing:
        expected = [protocol.closer(before, found)]
        if attempt.has_left:  # The old round remains possible, because another thread may have begun to close before.
            expected.append(protocol.closer(protocol.worker(found.id), found))
    else:
        expected = protocol.starts(rules, before, found.id, where[1] == 0)
        if attempt.has_left:  # It has forgotten its lease, even if the store has not answered the deletion.
            expected += protocol.starts(rules, protocol.worker(found.id), found.id, False)
    if found not in expected:
        text = f": expected the attempt to start as {expected[0]}, found {found}"
        summary = f"to begin its attempt in the model's state {expected[0].pc!r}, but it has begun "
        summary += "there with other values" if found.pc == expected[0].pc else f"in {found.pc!r}"
        raise RejectedError(where, text, "start", f"an attempt from line {expected[0].pc}", summary=summary)
    return found


def _replay_query(rules: Any, where: Where, worker: Any, record: Record) -> Any:
    """Check a request that the node has made outside its state machine, and return the node after it."""
    protocol = of(rules)
    if due := protocol.instead(rules, worker, record):
        text = f": expected {due}, found {record.request} and {record.reply}"
        summary = f"to follow the model between its joins, but its {describe_briefly(record.request)} deviates from it"
        raise RejectedError(where, text, "request", due, summary=summary)
    try:
        return protocol.noticed(rules, worker, record) if worker.pc == protocol.machine.MEMBER else worker
    except BrokenDocumentError as error:
        summary = "to read a valid state from the store, but it has read a broken one"
        raise RejectedError(where, f": {error}", "reply", summary=summary) from error


def _check_outcome(rules: Any, where: Where, worker: Any, met: Met) -> None:
    """Check that ``next_rendezvous`` has returned what the model's node knows."""
    expected = (worker.version, worker.rank, worker.world, worker.address or met.address)
    found = (met.version, met.rank, met.world, met.address)
    is_member = worker.pc == of(rules).machine.MEMBER
    if not is_member or expected != found:
        returned = "rank {1} of {2} in round {0}" + " at {3}" * (expected[3] != found[3])
        due = f"return {returned.format(*expected)}" if is_member else f"go on from the state {worker.pc!r}"
        raise RejectedError(
            where,
            f": expected {worker.pc} with (version, rank, world size, address) {expected}, "
            f"found that next_rendezvous returned {found}",
            "return",
            f"return {expected}" if is_member else f"go on at line {worker.pc}",
            worker.pc,
            f"to {due}, as the model does, but next_rendezvous has returned {returned.format(*found)}",
        )


def asking(rules: Any, worker: Any, request: Any, *, cut: bool = False) -> tuple[str | None, Any] | None:
    """Find out how the node comes to send this request, or return None if it never would.

    The result has the event that must happen first, if any, and the state in which the node then sends the request.
    """
    protocol = of(rules)
    if address := protocol.address(worker, request):
        worker = protocol.machine.addressed(worker, address)  # The driver gave it this address, which no trace records.
    return next((way for way in ways(rules, worker, cut=cut) if protocol.wants(rules, way[1], request)), None)


def ways(rules: Any, worker: Any, *, cut: bool = False) -> list[tuple[str | None, Any]]:
    """Return the states in which the node may send its next request, each with the event that leads there, if any.

    ``cut`` says that the node's last request got no reply.
    """
    protocol = of(rules)
    options = protocol.events(rules, worker, cut)
    return [(None, worker), *(option for option in options if option[1].pc not in protocol.machine.ENDED)]


def _replay_step(rules: Any, where: Where, worker: Any, item: Record | Waited | Moved, cut: bool, ending: str) -> Any:
    """Return the node after one item of its state machine."""
    if item.by not in ("", worker.id):
        raise RejectedError(where, f": expected something by {worker.id}, found {item}", "order")
    if isinstance(item, Moved):
        return _replay_timer(rules, where, worker, item, cut, ending)
    ready = _check_request(rules, where, worker, item.request, cut)
    if isinstance(item, Waited):
        return ready
    return of(rules).unanswered(rules, ready) if item.reply is None else _replay_reply(rules, where, ready, item)


def _next_ending(machine: Any, history: History) -> str:
    states = (item.after.pc for item in history if isinstance(item, Record | Moved) and item.after is not None)
    return next((state for state in states if state in machine.ENDED), "")


def _position(worker: Any) -> MachinePosition:
    return MachinePosition(worker.pc, worker.version, worker.rank)


def _describe(position: MachinePosition) -> str:
    state, version, rank = position
    return repr(state) + f" in round {version}" * (version is not None) + f" as rank {rank}" * (rank is not None)


def _replay_timer(rules: Any, where: Where, worker: Any, moved: Moved, cut: bool, ending: str) -> Any:
    """Return the node after the event that explains a move without a reply. Getting an address needs no event.

    Two timers can both make a node withdraw. Then the ``ending`` of its attempt tells which one has fired.
    """
    options = [worker, *(after for _, after in of(rules).events(rules, worker, cut))]
    for after in sorted(options, key=lambda option: bool(ending) and getattr(option, "then", "") != ending):
        if _position(after) == moved.after:
            return after
    text = f": expected to go on from line {worker.pc} as time passes, found {tuple(moved.after)}"
    possible = "; ".join(f"line {after.pc}" for after in options)
    summary = f"to leave the state {worker.pc!r} only as the model can, but it has moved to {_describe(moved.after)}"
    raise RejectedError(where, text, "step", possible, worker.pc, summary)


def _check_request(rules: Any, where: Where, worker: Any, request: Any, cut: bool) -> Any:
    """Check that the node can send this request next, and return the state in which it does."""
    machine = of(rules).machine
    if worker.pc in machine.ENDED:
        text = f": expected no request, the node is {worker.pc}; found {request}"
        summary = f"to send nothing in the state {worker.pc!r}, but it has sent {describe_briefly(request)}"
        raise RejectedError(where, text, "request", "nothing: the attempt has ended", summary=summary)
    found = asking(rules, worker, request, cut=cut)
    if found is None:
        wanted = machine.want(rules, worker)
        possible = "; ".join(
            f"{of(rules).table[ready.pc].action}{f' after {event}' if event else ''}: {machine.want(rules, ready)}"
            for event, ready in ways(rules, worker, cut=cut)
        )
        text = f": expected ({worker.pc}) {wanted}, found {request}"
        summary = f"to send {describe_briefly(wanted)}, as the model does in the state {worker.pc!r},"
        summary += f" but it has sent {describe_instead(request, wanted)}"
        raise RejectedError(where, text, "request", possible, worker.pc, summary)
    return found[1]


def _replay_reply(rules: Any, where: Where, ready: Any, record: Record) -> Any:
    """Return the node after the recorded reply, and check that the real node reached the same state."""
    try:
        after = of(rules).machine.step(rules, ready, record.reply)
    except (AssertionError, ValueError) as error:
        text = f": expected a reply to {record.request}, found {record.reply} ({error or 'no possible reply'})"
        summary = f"to get a possible reply to {describe_briefly(record.request)},"
        summary += f" but the model cannot take this {describe_briefly(record.reply)}"
        raise RejectedError(where, text, "reply", "a reply of etcd to this request", ready.pc, summary) from error
    if record.after is not None and record.after != _position(after):
        text = f": expected to be at {tuple(_position(after))} after {record.reply}, found {tuple(record.after)}"
        summary = f"to reach the state {_describe(_position(after))} after the reply {describe_briefly(record.reply)},"
        summary += f" as the model does, but it has reached {_describe(record.after)}"
        raise RejectedError(where, text, "state after it", f"line {after.pc}", ready.pc, summary)
    return after


def _check_order(events: Sequence[Event], kind: str) -> None:
    """Check that the indices of one thread's replies never go down. Each kind of record may have its own thread.

    Several threads may ask at once, so two requests that were in flight together can be in any order.
    """
    of_thread = [event for event in events if event.record.kind == kind and event.record.reply is not None]
    for before, event in pairwise(of_thread):
        were_concurrent = kind == ASK and event.record.number - before.record.number <= event.record.overlap
        if event.place < before.place and not were_concurrent:
            least = before.record.index
            text = f": expected an index from {least} on, found {event.record.index}"
            summary = f"to see the store's index {least} or a later one, but it has gone back to {event.record.index}"
            if event.record.index == least:
                summary = (
                    f"to advance the store's index by {describe_briefly(event.record.request)}, but it is still {least}"
                )
            raise RejectedError(event.where, text, "order", f"an index from {least} on", summary=summary)


# --- all together -------------------------------------------------------------------------------------------------


def _replay_store(rules: Any, slots: int, events: Sequence[Event]) -> Replayed:
    """Apply the records of all nodes to one model of the store. Raises RejectedError."""
    protocol = of(rules)
    placed = sorted((event for event in events if protocol.is_placed(event.record)), key=lambda event: event.place)
    past = protocol.past(rules, slots, [event.record for event in events])
    written = 0
    for event in placed:
        if event.place[1] == WRITE:
            if event.record.index == written:
                text = f": expected a write with an index of its own, found index {written} again"
                text += f" for {event.record.request}"
                summary = f"to write at an index of its own, but another write has the index {written}, too"
                raise RejectedError(event.where, text, "order", f"an index above {written}", summary=summary)
            written = event.record.index
        past.take(event)
    return Replayed(len(placed), past.expiries, past.inferred)
