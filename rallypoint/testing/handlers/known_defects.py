"""Recognizes the known defects of PyTorch's handlers by the invariant that breaks, and by what has led to that."""

from __future__ import annotations

from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers.history import HandlerHistory
from rallypoint.testing.handlers.node import HandlerNode

ALWAYS = "always"
OF_ETCD = (
    ("NoFatalRace", "L-L", "lost reply to PUT version_counter"),
    ("NoFatalRace", "L-A", "state lost"),
    ("NoFatalRace", "L-O", "overtaken"),
    ("FinalAllConfirmed", "L-K", "lost reply to confirm"),
    ("JoinOnce", "L-J", "lost reply to join"),
    ("JoinOnce", "L-J", "lost reply to freeze"),
    ("JoinOnce", "L-X", "disconnected"),
    ("CountMatchesWaiters", "L-B", "dead waiter"),
    ("CountMatchesWaiters", "L-M", "lost reply to announce"),
    ("CountMatchesWaiters", "L-C", "disconnected"),
    ("VersionNeverReused", "L-A", "state lost"),
    ("RankUnique", "L-A", "state lost"),
    ("Told", "L-A", "state lost"),
    ("Told", "R13", "lost member"),
    ("Told", "L-W", ALWAYS),
    ("LeaseKept", "L-V", "restarted"),
    ("ToldForNothing", "L-V", "round disconnected"),
    ("ClosingCloses", "L-D", "state absent"),
    ("ClosedExpires", "L-E", ALWAYS),
    ("OnlyDocumented", "L-F", "disconnected"),
)
"""Each row has an invariant, the id of a defect, and the circumstance in which it is the cause. The first counts."""
OF_DYNAMIC = (
    ("OnlyDocumented", "D-A", "stale address without a cut"),
    ("Told", "D-A", "stale address"),  # A node that waits for a TCPStore sends no heartbeat.
    ("OneAddress", "D-B", "state kept"),
    ("Told", "D-E", "state lost"),
    ("Told", "D-K", "lost member"),
)


def find_defects(history: HandlerHistory, invariant: str, node: HandlerNode, event: on.HandlerEvent) -> list[str]:
    """Return the defects that can explain a violation for which this node is responsible."""
    store, has_restarted, is_lost = history.store, history.has_store_restarted(), bool(history.of(on.StateLost))
    current = history.joins_of(store.round)
    earlier = {(join.host, join.port) for join in history.of(on.Joined) if join not in current}
    is_stale = any(it.rank == 0 and (it.host, it.port) in earlier and len(current) < it.world_size for it in current)
    creations = history.state_writes("create")
    published = [it.time for it in history.state_writes("publish") if creations and it.time < creations[-1].time]
    members = event.members if isinstance(event, on.RoundWatched) else ()
    writes = history.of(on.Wrote, node, node.join.time if node.join else 0)
    circumstances = {
        ALWAYS: True,
        "state lost": is_lost,
        "state kept": not is_lost,
        "state absent": store.status == on.ABSENT,
        "restarted": has_restarted,
        "disconnected": has_restarted or node.cuts,
        "round disconnected": members and (has_restarted or any(member.cuts for member in members)),
        "dead waiter": not isinstance(event, on.Wrote) and len(history.living) < len(history.nodes),
        "lost member": node.member and node.member.round == store.round,
        "overtaken": any(it.node is not node and it.time > max(published, default=0) for it in creations),
        "stale address": is_stale,
        "stale address without a cut": is_stale and not node.cuts,
        **{f"lost reply to {write.purpose}": True for write in writes if write.is_reply_lost},
    }
    rows = history.protocol.known_defects
    return [defect for broken, defect, cause in rows if broken == invariant and circumstances.get(cause)]
