"""Each rule of ours taken away from outside, to see what it is needed for. Twin of ``Rendezvous3Variants.tla``.

``machine`` has the functions of ``worker.py``, and each does without the rules that are off in its ``Rules``.
"""

from __future__ import annotations

from types import ModuleType
from typing import TYPE_CHECKING

from rallypoint.model.etcd3 import participant, standing, wants
from rallypoint.model.etcd3 import worker as ours
from rallypoint.model.etcd3.participant import Worker
from rallypoint.model.etcd3.rules import Rules, version_key
from rallypoint.model.etcd3.store import Put
from rallypoint.model.job import MembershipStatus
from rallypoint.model.variant import Instead, by_rules, varied

__all__ = ["VARIANTS", "machine"]

VARIANTS: dict[str, Instead] = {
    "one_document": {wants._no_document: lambda rules: ()},
    "unchanged_only": {wants.unchanged: lambda node: ()},
    "closed_checked": {wants._open: lambda rules: ()},
    "all_confirm": {participant.unconfirmed: lambda *_: ()},
    "revision_numbers": {participant.number: lambda rules, node: 1},
    "bounds_agreed": {participant._agreeing: lambda rules, nodes: nodes, participant.is_foreign: lambda *_: False},
    "told_when_stale": {standing._over: lambda worker: MembershipStatus(0, False, "")},
    "leased_document": {wants._put: lambda rules, worker, text: Put(version_key(rules), text, None)},
    "tended": {standing.upkeep: lambda *_: None},
    "lease_watched": {ours.lease_lost: lambda rules, worker: worker},
    "leave_at_once": {ours._leave: lambda worker, then: Worker(worker.id, then, address=worker.address)},
    "asked_anew": {participant._opened_at: lambda rules, view: 0},
    "closed_named": {wants.close: wants._close_unseen},
    "members_decide": {ours.outcomes: lambda rules, worker: ("",) if worker.pc in ("timed_out", "mismatch") else ()},
}
"""A rule -> the functions that hold it, each with what is done without it."""


def machine_of(rules: Rules) -> ModuleType:
    instead = {old: new for name in VARIANTS if not getattr(rules, name) for old, new in VARIANTS[name].items()}
    return varied((ours, wants, standing, participant), instead) if instead else ours


if TYPE_CHECKING:
    machine = ours
else:
    machine = by_rules(ours, machine_of)
