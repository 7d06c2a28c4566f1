"""Describes the model of the workers' lifetime. Its state says what a read has found, so its steps need no text."""

from __future__ import annotations

from rallypoint.model.agent.lifetime.system import Config, State

HEADINGS = ("node", "clock", "state after it")


def state_text(config: Config, state: State) -> str:
    world, (member, _) = state.store, state.workers
    parts = [f"doubt {world.doubt}" if world.doubt else "no doubt", f"workers {member.pc}"]
    if world.agent != "acting":
        parts.append(f"agent {world.agent}")
    if world.deadline is not None:
        parts.append(f"deadline in {world.deadline} s")
    if world.watched:
        parts.append(f"doubt {world.watched} known for {world.waited + world.successor_read.age} s")
    return ", ".join(parts)
