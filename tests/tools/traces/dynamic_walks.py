"""Random runs of the dynamic rendezvous's model, as its nodes would have recorded them."""

import random
from collections import defaultdict
from dataclasses import replace

from rallypoint.impl.core.trace import ASK, MEET
from rallypoint.impl.dynamic.trace import INDEXES_PER_STATE, Poll, Told
from rallypoint.model import relation
from rallypoint.model.dynamic import agent, system
from rallypoint.model.dynamic import worker as machine
from rallypoint.model.dynamic.store import Swap
from rallypoint.model.dynamic.system import Budget, Config
from rallypoint.model.dynamic.worker import MEMBER, Rules
from rallypoint.testing.traces.record import Attempt, Killed, MachinePosition, Met, Moved, Record

BUDGET = Budget(
    crashes=1, restarts=1, pauses=2, rejoins=6, finishes=3, failures=1, lost_replies=4, deadlines=1, lost_runs=2
)
WEIGHTS = {None: 1, "rejoins": 0.3, "restarts": 0.3, "lost_replies": 0.2, "failures": 0.005}


def walk(seed, kind=Rules, length=70):
    """Our rules, and the histories of nodes that follow rules of this kind. Their clocks say nothing."""
    choice = random.Random(seed)
    nodes, low, high = choice.choice([(2, 1, 2), (2, 2, 2), (3, 2, 2), (3, 2, 3), (3, 1, 2), (4, 2, 3)])
    config = Config(kind(low, high), nodes, BUDGET)
    state, index, histories = system.initial(config), 0, defaultdict(list)

    def add(node, item, *fields):
        histories[node].append(item(sum(isinstance(one, Record) for one in histories[node]), *fields))

    for worker in state.workers:
        add(worker.id, Attempt, worker)
    for _ in range(length):
        if (step := _drawn(config, state, choice)) is None:
            break
        if step.action == "LoseRun":
            index = 0
        elif isinstance(step.request, Swap) and step.request.seen == state.store.document:
            index = (index or choice.randrange(1, INDEXES_PER_STATE) * INDEXES_PER_STATE) + 1
        if step.slot is not None:
            after = step.state.workers[step.slot]
            for item in _recorded(step, state.workers[step.slot], after, index):
                add(after.id, *item)
        state = step.state
        asking = choice.choice(state.workers)
        view = system.full_view(state.store, asking)
        if asking.pc == MEMBER and machine.notice(config.rules, asking, view) == asking:
            told = Told(machine.membership_status(config.rules, asking, view).waiting, view)
            add(asking.id, Record, ASK, Poll(asking.version, bool(asking.then)), told, index)
    return Rules(low, high), list(histories.values())


def _drawn(config, state, choice):
    steps = list(relation.steps(config, state))
    costs = (None if step.state.left is state.left else relation.paid(state.left, step.state.left) for step in steps)
    return choice.choices(steps, [WEIGHTS.get(cost, 0.02) for cost in costs])[0] if steps else None


def _recorded(step, before, after, index):
    after = replace(after, pc=MEMBER) if after.pc in agent.HERE else after
    stand = MachinePosition(after.pc, after.version, after.rank)
    if step.action == "Crash":
        yield (Killed,)
    elif step.action == "Tend":
        yield Record, ASK, step.request, step.reply, index
    elif step.action == "LoseReply":
        yield Record, MEET, step.request, None, 0, None, after.id
    elif step.request is not None:
        yield Record, MEET, step.request, step.reply, index, stand, after.id, step.action
        if after.pc == MEMBER:
            yield Met, after.version, after.rank, after.world, after.address
    elif before.pc not in machine.TABLE and after.pc in machine.TABLE:
        yield Attempt, after
    elif before.pc in machine.TABLE and after != before:
        yield Moved, before.pc, stand, after.id
