"""What must hold when workers hand over their state, under the names that ``tla/training/Handover.tla`` uses.

The statement of each invariant is its docstring. The claims in ``NEVER`` must be violated.
"""

from __future__ import annotations

from rallypoint.model.explorer import Check
from rallypoint.model.training.handover.plan import FRESH
from rallypoint.model.training.handover.system import CALL, Config, State, Worker, World, age, is_call_due
from rallypoint.spec.liveness import Liveness


def _training(world: World) -> list[Worker]:
    members = (world.workers[slot] for slot in world.members)
    return [worker for worker in members if worker.round == world.latest and worker.pc == "ready"]


def type_ok(config: Config, state: State) -> bool:
    """A worker is in a round that has begun, unless it is parked."""
    world = state.store
    return world.number <= world.latest and all(
        worker.round <= world.latest and (worker.pc == "parked") == (worker.round == 0) for worker in world.workers
    )


def members_agree(config: Config, state: State) -> bool:
    """Whenever the members of a round can take a step together, they hold the same state."""
    training = _training(state.store)
    return len(training) < len(state.store.members) or len({worker.state for worker in training}) <= 1


def state_was_committed(config: Config, state: State) -> bool:
    """Outside a commit and after_step, a worker uses or offers only a new state, or one that a vote allowed."""
    world = state.store
    holders = (each for each in world.workers if each.pc in ("ready", "voted") or each.version != FRESH)
    states = (each.state for each in holders if each.pc not in ("changing", "called"))
    return all(len(each) == 1 or each in world.committed for each in states)


def latest_state_wins(config: Config, state: State) -> bool:
    """No member trains with an older state than any member has brought along."""
    return all(age(worker.state) >= state.store.floor for worker in _training(state.store))


def after_step_once(config: Config, state: State) -> bool:
    """A member that may take a step has the result of exactly one call of after_step for each commit."""
    histories = (worker.state[1:] for worker in _training(state.store) if not is_call_due(worker.mark))
    calls = ([change > CALL for change in history] for history in histories)
    return not config.has_after_step or all(each == [False, True] * (len(each) // 2) for each in calls)


def last_copy_stays(config: Config, state: State) -> bool:
    """The members lose the round's state only if its last holder crashes or doubts it, whatever has happened before."""
    return state.store.loss in ("", "Crash", "GiveUp")


def never_given_up(config: Config, state: State) -> bool:
    """The last holder of a round's state never gives it up."""
    return state.store.loss != "GiveUp"


def never_overruled(config: Config, state: State) -> bool:
    """No worker ever gives up a state with more steps than the one that it gets."""
    return all(each.pc != "copying" or len(each.state) <= len(each.source_state) for each in state.store.workers)


INVARIANTS: dict[str, Check] = {
    "TypeOK": type_ok,
    "MembersAgree": members_agree,
    "StateWasCommitted": state_was_committed,
    "LatestStateWins": latest_state_wins,
    "AfterStepOnce": after_step_once,
    "LastCopyStays": last_copy_stays,
}
NEVER: dict[str, Check] = {"NeverGivenUp": never_given_up, "NeverOverruled": never_overruled}
LIVENESS: dict[str, Liveness] = {}
