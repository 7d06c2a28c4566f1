"""Each rule of ours taken away from outside, to see what it is needed for. Twin of ``Rendezvous3Variants.tla``.

``machine`` has the functions of ``worker.py``, and each does without the rules that are off in its ``Rules``.
"""

from __future__ import annotations

from types import ModuleType
from typing import TYPE_CHECKING

from rallypoint.model.etcd3 import membership, participant, requests
from rallypoint.model.etcd3 import worker as ours
from rallypoint.model.etcd3.participant import Worker
from rallypoint.model.etcd3.rules import Rules, version_key
from rallypoint.model.etcd3.store import Put
from rallypoint.model.job import MembershipStatus
from rallypoint.model.variant import Instead, by_rules, varied

__all__ = ["VARIANTS", "machine"]

VARIANTS: dict[str, Instead] = {
    "one_document": {requests._no_document: lambda rules: ()},
    "unchanged_only": {requests.unchanged: lambda node: ()},
    "closed_checked": {requests._not_closed: lambda rules: ()},
    "all_confirm": {participant.unconfirmed_members: lambda *_: ()},
    "revision_numbers": {participant.round_number: lambda rules, node: 1},
    "bounds_agreed": {
        participant._with_same_bounds: lambda rules, nodes: nodes,
        participant.has_other_bounds: lambda *_: False,
    },
    "told_when_stale": {membership._round_is_over: lambda worker: MembershipStatus(0, False, "")},
    "leased_document": {requests._put_document: lambda rules, worker, text: Put(version_key(rules), text, None)},
    "tended": {membership.upkeep: lambda *_: None},
    "lease_watched": {ours.lease_lost: lambda rules, worker: worker},
    "leave_at_once": {ours._revoke_lease_then: lambda worker, then: Worker(worker.id, then, address=worker.address)},
    "asked_anew": {participant._opened_at: lambda rules, view: 0},
    "closed_named": {requests.close: requests._close_without_reading},
    "members_decide": {ours.outcomes: lambda rules, worker: ("",) if worker.pc in ("timed_out", "mismatch") else ()},
}
"""A rule -> the functions that hold it, each with what is done without it."""


def machine_of(rules: Rules) -> ModuleType:
    instead = {old: new for name in VARIANTS if not getattr(rules, name) for old, new in VARIANTS[name].items()}
    return varied((ours, requests, membership, participant), instead) if instead else ours


if TYPE_CHECKING:
    machine = ours
else:
    machine = by_rules(ours, machine_of)
