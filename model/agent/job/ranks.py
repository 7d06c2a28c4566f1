"""Which node gets which rank, and which ranks its workers get."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from rallypoint.model.agent.job.identity import Launch
from rallypoint.model.agent.job.record import Member, Record
from rallypoint.model.core.node_ids import natural_key
from rallypoint.model.core.release import Release


class Offer(NamedTuple):
    """What a node tells the coordinator of a new round about itself.

    ``node_rank`` is the rank that the user asked for. ``known`` is the record as the node last saw it in a round of its
    own, and ``last_rank`` its rank there. ``workers_running`` is true if the workers of that round still run.
    ``predecessor`` is the id of a job that was already over when the node started. ``launch`` is how it was started,
    and ``known_launches`` how the nodes of its last round were. ``witnessed_round`` is the id of a round that it saw
    running as a standby, and of which it does not know that it has stopped. ``node_unit`` is its option of that name.
    """

    member: Member
    role: str = "default"
    workers: int = 1
    hosts_store: bool = False
    node_rank: int | None = None
    known: Record = Record()
    last_rank: int | None = None
    workers_running: bool = False
    predecessor: str = ""
    launch: Launch = Launch("default", ())
    known_launches: tuple[Launch, ...] = ()
    witnessed_round: str = ""
    node_unit: int = 1
    release: Release = Release()


class Ranks(NamedTuple):
    """The ranks of one node. Its workers count up from ``first_rank`` and ``first_role_rank``."""

    group_rank: int
    group_world_size: int
    first_rank: int
    world_size: int
    first_role_rank: int
    role_world_size: int


def choose_nodes(offers: Sequence[Offer], count: int, last_round_id: str, replaced: str) -> tuple[Offer, ...]:
    """Return ``count`` of the offers. Members come first, by rank, and a node to be ``replaced`` comes last.

    Members of earlier rounds precede new nodes, because the last round may have broken before any workers started.
    """

    def precedence(offer: Offer) -> tuple[bool, bool, bool, int, bool, list[tuple[int, str]]]:
        is_new = offer.last_rank is None
        is_member = not is_new and offer.known.round_id == last_round_id
        rank = offer.last_rank if is_member else offer.node_rank
        is_replaced = offer.member.node == replaced
        return is_replaced, not is_member, is_new, rank or 0, not offer.hosts_store, natural_key(offer.member.label)

    return tuple(offers) if count == len(offers) else tuple(sorted(offers, key=precedence)[:count])


def order_nodes(offers: Sequence[Offer], last_round_id: str) -> tuple[Offer, ...]:
    """Return the offers in the order of their new ranks.

    A node gets the rank that the user asked for, or else the one that it had in the last round. The others fill the
    vacant ranks and then follow, the store's host first and the rest in natural order. Gaps are closed at the end.
    """
    ordered = sorted(offers, key=lambda offer: (not offer.hosts_store, natural_key(offer.member.label)))
    claims = [(offer.node_rank, offer) for offer in ordered]
    claims += [(offer.last_rank, offer) for offer in ordered if offer.known.round_id == last_round_id]
    places: dict[int, Offer] = {}
    unplaced = {offer.member.node: offer for offer in ordered}
    for rank, offer in claims:
        if rank is not None and rank not in places and offer.member.node in unplaced:
            places[rank] = unplaced.pop(offer.member.node)
    vacant = (rank for rank in itertools.count() if rank not in places)
    for offer in unplaced.values():
        places[next(vacant)] = offer
    return tuple(places[rank] for rank in sorted(places))


def assign_ranks(ordered: Sequence[Offer]) -> tuple[Ranks, ...]:
    """Number the workers of these nodes without gaps, over the whole job and within each role."""
    role_sizes: Counter[str] = Counter()
    for offer in ordered:
        role_sizes[offer.role] += offer.workers
    taken: Counter[str] = Counter()
    ranks = []
    for rank, offer in enumerate(ordered):
        role = offer.role
        ranks.append(Ranks(rank, len(ordered), taken.total(), role_sizes.total(), taken[role], role_sizes[role]))
        taken[role] += offer.workers
    return tuple(ranks)


def find_rank_conflict(offers: Sequence[Offer]) -> tuple[Offer, Offer] | None:
    """Return two nodes that ask for the same rank, if there are any.

    That shows only after a rendezvous. So the workers restart once before a newcomer with a member's ``--node-rank``
    exits, which does not count against ``--max-restarts``.
    """
    claimed: dict[int, Offer] = {}
    for offer in offers:
        if offer.node_rank is not None and (first := claimed.setdefault(offer.node_rank, offer)) is not offer:
            return first, offer
    return None
