"""A dynamic rendezvous when time is fair: what happens by itself, in which order, and whose steps cannot be put off.

May live here: which steps of ``system.steps`` remain, and who owes them. Must not live here: what must come to pass.
"""

from __future__ import annotations

from collections.abc import Iterator

from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic import system
from rallypoint.model.dynamic.system import Config, State, Step
from rallypoint.model.dynamic.worker import MEMBER, Worker

TIMED = {"LastCallOver": "LastCallEnds", "OthersStay": "OthersHaveStayed"}
"""Steps that take long against a request, and their names when time is fair."""
STORE = -1
"""Who owes it that a store which hangs answers again."""


def has_not_started(state: State, worker: Worker) -> bool:
    """The node has not come yet."""
    return worker.id not in state.store.document.beating and worker == system.machine_of(worker.id).fresh(worker.id)


def max_round(config: Config) -> int:
    """The highest number of a round for which there is a reason: each node that comes, comes back, or goes."""
    left = config.budget
    comes = config.workers - 1 + left.restarts + left.pauses
    return comes + left.crashes + left.pauses + left.rejoins + left.deadlines + left.lost_runs + left.hangs


def steps(config: Config, state: State, ttls: bool) -> Iterator[tuple[int | None, Step]]:
    """Each transition with the slot that owes it; None: a fault, or a choice, as that of a node to come.

    A last call ends only while nobody has anything to do; without ``ttls`` no other than that of the first round ends.
    Where even that does not help, the waits of plain nodes time out. An agent that is told to meet again does so; it is
    stopped after ``most_rounds``, so that a run that starts rounds for ever can be seen.
    """
    possible = list(system.steps(config, state))
    for slot, worker in enumerate(state.workers):
        if (
            worker.pc == MEMBER
            and not (state.store.away or worker.id in state.store.silent)
            and system.told(config, state, worker)
            and state.store.document.round <= max_round(config)
        ):
            again = system.machine_of(worker.id).reenter(system.rules_of(config, worker), worker, worker.id)
            workers = (*state.workers[:slot], again, *state.workers[slot + 1 :])
            possible.append(Step("MeetAgain", slot, state._replace(workers=workers)))
    owed = [(_owed_by(state, step), step) for step in possible if step.action not in TIMED]
    yield from owed
    if any(who is not None for who, _ in owed):
        return
    timed = [step for step in possible if step.action in TIMED and (ttls or not state.store.document.round)]
    yield from ((step.slot, step._replace(action=TIMED[step.action])) for step in timed)
    if not timed:
        yield from _pytorch_timeouts(config, state)


def _owed_by(state: State, step: Step) -> int | None:
    if step.state.left != state.left:
        return None
    if step.slot is None:
        return STORE
    return None if has_not_started(state, state.workers[step.slot]) else step.slot


def _pytorch_timeouts(config: Config, state: State) -> Iterator[tuple[int | None, Step]]:
    """The waits of plain nodes that time out. A spare waits for ever."""
    for slot, worker in enumerate(state.workers):
        plain = (
            docs.is_pytorch_node(worker.id)
            and worker.id not in state.store.document.spares
            and not has_not_started(state, worker)
        )
        for move in system.moves(config, state.store, worker) if plain else ():
            if move.action == "TimeOut":
                workers = (*state.workers[:slot], move.worker, *state.workers[slot + 1 :])
                yield slot, Step("TimesOut", slot, state._replace(workers=workers))
