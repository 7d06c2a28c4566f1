"""Random runs of the model as traces: what TLC's judge must accept, as many and as varied as one likes.

May live here: drawing runs, and what of them a recorder would have seen. Must not live here: judgement.
"""

from __future__ import annotations

import random

from rallypoint.model.etcd import system
from rallypoint.model.etcd.rules import Rules, upstream
from rallypoint.model.etcd.system import Budget, Config, Step
from rallypoint.model.etcd.variants import machine
from rallypoint.tla.tools.trace import Item, Trace

BUDGET = Budget(lost_replies=1, expiries=1, lost_leases=1, rejoins=2, closes=1, deadlines=1, early_wakes=1)
RARE = ("StartClosing", "LoseReply")
HIDDEN = ("ExpireKey", "LoseLease", "ExpireDocument", "LastCallOver", "Deadline", "SeeClosed")


def traces(count: int, length: int, seed: int) -> list[Trace]:
    """So many runs of two or three workers, ours and PyTorch's, until ``length`` things were recorded of each."""
    choice = random.Random(seed)
    sizes = [(2, 2, 2), (2, 1, 2), (3, 2, 3), (3, 1, 3)]
    found = []
    for _ in range(count):
        workers, lowest, highest = choice.choice(sizes)
        rules = Rules(lowest, highest)
        config = Config(upstream(rules) if choice.random() < 0.25 else rules, workers, BUDGET)
        found.append(_walk(config, length, choice))
    return found


def _walk(config: Config, length: int, choice: random.Random) -> Trace:
    state = system.initial(config)
    names = {worker.id: _name(worker.id) for worker in state.workers}
    items: list[Item] = []
    while len(items) < length:
        steps = [step for step in system.steps(config, state) if _is_recordable(config, state, step)]
        if not steps:
            break
        # Time passes rarely, or nobody would ever meet.
        weights = [0.02 if step.slot is None or step.action in HIDDEN + RARE else 1.0 for step in steps]
        step = choice.choices(steps, weights)[0]
        items.extend(_recorded(step))
        state = step.state
        names |= {worker.id: _name(worker.id) for worker in state.workers}
    return Trace(config.rules, items, names)


def _name(worker: str) -> tuple[int, int]:
    slot, attempt = worker.split(".")
    return int(slot), int(attempt)


def _is_recordable(config: Config, state: system.State, step: Step) -> bool:
    if step.action == "StartClosing":
        return step.slot is not None and state.workers[step.slot].pc == "create"
    if step.action == "WakeEarly":
        return config.rules.reread  # our client looks again by itself
    return step.action not in ("Outage", "Crash", "Restart", "LoseRun", "Succeed", "FailForGood", "CloseForAll")


def _recorded(step: Step) -> list[Item]:
    if step.slot is None or step.action in HIDDEN:
        return []
    after = step.state.workers[step.slot].pc
    if step.action in ("Rejoin", "StartClosing"):
        return [Item(step.slot, "attempt" if step.action == "Rejoin" else "close", after=after)]
    if step.action == "LoseReply":
        return [Item(step.slot, "lost", step.request)]
    meets = [Item(step.slot, "meet", step.request, step.reply, after=after)]
    if after == machine.MEMBER:
        member = step.state.workers[step.slot]
        meets.append(Item(step.slot, "met", met=(member.version or 0, member.rank or 0, member.world or 0)))
    return meets
