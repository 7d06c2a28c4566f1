"""What must hold when workers hand over their state, under the names that ``tla/Handover.tla`` uses.

The statement of each invariant is its docstring. The claims in ``NEVER`` must be violated.
"""

from __future__ import annotations

from rallypoint.model.explorer import Check
from rallypoint.model.handover.system import Config, State, Worker, World, age
from rallypoint.model.workers.handover import FRESH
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
    """Outside a commit, a worker trains with or offers only the state of a new process, or one that a vote allowed."""
    world = state.store
    holders = (each for each in world.workers if each.pc in ("ready", "voted") or each.version != FRESH)
    return all(each.pc == "changing" or len(each.state) == 1 or each.state in world.committed for each in holders)


def latest_state_wins(config: Config, state: State) -> bool:
    """No member trains with an older state than any member has brought along."""
    return all(age(worker.state) >= state.store.floor for worker in _training(state.store))


def last_copy_stays(config: Config, state: State) -> bool:
    """Unless a worker has crashed, a member holds the round's state or a later one, or is changing it."""
    world = state.store
    members = [world.workers[slot] for slot in world.members]
    is_held = any(each.pc == "changing" or age(each.state) >= world.floor for each in members)
    return is_held or not members or state.left.crashes < config.budget.crashes


def never_overruled(config: Config, state: State) -> bool:
    """No worker ever gives up a state with more steps than the one that it gets."""
    return all(each.pc != "copying" or len(each.state) <= len(each.source_state) for each in state.store.workers)


INVARIANTS: dict[str, Check] = {
    "TypeOK": type_ok,
    "MembersAgree": members_agree,
    "StateWasCommitted": state_was_committed,
    "LatestStateWins": latest_state_wins,
    "LastCopyStays": last_copy_stays,
}
NEVER: dict[str, Check] = {"NeverOverruled": never_overruled}
LIVENESS: dict[str, Liveness] = {}
