"""Turns random runs of the etcd v2 model into traces. TLC must accept all of them, which tests its validation."""

from __future__ import annotations

import random

from rallypoint.model.etcd import system
from rallypoint.model.etcd.rules import Rules, upstream
from rallypoint.model.etcd.system import Budget, Config, Step
from rallypoint.model.etcd.variants import machine
from rallypoint.tla.tools.trace import Item, Trace

BUDGET = Budget(lost_replies=1, delays=2, expiries=1, lost_leases=1, rejoins=2, closes=1, deadlines=1, early_wakes=1)
UNANSWERED = ("LoseReply", "Delay")
RARE = ("StartClosing", *UNANSWERED)
HIDDEN = ("ExpireKey", "LoseLease", "ExpireDocument", "LastCallOver", "Deadline", "SeeClosed")
"""The actions that leave nothing in a trace."""


def traces(count: int, length: int, seed: int) -> list[Trace]:
    """Return ``count`` traces of about ``length`` items each. They have two or three nodes, ours or PyTorch's."""
    rng = random.Random(seed)
    sizes = [(2, 2, 2), (2, 1, 2), (3, 2, 3), (3, 1, 3)]
    found = []
    for _ in range(count):
        workers, min_nodes, max_nodes = rng.choice(sizes)
        rules = Rules(min_nodes, max_nodes)
        config = Config(upstream(rules) if rng.random() < 0.25 else rules, workers, BUDGET)
        found.append(_walk(config, length, rng))
    return found


def _walk(config: Config, length: int, rng: random.Random) -> Trace:
    state = system.initial(config)
    names = {worker.id: _name(worker.id) for worker in state.workers}
    items: list[Item] = []
    while len(items) < length:
        steps = [step for step in system.steps(config, state) if _is_recordable(config, state, step)]
        if not steps:
            break
        # Timers and faults must be rare, or no rendezvous would ever complete.
        weights = [0.02 if step.slot is None or step.action in HIDDEN + RARE else 1.0 for step in steps]
        step = rng.choices(steps, weights)[0]
        items.extend(_recorded(step))
        state = step.state
        names |= {worker.id: _name(worker.id) for worker in state.workers}
    return Trace(config.rules, items, names)


def _name(worker: str) -> tuple[int, int]:
    slot, attempt = worker.split(".")
    return int(slot), int(attempt)


def _is_recordable(config: Config, state: system.State, step: Step) -> bool:
    """Return whether a trace can represent this step."""
    if step.action == "StartClosing":
        return step.slot is not None and state.workers[step.slot].pc == "create"
    if step.action == "WakeEarly":
        return config.rules.reread  # Our client repeats the wait without telling the machine.
    return step.action not in ("Outage", "Crash", "Restart", "LoseRun", "Succeed", "FailForGood", "CloseForAll")


def _recorded(step: Step) -> list[Item]:
    """Return the items that a node would record for this step."""
    if step.slot is None or step.action in HIDDEN:
        return []
    after = step.state.workers[step.slot].pc
    if step.action in ("Rejoin", "StartClosing"):
        return [Item(step.slot, "attempt" if step.action == "Rejoin" else "close", after=after)]
    if step.action in UNANSWERED:
        return [Item(step.slot, "lost", step.request)]
    items = [Item(step.slot, "meet", step.request, step.reply, after=after)]
    if after == machine.MEMBER:
        member = step.state.workers[step.slot]
        items.append(Item(step.slot, "met", met=(member.version or 0, member.rank or 0, member.world or 0)))
    return items
