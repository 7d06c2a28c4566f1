"""What the calls of a handler promise, under the names that ``tla/Calls.tla`` uses.

The statement of each property is its docstring. The claims in ``NEVER`` must be violated.
"""

from __future__ import annotations

from rallypoint.model.calls.machine import DEPARTURES, Kind
from rallypoint.model.calls.system import NO_CALL, TURNS, Config, Node, Pending, State
from rallypoint.model.explorer import ActionProperty, Check
from rallypoint.spec.liveness import Liveness


def _running_turns(state: State) -> list[Pending]:
    return [it for it in state.store.pending if it.pc != "none" and it.kind in TURNS]


def _ranked(state: State) -> list[Pending]:
    return [it for it in state.store.pending if it.caller == "ranked"]


def type_ok(config: Config, state: State) -> bool:
    """Each turn is a call that has not been answered, and no round is later than the run's."""
    world = state.store
    are_pending = set(world.calls.turns) <= {(it.kind, number) for number, it in enumerate(world.pending, 1)}
    return are_pending and max(world.node.round, *(it.round for it in world.pending)) <= world.run.round


def one_turn(config: Config, state: State) -> bool:
    """At most one join or departure runs."""
    return len(_running_turns(state)) <= 1


def answered_once(config: Config, state: State) -> bool:
    """No call is answered or started after its answer, or while its operation runs."""
    return not state.store.past.stray


def no_call_is_stuck(config: Config, state: State) -> bool:
    """A caller waits only for its operation or for a turn that runs, and a departure only for an interrupted join."""
    turns = _running_turns(state)
    is_blocked = any(it.kind is Kind.JOIN and not it.interrupted for it in turns)
    queued = (it for it in state.store.pending if it.caller == "waiting" and it.pc == "none")
    return all(it.kind in TURNS and turns and not (is_blocked and it.kind in DEPARTURES) for it in queued)


def newcomer_does_not_close(config: Config, state: State) -> bool:
    """A shutdown closes the run only if it was called on a member, or on a node that has neither joined nor left."""
    return all(it.entitled for it in state.store.pending if it.kind is Kind.SHUTDOWN and it.pc == "close")


def no_rank_after_departure(config: Config, state: State) -> bool:
    """A join returns no rank if a departure was called during it, or ``leave`` or ``shutdown`` before it."""
    return all(it.entitled for it in _ranked(state))


def departure_is_final(config: Config, state: State) -> bool:
    """Once ``leave`` or ``shutdown`` has returned, the node is never registered."""
    return not (state.store.past.departed and state.store.run.registered)


def no_unused_member(config: Config, state: State) -> bool:
    """The node is registered only while a caller has its rank, or waits for a join, a departure or a withdrawal."""
    world = state.store
    return (
        not world.run.registered
        or any(it.round == world.node.round for it in _ranked(state))
        or any(it.caller == "waiting" and it.kind in TURNS for it in world.pending)
    )


def rank_is_kept(config: Config, state: State) -> bool:
    """From its admission until its join ends, the node is a member of that round."""
    admitted = (it for it in state.store.pending if it.kind is Kind.JOIN and it.pc == "done")
    return all(state.store.node == Node("member", it.round) for it in admitted)


def round_is_kept(config: Config, state: State) -> bool:
    """The node never goes back behind a round in which a join has returned a rank."""
    return all(it.round <= state.store.node.round for it in _ranked(state))


def _has_polled(it: Pending) -> bool:
    return it.kind is Kind.POLL and it.caller == "waiting" and it.pc in ("done", "noticed")


def _may_answer_poll(config: Config, state: State) -> bool:
    return not state.store.calls.has_left and any(map(_has_polled, state.store.pending))


def poll_is_current(config: Config, before: State, action: str, after: State) -> bool:
    """No poll answers about an older round than a join that has returned. After ``leave``, its answer is fixed."""
    calls = zip(before.store.pending, after.store.pending, strict=True)
    answered = [it for it, then in calls if _has_polled(it) and then == NO_CALL and action != "Fork"]
    return all(join.round <= poll.round for poll in answered for join in _ranked(before))


def never_three_overlap(config: Config, state: State) -> bool:
    """A join, a poll and a shutdown are never in progress at once."""
    waiting = {it.kind for it in state.store.pending if it.caller == "waiting"}
    return not {Kind.JOIN, Kind.POLL, Kind.SHUTDOWN} <= waiting


INVARIANTS: dict[str, Check] = {
    "TypeOK": type_ok,
    "OneTurn": one_turn,
    "AnsweredOnce": answered_once,
    "NoCallIsStuck": no_call_is_stuck,
    "NewcomerDoesNotClose": newcomer_does_not_close,
    "NoRankAfterDeparture": no_rank_after_departure,
    "DepartureIsFinal": departure_is_final,
    "NoUnusedMember": no_unused_member,
    "RankIsKept": rank_is_kept,
    "RoundIsKept": round_is_kept,
}
ACTION_PROPERTIES = {"PollIsCurrent": ActionProperty(poll_is_current, _may_answer_poll)}
NEVER: dict[str, Check] = {"NeverThreeOverlap": never_three_overlap}
LIVENESS: dict[str, Liveness] = {}
