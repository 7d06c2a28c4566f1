"""The node without each of its rules, to show what the rule prevents. ``Rendezvous3Variants.tla`` has the same.

``machine`` has the functions of ``worker.py``, but each of them omits the rules that are switched off in the ``Rules``
that it is given. Real jobs use ``worker.py`` directly.
"""

from __future__ import annotations

from types import ModuleType
from typing import TYPE_CHECKING

from rallypoint.model.core.run import MembershipStatus
from rallypoint.model.etcd3 import membership, participant, requests
from rallypoint.model.etcd3 import worker as ours
from rallypoint.model.etcd3.participant import Worker
from rallypoint.model.etcd3.rules import Rules, version_key
from rallypoint.model.etcd3.store import Put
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
    "told_when_stale": {membership._round_is_over: lambda worker: MembershipStatus(waiting=0, stale=False, reason="")},
    "leased_document": {requests._put_document: lambda rules, worker, text: Put(version_key(rules), text, None)},
    "tended": {membership.upkeep: lambda *_: None},
    "lease_watched": {ours.lease_lost: lambda rules, worker: worker},
    "leave_at_once": {ours._revoke_lease_then: lambda worker, then: Worker(worker.id, then, address=worker.address)},
    "asked_anew": {participant._opened_at: lambda rules, view: 0},
    "closed_named": {requests.close: requests._close_without_reading},
    "members_decide": {ours.outcomes: lambda rules, worker: ("",) if worker.is_at("timed_out", "mismatch") else ()},
}
"""For each rule: the functions that implement it, and what replaces each of them when it is switched off."""


def machine_of(rules: Rules) -> ModuleType:
    """Return ``worker.py``, or a copy of it without the rules that are switched off."""
    switched_off = [name for name in VARIANTS if not getattr(rules, name)]
    if not switched_off:
        return ours
    replacements = {old: new for name in switched_off for old, new in VARIANTS[name].items()}
    return varied((ours, requests, membership, participant), replacements)


if TYPE_CHECKING:
    machine = ours
else:
    machine = by_rules(ours, machine_of)
