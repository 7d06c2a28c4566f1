"""Batches: one write lets many nodes leave and enter, so that a large run does not rewrite its state once per node.

Nodes that are about to enter or leave the same round put their names on a list in the store. The first of them collects
the list, and writes the result for all with the usual compare-and-set. Each of them then reads the shared state and
decides again, exactly as after a refused write of its own. So a batch adds no state to a node's machine.

A newcomer that gives up while it is on a list is entered anyway, and is later found lost. If it was to write the batch,
the other nodes on its list wait until it ``is_overdue``, and then take over.

This module has no keys and no clock. Times are arguments, in seconds.
"""

from __future__ import annotations

from collections.abc import Collection

from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.participant import Worker
from rallypoint.model.dynamic.rules import Rules

MIN_NODES = 17  # A smaller run is faster if each node writes for itself.
QUIET_S_PER_NODE = 0.0005  # A batch waits at least this long for its next node, times the run's maximum.
MAX_QUIET_FACTOR = 4  # A batch that fills slowly waits up to this many times as long.
WINDOW_S_PER_NODE = 0.02  # A batch stays open at most this long, times the run's maximum.
MAX_WINDOW_S = 20.0


def may_batch(worker: Worker) -> bool:
    """Return whether the node's next write can be left to a batch.

    A node that has found others lost writes for itself, because the writer of the batch may not know of that loss.
    """
    return worker.is_at("enter", "leave") and worker.seen is not None and not worker.seen.lost


def list_name(rules: Rules, worker: Worker) -> str:
    """Return the name of the list that this node puts itself on.

    An open and a complete round have different lists, so that a request to enter is never taken for one to leave.
    """
    assert worker.seen is not None
    document = worker.seen.document
    phase = "complete" if document.complete else "open"
    return f"{document.round}-{phase}-{rules.min_workers}-{rules.max_workers}"


def has_stage_passed(opened: Document, now: Document) -> bool:
    """Return whether nodes now use another list than when the batch was opened, so that no more will come."""
    return (now.round, now.complete) != (opened.round, opened.complete)


def batch_members(now: Document, newcomers: Collection[str], named: Collection[str] = ()) -> frozenset[str]:
    """Return the nodes of a batch: those on its list, and those that are already waiting in the shared state.

    The list has two kinds of nodes. The shared state did not list the ``newcomers`` when they signed up, and did list
    the ``named`` ones. A named node that is no longer listed has withdrawn since, and is left out.
    """
    still_listed = set(named).intersection(now.beating)
    return frozenset((*newcomers, *still_listed, *now.waiting))


def apply_batch(rules: Rules, now: Document, nodes: Collection[str]) -> Document:
    """Return the shared state after these nodes have left their complete round, if any, and asked to join the next.

    Nodes that have just left get their places before newcomers do.
    """
    participants = set(docs.participant_names(now))
    leaving = participants.intersection(nodes) if now.complete else set()
    applicants = [*sorted(leaving), *sorted(set(nodes) - participants)]
    document = docs.remove_nodes(now, leaving, rules.min_workers)
    if not set(document.beating).issuperset(applicants):
        document = document._replace(bounds=(rules.min_workers, rules.max_workers))
    if not document.complete:
        room = rules.batch_room(document)
        document = _add_participants(rules, document, applicants[:room])
        applicants = applicants[room:]
    document = _take_off_lists(document, applicants)
    if len(document.participants) < rules.max_workers:
        return document._replace(waiting=tuple(sorted((*document.waiting, *applicants))))
    return document._replace(spares=tuple(sorted((*document.spares, *applicants))))


def is_batch(rules: Rules, before: Document, after: Document) -> bool:
    """Return whether one batch leads from one shared state to the other. It consists of the nodes that have moved."""
    moved = {node for node in after.beating if _place_of(before, node) != _place_of(after, node)}
    return bool(moved) and apply_batch(rules, before, moved) == after


def _place_of(document: Document, node: str) -> tuple[int | None, bool, bool]:
    """Return the round in which the node takes part, whether it is waiting, and whether it is a standby."""
    round_number = document.round if node in docs.participant_names(document) else None
    return round_number, node in document.waiting, node in document.spares


def _add_participants(rules: Rules, document: Document, nodes: Collection[str]) -> Document:
    """Add nodes to an open round. Start its last call if it reaches its minimum, and complete it if it is full."""
    participants = tuple(sorted((*document.participants, *((node, 0) for node in nodes))))
    reaches_minimum = len(document.participants) < rules.min_workers <= len(participants)
    last_call = document.last_call or reaches_minimum
    document = _take_off_lists(document, nodes)._replace(participants=participants, last_call=last_call)
    if len(participants) >= rules.max_workers:
        return docs.complete_round(document, size=len(participants))
    return document


def _take_off_lists(document: Document, nodes: Collection[str]) -> Document:
    """Return the shared state in which these nodes have a heartbeat, and are neither waiting nor standbys."""
    return document._replace(
        waiting=tuple(sorted(set(document.waiting).difference(nodes))),
        spares=tuple(sorted(set(document.spares).difference(nodes))),
        beating=tuple(sorted({*document.beating, *nodes})),
    )


def window(rules: Rules) -> float:
    """Return for how many seconds at most a batch stays open."""
    return min(MAX_WINDOW_S, WINDOW_S_PER_NODE * rules.max_workers)


def longest_quiet(rules: Rules) -> float:
    """Return for how many seconds at most a batch waits for its next node."""
    return min(window(rules), MAX_QUIET_FACTOR * QUIET_S_PER_NODE * rules.max_workers)


def is_due(rules: Rules, now: Document, count: int, open_for: float, quiet_for: float) -> bool:
    """Return whether to write a batch of ``count`` nodes: it ends or fills the round, or no more nodes seem to come.

    The batch was opened ``open_for`` seconds ago, and its latest node came ``quiet_for`` seconds ago. Every batch makes
    all nodes read the shared state, so one that has filled slowly waits longer for its last nodes.
    """
    room = rules.max_workers - len(now.participants)
    standbys = len(now.spares) if room > 0 else 0  # If there is room, they all ask to be admitted on this list.
    full_size = len(now.participants) + standbys if now.complete else room
    patience = min(longest_quiet(rules), max(QUIET_S_PER_NODE * rules.max_workers, open_for / 2))
    return count >= full_size or open_for >= window(rules) or quiet_for >= patience


def is_overdue(rules: Rules, waited_for: float, *, has_changed: bool) -> bool:
    """Return whether a node on a list should take over from the writer of its batch, which may be lost.

    ``has_changed`` says whether the list has changed since the node last checked. It checks less often than
    ``longest_quiet``, so a writer that is alive would have written an unchanged list by then.
    """
    return not has_changed or waited_for >= window(rules)
