"""The shared state of PyTorch's dynamic rendezvous, and its transitions. Everybody writes it, by compare-and-set.

May live here: what the state says, and what it is after somebody has come or gone. Must not live here: who writes what
when (``worker.py``, ``pytorch.py``), the pickle on the wire, times.

    meeting --max are in, or the last call is over--> complete --the last participant has left--> the next round
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

PYTORCH_SUFFIX = "/plain"
"""The end of the name of a node that runs PyTorch's own handler (or that of an old release of ours)."""


class Document(NamedTuple):
    """``participants``: (node, rank), in the order of the nodes; the ranks count once the round is ``complete``.

    ``last_call``: a round with min nodes waits for more, until a deadline. ``waiting``: who is to be let in; the
    members meet again for that. ``spares``: who waits behind a full round. ``beating``: who has a heartbeat.

    Ours alone: ``size``, with how many the round was completed (0: by a plain node, which leaves no word of it),
    ``outcome``, how the job has ended that the run was closed for ("": nobody says), and ``bounds``, min and max of the
    nodes of ours that it names (empty: none has come yet).
    """

    round: int = 0
    complete: bool = False
    last_call: bool = False
    closed: bool = False
    participants: tuple[tuple[str, int], ...] = ()
    waiting: tuple[str, ...] = ()
    spares: tuple[str, ...] = ()
    beating: tuple[str, ...] = ()
    size: int = 0
    outcome: str = ""
    bounds: tuple[int, ...] = ()


NOTHING = Document()
"""What is there before anybody has written, and after the state is lost."""


def is_pytorch_node(node: str) -> bool:
    """Does this node run PyTorch's handler?"""
    return node.endswith(PYTORCH_SUFFIX)


def participant_names(document: Document) -> tuple[str, ...]:
    """Return the names of the participants."""
    return tuple(node for node, _ in document.participants)


def members_by_rank(document: Document) -> tuple[str, ...]:
    """The participants of a complete round by rank."""
    return tuple(node for node, _ in sorted(document.participants, key=lambda pair: pair[1]))


def _including(nodes: tuple[str, ...], node: str) -> tuple[str, ...]:
    return nodes if node in nodes else tuple(sorted((*nodes, node)))


def _excluding(nodes: tuple[str, ...], gone: Collection[str]) -> tuple[str, ...]:
    return tuple(node for node in nodes if node not in gone)


def remove_nodes(document: Document, gone: Collection[str], low: int) -> Document:
    """These nodes have left, or are lost. A complete round goes on with the others, until it has none. ``low``: min."""
    if not gone or not {
        *document.beating,
        *document.waiting,
        *document.spares,
        *participant_names(document),
    }.intersection(gone):
        return document
    left = tuple(pair for pair in document.participants if pair[0] not in gone)
    after = document._replace(
        participants=left,
        waiting=_excluding(document.waiting, gone),
        spares=_excluding(document.spares, gone),
        beating=_excluding(document.beating, gone),
        last_call=document.last_call and len(left) >= low,
    )
    if document.complete and not left:
        return after._replace(round=document.round + 1, complete=False, size=0)
    return after


def add_participant(document: Document, node: str, low: int, high: int) -> Document:
    """The node takes part in a round that is not complete. The last call begins with min nodes."""
    after = document._replace(
        participants=tuple(sorted((*document.participants, (node, 0)))),
        waiting=_excluding(document.waiting, (node,)),
        spares=_excluding(document.spares, (node,)),
        beating=_including(document.beating, node),
    )
    return after._replace(last_call=True) if len(after.participants) == low else after


def complete_round(document: Document, size: int) -> Document:
    """Complete the round, with ranks in the order of the names."""
    ranks = tuple((node, rank) for rank, node in enumerate(participant_names(document)))
    return document._replace(complete=True, last_call=False, participants=ranks, size=size)


def add_waiting(document: Document, node: str) -> Document:
    """The node waits to be let into a complete round with room."""
    return document._replace(
        waiting=_including(document.waiting, node),
        spares=_excluding(document.spares, (node,)),
        beating=_including(document.beating, node),
    )


def add_standby(document: Document, node: str) -> Document:
    """The node waits behind a full round."""
    return document._replace(
        waiting=_excluding(document.waiting, (node,)),
        spares=_including(document.spares, node),
        beating=_including(document.beating, node),
    )


def close_run(document: Document, outcome: str) -> Document:
    return document._replace(closed=True, outcome=outcome)
