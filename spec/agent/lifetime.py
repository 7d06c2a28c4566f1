"""What must hold of the workers' lifetime, under the names that ``tla/agent/Lifetime.tla`` uses.

The statement of each invariant is its docstring. The claims in ``NEVER`` must be violated.
"""

from __future__ import annotations

from rallypoint.model.agent.lifetime.system import Config, State
from rallypoint.model.explorer import Check
from rallypoint.spec.liveness import Liveness


def type_ok(config: Config, state: State) -> bool:
    """The record has the latest doubt or none, and every duration is within its bounds."""
    world = state.store
    durations = world.waited, world.member_read.age, world.successor_read.age
    return (
        world.doubt in (0, world.written)
        and -config.kill_takes_s <= (world.deadline or 0) <= config.longest_s
        and 0 <= world.stop <= config.stop_s
        and all(0 <= seconds <= config.longest_s for seconds in durations)
    )


def guard_kills_first(config: Config, state: State) -> bool:
    """Once a successor has taken over, the member's workers do not run."""
    member, successor = state.workers
    return successor.pc != "started" or member.pc not in ("running", "unguarded")


def never_taken_over(config: Config, state: State) -> bool:
    """No successor ever takes over."""
    _, successor = state.workers
    return successor.pc != "started"


def never_outlives_agent(config: Config, state: State) -> bool:
    """The workers of a dead agent never have time left."""
    return state.store.agent != "dead" or (state.store.deadline or 0) <= 0


def never_unguarded(config: Config, state: State) -> bool:
    """No workers ever run without a guard."""
    member, _ = state.workers
    return member.pc != "unguarded"


INVARIANTS: dict[str, Check] = {"TypeOK": type_ok, "GuardKillsFirst": guard_kills_first}
NEVER: dict[str, Check] = {
    "NeverTakenOver": never_taken_over,
    "NeverOutlivesAgent": never_outlives_agent,
    "NeverUnguarded": never_unguarded,
}
LIVENESS: dict[str, Liveness] = {}
