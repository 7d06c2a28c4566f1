"""Our node without each of its hardenings, to show what that prevents. ``RendezvousVariants.tla`` has the same.

``machine`` has the functions of ``worker.py``, but each of them acts as the ``Rules`` that it is given select: as our
node, as ours without some hardenings, or as PyTorch's. Real jobs use ``worker.py`` directly.
"""

from __future__ import annotations

import sys
from dataclasses import replace
from types import ModuleType
from typing import TYPE_CHECKING

from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import membership, participant, pytorch, requests
from rallypoint.model.etcd import worker as ours
from rallypoint.model.etcd.participant import NodeState, Worker, keep_alive_key, seen_document
from rallypoint.model.etcd.rules import Rules
from rallypoint.model.etcd.store import Done, Put, Reply, Request
from rallypoint.model.etcd.table import Row, at, idle
from rallypoint.model.variant import Instead, by_rules, varied

__all__ = ["VARIANTS", "machine"]


def _mkdir(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Open the round, whether or not its directory existed already."""
    return at(worker, "publish", version=worker.version)


def _join_and_remember(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Infer the rank from a successful join, as a node must if the document does not name the owners of ranks."""
    if isinstance(reply, Done):
        worker = replace(worker, rank=docs.size(seen_document(worker)))
    return ours._on_swap(rules, worker, reply)


def _confirm_and_renew(rules: Rules, worker: Worker, reply: Reply) -> Worker:
    """Start renewing the keep-alive only once the confirmation has succeeded, as PyTorch's node does."""
    if isinstance(reply, Done):
        return ours._on_swap(rules, replace(worker, lease=keep_alive_key(rules, worker)), reply)
    return ours._on_swap(rules, replace(worker, pc="read"), reply)


# TLA+: HeldOrWritten
def _held_or_written(rules: Rules, worker: Worker) -> str | None:
    """Count a keep-alive that was just written as held, although the node does not renew it yet."""
    if not worker.lease and worker.pc == "confirm":
        return keep_alive_key(rules, worker)
    return worker.lease


def _fatal_deadline(rules: Rules, worker: Worker) -> Worker:
    """Handle a timeout as our node does, but fail like PyTorch's while waiting for the address of rank 0."""
    if worker.is_at("await_address", "withdraw"):
        return pytorch.deadline(rules, worker)
    return ours._release_lease(worker, "withdraw", otherwise="timed_out")


def _plain_registration(rules: Rules, worker: Worker) -> Request:
    """Write the keep-alive whether it exists or not."""
    return Put(keep_alive_key(rules, worker), worker.id, rules.keep_alive_ttl)


TABLE: dict[NodeState, Row] = {
    **ours.TABLE,
    "mkdir": pytorch.TABLE["mkdir"]._replace(react=_mkdir),
    "keep_alive": pytorch.TABLE["keep_alive"],
}
"""The table of a node in a round without a leader. It needs two of PyTorch's states."""

_RENEWED_FROM_CONFIRM: Instead = {ours._on_confirm: _confirm_and_renew, membership.held_key: _held_or_written}
_LEADERLESS: Instead = {
    **_RENEWED_FROM_CONFIRM,
    docs.leader: lambda document: None,
    ours.table: lambda rules: TABLE,
    ours._after_numbering: lambda worker: at(worker, "mkdir", version=worker.version),
    ours._next_confirm_state: lambda worker, document: "confirm",
    requests._first_document: lambda rules, worker: docs.publish(worker.version, participant.bounds(rules)),
    requests._keys_to_confirm: lambda rules, worker: (keep_alive_key(rules, worker),),
}
"""Lets each node join and confirm for itself, because a leader needs three hardenings (``Rules.led``)."""

VARIANTS: dict[str, Instead] = {
    "idempotent_confirm": {
        **_LEADERLESS,
        requests._add_confirmations: lambda document, keys: docs.confirm(document, *keys, once=False),
        participant.has_confirmed: lambda rules, worker, document: worker.is_at("confirm", "wait_final"),
        ours._all_confirmed: lambda *_: True,
    },
    "early_lease": {
        **_LEADERLESS,
        participant.keep_alive_key: pytorch.keep_alive_key,
        participant.watched_keys: pytorch.watched_keys,
        participant.rank_in: lambda rules, worker, document: docs.rank_of(document, worker.id),
        ours._next_join_state: lambda *_: "join",
        ours._next_confirm_state: lambda worker, document: "keep_alive",
    },
    "owned_slots": {
        participant.owner_name: lambda worker: None,
        participant.rank_in: lambda rules, worker, now: worker.rank if worker.version == now.version else None,
        participant.is_mixed: lambda document: False,
        ours._on_join: _join_and_remember,
        membership._is_set_back: lambda worker, document: False,
    },
    "counted_once": {
        ours._next_announce_state: lambda worker: "announce",
        requests.announce: pytorch.TABLE["announce"].want,
    },
    "races_not_fatal": {ours._after_lost_race: lambda worker: at(worker, "fatal"), _mkdir: pytorch._on_mkdir},
    "leave_at_once": {ours._release_lease: lambda worker, pc, otherwise: idle(worker, otherwise)},
    "told_when_stale": {membership._why_stale: lambda *_: ""},
    "spares_parked": {membership.has_room: pytorch.has_room},
    "tireless_leases": {**_RENEWED_FROM_CONFIRM, ours.cut_off: lambda rules, worker: replace(worker, lease=None)},
    "counter_restored": {ours._on_counter: pytorch._on_counter},
    "bounds_agreed": {participant.bounds: pytorch.bounds, participant.has_other_bounds: lambda rules, document: False},
    "address_watched": {
        requests.await_address: pytorch.TABLE["await_address"].want,
        ours._on_await_address: pytorch._on_await_address,
        ours.deadline: _fatal_deadline,
    },
    "closing_always_closes": {ours._nothing_to_close: lambda worker: replace(worker, pc="fatal")},
    "closed_expires": {requests.closed_ttl: lambda rules: None, ours.notice: pytorch.notice},
    "keep_alive_created": {requests.register: _plain_registration},
    "unique_placeholders": {ours.unanswered: pytorch.unanswered},
    "rank_recovered": {ours._recovered_rank: lambda rules, worker: None},
    "members_decide": {ours.outcomes: pytorch.outcomes},
}
"""For each hardening: the functions that implement it, and what replaces each of them when it is switched off.

If two entries replace the same function, the later one wins.
"""

_MODULES = (ours, requests, membership, participant, docs, sys.modules[__name__])


def machine_of(rules: Rules) -> ModuleType:
    """Return ``pytorch.py``, ``worker.py``, or a copy of ``worker.py`` without the hardenings that are switched off."""
    if rules.reread:
        return pytorch
    switched_off = [name for name in VARIANTS if not getattr(rules, name)]
    if not switched_off:
        return ours
    return varied(_MODULES, {old: new for name in switched_off for old, new in VARIANTS[name].items()})


if TYPE_CHECKING:
    machine = ours
else:
    machine = by_rules(ours, machine_of)
