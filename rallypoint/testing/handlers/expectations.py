"""Works out what the manual lets a call do in a given situation. ``promises.py`` compares the calls with that."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from rallypoint.testing.cluster import NodeKind
from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers.events import CLOSED, FINAL, QUESTIONS
from rallypoint.testing.handlers.history import HandlerHistory
from rallypoint.testing.handlers.margins import HANG_LAG_S, JUST_BEFORE_S, OLD_STORE_LASTS_S, QUICK_S, RETRY_S
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.linearizability import Operation, find_unexplained
from rallypoint.testing.schedule import Ending, Method

GIVING_UP = ("RendezvousConnectionError", "RendezvousTimeoutError", "DistStoreError")
HAVE_OWN_PROMISES = ("gather", "gather_with_dead_peer", "await_key")


def may_give_up(history: HandlerHistory, end: on.Ended) -> bool:
    """Return whether the call's limit is over. An ``add`` without a reply may also fail if etcd forgets its history."""
    call = end.call
    if call.method == "count_in_store":
        is_unanswered = any(it.is_lost or it.is_held for it in history.of(on.Struck, end.node, call.time))
        return is_unanswered and bool(history.of(on.HistoryForgotten, since=call.time))
    is_exact = call.method == Method.JOIN or (call.method in QUESTIONS and end.node.is_ours)
    return end.time >= call.deadline - (0 if is_exact else RETRY_S)


def has_failed(history: HandlerHistory, end: on.Ended) -> bool:
    """Return whether a call has raised, or ``shutdown`` has returned False, other than by giving up at its limit."""
    is_refusal = end.call.method == Method.SHUTDOWN and end.outcome is False
    if end.call.method in HAVE_OWN_PROMISES or not (end.error or is_refusal):
        return False
    return not ((is_refusal or end.error in GIVING_UP) and may_give_up(history, end))


def must_rejoin(history: HandlerHistory, end: on.Ended) -> bool | None:
    """Return whether a member's ``num_nodes_waiting`` must be positive or must be 0, or None if both are right."""
    if end.call.method != Method.COUNT_WAITING or end.call.member is None or end.error:
        return None
    by_store = _must_rejoin_by_store(history, end, end.call.member)
    if not end.node.is_cut_off:
        return by_store
    # A node goes on saying that its run is closed, and answers from its last read until it notices the outage.
    may_not_know = history.protocol.answer_lag_s and end.call.time < end.node.cut_off_at + HANG_LAG_S
    return None if history.closed_rounds or (may_not_know and by_store is not False) else False


def _must_rejoin_by_store(history: HandlerHistory, end: on.Ended, member: on.Joined) -> bool | None:
    store = end.call.store
    if store.status == CLOSED or member.round in history.closed_rounds:
        return None
    is_current, is_pytorchs = store.round == member.round, end.node.kind is NodeKind.PYTORCH_HANDLER_ON_OUR_BACKEND
    if not is_current or (store.status == FINAL and store.live_members < member.world_size):
        is_told_by_rank_0 = is_current and member.rank > 0 and history.protocol.only_rank_0_sees_losses
        return None if is_told_by_rank_0 or is_pytorchs else True  # PyTorch's handler misses a broken round (D-K).
    if is_pytorchs and member.world_size == history.job.max_nodes:  # It also counts the standbys of a full one (C-M).
        return None
    return False if store.status == FINAL and store.live_members == member.world_size and not store.waiting else None


def must_close(history: HandlerHistory, call: on.Began) -> bool | None:
    """Return whether a closing call must close the run or must leave it open, or None if both are right."""
    node = call.node
    if call.ending is Ending.SHUTDOWN_ON_ERROR and node.is_ours:
        return False
    if call.ending is Ending.SET_CLOSED or not node.is_ours:
        return True
    if call.member:  # A member decides, unless the job has gone on without it.
        return node in call.whole.members if history.must_last(call) else None
    last = history.last_departure(node, before=call)
    may_come_back = last is not None and last.method == Method.LEAVE and not last.arguments
    return None if call.method == "end_job" or may_come_back else last is None


def is_of_closed_round(history: HandlerHistory, call: on.Began) -> bool:
    """Return whether the caller is a member of the whole round in which the run was closed, which still lasts."""
    first = history.closers()[:1] if call.member else []
    return any(call.node in it.whole.members and history.must_last(it) for it in first)


def may_end(history: HandlerHistory, final: on.StoredRun) -> bool:
    """Return whether something has happened to a member of this final round, or to the store, that may end it.

    Nothing is promised beside PyTorch's nodes, or after a late write.
    """
    joins, since = history.joins_of(final.round), history.now
    if len(joins) < max([1, *(it.world_size for it in joins)]) or not all(it.is_ours for it in history.nodes.values()):
        return True
    for join in joins:
        node, call = join.node, join.node.join
        since = max(0, min(since, call.time - history.protocol.ttl_s))
        if node.member is not join or node.faults or node.troubled_until > since or history.was_away(node):
            return True
    members = {join.node.name for join in joins}
    faults = (it.fault for it in history.of(on.Injected, since=since))
    is_struck = any(it.node.name in members for it in history.of(on.Struck, since=since))
    is_late = any(write.is_late for write in history.of(on.Wrote, since=since))
    return is_struck or is_late or any(it.kind.is_of_store or it.node in members for it in faults)


