"""One write that lets many nodes leave and enter, so that a rendezvous is not one rewrite of the state per node.

May live here: who may wait for a batch, what it writes, and when it is written. Must not live here: keys and clocks.

Nodes that have decided to enter or leave in the same ``stage`` put their names on a list. The first of them takes the
list and writes the batch, by the usual compare-and-set. Each of them then goes on as after a refused write of its own.
A newcomer that gives up while it is on the list is named all the same, until it is found silent. If it was to
write the batch, the next nodes on that list first wait for it, until it ``is_overdue``.
"""

from __future__ import annotations

from collections.abc import Collection

from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.worker import Rules, Worker

MIN_NODES = 17  # Fewer nodes are through before a batch would be full.
QUIET_S_PER_NODE = 0.0005
MAX_QUIET_FACTOR = 4
WINDOW_S_PER_NODE = 0.02
MAX_WINDOW_S = 20.0


def may_batch(worker: Worker) -> bool:
    """A node that has found others lost writes by itself, because no other node may know of that."""
    return worker.pc in ("enter", "leave") and worker.seen is not None and not worker.seen.lost


def list_name(rules: Rules, worker: Worker) -> str:
    """Name the list for this node. Whoever has asked to enter a round must not be taken to leave it later."""
    assert worker.seen is not None
    now = worker.seen.document
    return f"{now.round}-{'complete' if now.complete else 'open'}-{rules.min_workers}-{rules.max_workers}"


def batch_members(now: Document, newcomers: Collection[str], named: Collection[str] = ()) -> frozenset[str]:
    """Return the nodes of a batch. Those that wait to be let in have asked before, and need not do so again.

    A node that the state ``named`` when it put itself on the list, and names no more, has withdrawn.
    """
    return frozenset((*newcomers, *set(named).intersection(now.beating), *now.waiting))


def apply_batch(rules: Rules, now: Document, nodes: Collection[str]) -> Document:
    """Return the state after these nodes have left a complete round, if they are in one, and asked for a place.

    Those that have left get their places first.
    """
    inside, low, high = set(docs.participant_names(now)), rules.min_workers, rules.max_workers
    leaving = inside.intersection(nodes) if now.complete else set()
    asking = [*sorted(leaving), *sorted(set(nodes) - inside)]
    after = docs.remove_nodes(now, leaving, low)
    if not set(after.beating).issuperset(asking):
        after = after._replace(bounds=(low, high))
    if not after.complete:
        room, before = rules.batch_room(after), len(after.participants)
        entering, asking = asking[:room], asking[room:]
        participants = tuple(sorted((*after.participants, *((node, 0) for node in entering))))
        last_call = after.last_call or before < low <= len(participants)
        after = _take_off_lists(after, entering)._replace(participants=participants, last_call=last_call)
        if len(participants) >= high:
            after = docs.complete_round(after, len(participants))
    after = _take_off_lists(after, asking)
    if len(after.participants) < high:
        return after._replace(waiting=tuple(sorted((*after.waiting, *asking))))
    return after._replace(spares=tuple(sorted((*after.spares, *asking))))


def _take_off_lists(now: Document, nodes: Collection[str]) -> Document:
    """Return the state in which these nodes have a heartbeat, and are on neither list."""
    return now._replace(
        waiting=tuple(sorted(set(now.waiting).difference(nodes))),
        spares=tuple(sorted(set(now.spares).difference(nodes))),
        beating=tuple(sorted({*now.beating, *nodes})),
    )


def window(rules: Rules) -> float:
    """Return for how many seconds at most a batch stays open."""
    return min(MAX_WINDOW_S, WINDOW_S_PER_NODE * rules.max_workers)


def longest_quiet(rules: Rules) -> float:
    """Return for how many seconds at most a batch waits for its next node."""
    return min(window(rules), MAX_QUIET_FACTOR * QUIET_S_PER_NODE * rules.max_workers)


def is_due(rules: Rules, now: Document, count: int, open_for: float, quiet_for: float) -> bool:
    """A batch of ``count`` nodes is written when it ends or fills the round, or when no more nodes come.

    Every batch makes all nodes read the state. So a batch that has filled slowly waits longer for its last nodes.
    """
    room = rules.max_workers - len(now.participants)
    standbys = len(now.spares) if room > 0 else 0  # They all ask to be let in, on the same list.
    enough = len(now.participants) + standbys if now.complete else room
    quiet = min(longest_quiet(rules), max(QUIET_S_PER_NODE * rules.max_workers, open_for / 2))
    return count >= enough or open_for >= window(rules) or quiet_for >= quiet


def is_overdue(rules: Rules, waited_for: float, *, has_changed: bool) -> bool:
    """Is a node to take over from the writer? It asks less often than a batch can stay open without growing."""
    return not has_changed or waited_for >= window(rules)
