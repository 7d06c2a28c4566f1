"""The status of a member, its duties towards the other nodes, and its lease."""

from __future__ import annotations

from typing import NamedTuple

from rallypoint.model.etcd3 import document as docs
from rallypoint.model.etcd3.document import FINAL
from rallypoint.model.etcd3.participant import (
    MEMBER,
    ClosedMarker,
    Worker,
    candidates,
    closed_marker,
    find_document,
    is_closed,
    lost_members,
    round_number,
)
from rallypoint.model.etcd3.requests import (
    rewrite,
    unchanged,
)
from rallypoint.model.etcd3.rules import (
    Rules,
    root_prefix,
    run_prefix,
)
from rallypoint.model.etcd3.store import (
    Delete,
    Request,
    Revoke,
    Txn,
    View,
)
from rallypoint.model.job import FAILED, NODE_FAILED, MembershipStatus
from rallypoint.model.text import count_nodes


def may_finish(worker: Worker, closed: ClosedMarker | None) -> bool:
    """The run is closed, and this member's job is what it was closed for."""
    return closed is not None and closed.outcome != FAILED and closed.version in ("", str(worker.version))


def should_abort_wait(rules: Rules, worker: Worker, view: View) -> bool:
    """Return whether this member waits for peers that will not come, because its round is over."""
    closed, found = closed_marker(rules, view), find_document(rules, view)
    if closed is not None:
        return not may_finish(worker, closed)
    return found is not None and found[1].status == FINAL and round_number(rules, found[0]) != worker.version


def membership_status(rules: Rules, worker: Worker, view: View) -> MembershipStatus:
    """What a member learns from what is below ``run/``: ``waiting`` > 0 tells its agent to meet again."""
    closed = closed_marker(rules, view)
    if closed is not None and closed.outcome == FAILED:
        return MembershipStatus(1, True, NODE_FAILED)
    if worker.pc == "closed" or may_finish(worker, closed):
        return MembershipStatus(0, False, "")
    found = find_document(rules, view)
    if found is None or round_number(rules, found[0]) != worker.version:
        return _round_is_over(worker)
    now = found[1]
    if worker.id not in now.members[worker.rank : (worker.rank or 0) + 1]:
        return MembershipStatus(1, True, f"version {worker.version} is another one of this number: etcd was set back")
    return MembershipStatus(now.waiting, False, f"{count_nodes(now.waiting)} waiting to join" if now.waiting else "")


def _round_is_over(worker: Worker) -> MembershipStatus:
    return MembershipStatus(1, True, f"version {worker.version} is over: it has lost a member")


def watched_prefix(rules: Rules, worker: Worker) -> str:
    """Return the prefix that a member watches. Only rank 0 watches the other nodes' keys."""
    return root_prefix(rules) if worker.rank == 0 else run_prefix(rules)


def upkeep(rules: Rules, worker: Worker, view: View) -> Request | None:
    """What a member owes the others while its agent asks nothing, by what is within its ``horizon``. Refused or not:
    look again.

    Rank 0 ends its version if a member is lost, and tells the members how many want to be let in, if there is room. Who
    has become a part of a version in the making by a registration that came late leaves: the others would wait for it.
    """
    found = find_document(rules, view)
    if found is None or worker.pc != MEMBER:
        return None
    node, now = found
    if now.status != FINAL and worker.id in (now.leader, *now.members) and worker.lease is not None:
        return Revoke(worker.lease)
    if now.leader != worker.id:
        return None
    if lost_members(rules, view, now):
        return Txn(unchanged(node), (Delete(node.key),))
    late = set(candidates(rules, view, worker.id)) - set(now.members)
    waiting = len(late) if len(now.members) < rules.max_workers else 0
    if waiting == now.waiting or is_closed(rules, view):
        return None
    return rewrite(rules, worker, node, docs.set_waiting(now, waiting))


class Lease(NamedTuple):
    """A lease to keep alive: renewed well within ``ttl`` seconds."""

    name: str
    ttl: float


def leases(rules: Rules, worker: Worker) -> tuple[Lease, ...]:
    """What the worker must keep alive in this state: nothing any more, once it has seen the run closed."""
    return () if worker.lease is None or worker.pc == "closed" else (Lease(worker.lease, rules.keep_alive_ttl),)