def may_keep_lease(history: HandlerHistory, left: on.Left) -> bool:
    """Return whether the lease is one that the node cannot know of, has given up on, or must leave to its TTL.

    Only what has happened since the node has last taken that lease counts. A join that finds the run closed gives up
    on its lease, too, because nobody waits for that any more.
    """
    node = left.node
    taken_at = max((write.time for write in history.of(on.Wrote, node) if write.lease), default=0)
    is_revived = any(write.revives_lease for write in history.of(on.Wrote, node, taken_at))
    joins = (end for end in history.of(on.Ended, node, taken_at) if end.call.method == Method.JOIN)
    has_given_up = any(
        end.error and (end.store.status == CLOSED or (end.was_troubled and end.time < left.since)) for end in joins
    )
    has_given_up |= any(it.has_lease and not it.is_quick for it in history.of(on.Left, node, taken_at))
    return is_revived or has_given_up or _has_old_keep_alive_of_mixed_round(history, node)


def _has_old_keep_alive_of_mixed_round(history: HandlerHistory, node: HandlerNode) -> bool:
    """For the sake of PyTorch's members, a node that joins again leaves its old keep-alive to the TTL (H-CLEAN)."""
    rounds = (it.document for it in history.of(on.Wrote) if node.lease in it.document.get("keep_alives", ()))
    is_mixed = any(len(it.get("owners", ())) < len(it["participants"]) for it in rounds)
    return is_mixed and node.join is not None and not history.of(on.Joined, node, node.join.time)


def has_left_a_ttl_ago(history: HandlerHistory, node: HandlerNode) -> bool:
    """Return whether a living node is idle, and no call of it has ended a join or a membership within a TTL."""
    ends = history.of(on.Ended, node, history.now - history.protocol.lease_gone_s + JUST_BEFORE_S)
    return node.is_alive and not (node.member or node.call or any(end.is_departure for end in ends))


def outcomes_of(call: on.Began) -> tuple[str, ...]:
    """Return the outcomes with which a call may close the run. An empty text stands for none."""
    if call.method == "end_job":
        return call.arguments
    return ("", "failed") if call.ending is Ending.SHUTDOWN_ON_FAILURE else ("",)


def possible_totals(history: HandlerHistory, end: on.Ended) -> list[int]:
    """Return what an ``add`` of 1 may return. One that has raised or not ended may have taken effect, or not."""

    def round_of(add: on.Ended) -> int:
        joins = [it for it in history.of(on.Joined, add.node) if it.number == add.outcome[0] and it.time <= add.time]
        return joins[-1].round if joins else int(add.outcome[0])

    ends = [history.end_of(call) for call in history.calls("count_in_store")]
    in_doubt, number = sum(add is None or bool(add.error) for add in ends), round_of(end)
    adds = [add for add in ends if add and add.outcome and not add.error and round_of(add) == number]
    gaps = (later.time - earlier.time for earlier, later in itertools.pairwise(adds))
    if history.of(on.StateLost):  # Two rounds with one number share their keys.
        return list(range(1, len(ends) + 1))
    if number != end.store.round and max(gaps, default=0) > OLD_STORE_LASTS_S:
        return list(range(1, len(adds) + in_doubt + 1))
    taken = {add.outcome[1] for add in adds if add is not end}
    least = 1 + max((add.outcome[1] for add in adds if add.time <= end.call.time), default=0)
    return [total for total in range(least, len(adds) + in_doubt + 1) if total not in taken]


def find_unexplained_extra_data(history: HandlerHistory) -> str:
    """Return the first result that no order of the calls on its key explains, or an empty text."""
    calls = history.calls("store_extra_data", "load_extra_data")
    for key in dict.fromkeys(call.arguments[0] for call in calls):
        operations = [it for call in calls if call.arguments[0] == key for it in _as_operations(history, call)]
        for read in history.of(on.ExtraDataRead):
            value = read.stored.get(key)
            operations.append(_read(value, read.time - 1e-9, read.time + 1e-9, f"etcd has had {value!r} for {key!r}"))
        if unexplained := find_unexplained(operations, None):
            return unexplained.text
    return ""


def _as_operations(history: HandlerHistory, call: on.Began) -> Iterator[Operation]:
    """A write that has not returned may take effect at any time. A load that times out has just found no value."""
    end = history.end_of(call)
    ended_at = end.time if end and not end.error else None
    if call.method == "store_extra_data":
        yield Operation(call.time, ended_at, lambda _: [call.arguments[1]], text=str(end))
    elif end and ended_at is not None and end.outcome is not None:
        yield _read(end.outcome, call.time, ended_at, str(end))
    elif end and ended_at is not None and not end.was_troubled:
        yield _read(None, ended_at - QUICK_S, ended_at, str(end))


def _read(value: str | None, start: float, end: float, text: str) -> Operation:
    return Operation(start, end, lambda stored: [stored] if stored == value else [], is_read=True, text=text)
