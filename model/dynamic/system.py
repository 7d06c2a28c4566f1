"""A dynamic rendezvous, its nodes, their agents and faults as one labelled transition relation.

May live here: which steps exist and what each costs. Must not live here: what a node decides (``worker.py``), what
the store answers (``store.py``), or how states are searched (``explorer.py``).

A node's step is atomic at its request. A lost reply is the same request carried out with the node left where it is, so
that it repeats it. Every fault has a budget, so the relation is finite.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Any, NamedTuple

from rallypoint.model.dynamic import agent, batch, pytorch
from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic import store as stores
from rallypoint.model.dynamic import worker as machine
from rallypoint.model.dynamic.store import GONE, HUNG, Store, View, views
from rallypoint.model.dynamic.worker import MEMBER, Rules, Worker
from rallypoint.model.relation import Event, Move, Step, held_keys, slot_of, steps

__all__ = ["Event", "Move", "Step", "held_keys", "steps"]
__all__ += ["environment", "initial", "leased", "moves", "remember"]


@dataclass(frozen=True, slots=True)
class Budget:
    """How many of each fault or free choice a run may contain.

    ``pauses``: a node does nothing, and sends no heartbeat, for longer than others wait for one. ``rejoins``: a member
    meets again, because its workers have failed or because it is told to. ``finishes``: the workers of a node succeed;
    ``failures``: they fail for good. ``deadlines``: a node gives up, or its agent is stopped. ``lost_runs``: the store
    forgets everything; ``hangs``: it answers nobody for a while.
    """

    crashes: int = 0
    restarts: int = 0
    pauses: int = 0
    rejoins: int = 0
    finishes: int = 0
    failures: int = 0
    lost_replies: int = 0
    deadlines: int = 0
    lost_runs: int = 0
    hangs: int = 0


@dataclass(frozen=True, slots=True)
class Config:
    """One bounded system. ``theirs``: the slots of plain nodes, with PyTorch's own handler. ``sharing``: as of
    ``pytorch.Rules``. ``host``: the slot whose process serves the store, if any. ``others``: slots that were started
    with ``other_bounds``. ``batches``: a node that enters or leaves may take any of the first processes along."""

    rules: Rules
    workers: int
    budget: Budget
    theirs: tuple[int, ...] = ()
    sharing: bool = True
    host: tuple[int, ...] = ()
    others: tuple[int, ...] = ()
    other_bounds: tuple[int, int] = (1, 1)
    batches: bool = False


@dataclass(frozen=True, slots=True)
class History:
    """What has happened: a round got its address without the confirmation of a node of ours that is in it; a closed run
    was opened again, or got a complete round; a round got its address from a node that the document did not name."""

    unconfirmed: bool = False
    reopened: bool = False
    stray: bool = False


class State(NamedTuple):
    store: Store
    workers: tuple[Worker, ...]
    left: Budget
    history: History


def initial(config: Config) -> State:
    """Nobody has come yet."""
    names = (f"{slot}.0" + docs.PYTORCH_SUFFIX * (slot in config.theirs) for slot in range(config.workers))
    workers = tuple(machine_of(name).fresh(name) for name in names)
    return State(Store(), workers, config.budget, History())


def next_id(worker: Worker) -> str:
    """The id of the next process in the same slot."""
    slot, process = worker.id.removesuffix(docs.PYTORCH_SUFFIX).split(".")
    return f"{slot}.{int(process) + 1}" + docs.PYTORCH_SUFFIX * docs.is_pytorch_node(worker.id)


def machine_of(name: str) -> Any:
    """The module that decides for this node."""
    return pytorch if docs.is_pytorch_node(name) else machine


def rules_of(config: Config, worker: Worker) -> Any:
    """The parameters of this node's machine."""
    rules = config.rules
    if config.others and slot_of(worker) in config.others:
        rules = replace(rules, min_workers=config.other_bounds[0], max_workers=config.other_bounds[1])
    return (
        pytorch.Rules(rules.min_workers, rules.max_workers, config.sharing)
        if docs.is_pytorch_node(worker.id)
        else rules
    )


def is_alive(worker: Worker) -> bool:
    """The node takes part, or tries to."""
    return worker.pc == MEMBER or worker.pc not in machine_of(worker.id).ENDED


def moves(config: Config, store: Store, worker: Worker) -> tuple[Move, ...]:
    """All steps of one node on this store, whatever the budget. The store ends with the process of its host."""
    its, rules, is_host = machine_of(worker.id), rules_of(config, worker), slot_of(worker) in config.host
    if worker.pc == "crashed":
        return (Move("Restart", Store() if is_host else store, its.fresh(next_id(worker)), "restarts"),)
    crash = Move("Crash", Store(away=GONE) if is_host else _silenced(store, worker.id), its.crash(worker), "crashes")
    if not is_alive(worker):
        return (*(_ended_moves(rules, store, worker) if its is machine else ()), *((crash,) if is_host else ()))
    if worker.id in store.silent:
        awake = tuple(node for node in store.silent if node != worker.id)
        return (Move("Resume", store._replace(silent=awake), worker),)
    found = list((_member_moves if worker.pc in agent.HERE else _joining_moves)(its, rules, store, worker))
    if config.batches and its is machine:
        found.extend(_batch_moves(config, rules, store, worker))
    if its is machine or pytorch.has_deadline(worker):
        late = its.deadline(rules, worker)
        found.append(Move("TimeOut", store if is_alive(late) else _silenced(store, worker.id), late, "deadlines"))
    return (*found, crash)


def _silenced(store: Store, node: str) -> Store:
    return store._replace(silent=tuple(sorted({*store.silent, node} & {*store.document.beating})))


def _ended_moves(rules: Rules, store: Store, worker: Worker) -> Iterator[Move]:
    """Whose time was up may try again, as a spare always does."""
    if worker.pc == "timed_out":
        yield Move("Rejoin", store, machine.reenter(rules, worker, worker.id), "rejoins")
    if (after := rules.leave(worker)) != worker:
        yield Move("CloseForAll", store, after)


def full_view(store: Store, worker: Worker) -> View:
    """What a node knows in the end: it takes all those for lost whose heartbeats have stopped."""
    return next(views(store, worker.id, None))


def _member_moves(its: Any, rules: Any, store: Store, worker: Worker) -> Iterator[Move]:
    view, member = full_view(store, worker), replace(worker, pc=MEMBER)
    should_abort = its is machine and (bool(store.away) or machine.should_abort_wait(rules, member, view))
    yield from agent.moves(its, rules, store, worker, should_abort)
    if store.away:
        return
    if its is machine and (noticed := machine.notice(rules, worker, view)) != worker:
        yield Move("SeeClosed", store, noticed)
    request = its.upkeep(rules, member, view)
    if request is not None:
        after, reply = stores.apply(store, request, view)
        yield Move("Tend", after, worker, None, request, reply)


def _joining_moves(its: Any, rules: Any, store: Store, worker: Worker) -> Iterator[Move]:
    if its.owns_last_call(rules, worker):
        yield Move("LastCallOver", store, its.last_call_over(worker))
    if its is machine and machine.awaits_others(worker):
        yield Move("OthersStay", store, machine.others_stay(rules, worker))
    if store.away:
        return
    if worker.pc == "publish" and not worker.address:
        worker = machine.addressed(worker, f"{worker.id}@{worker.version}")
    request, action = its.want(rules, worker), its.action(worker)
    for view in views(store, worker.id, worker.seen):
        if stores.enabled(store, request, view):
            after, reply = stores.apply(store, request, view)
            yield Move(action, *agent.arrived(after, its.step(rules, worker, reply)), None, request, reply)
    if isinstance(request, stores.WRITES):
        after, _ = stores.apply(store, request, View(store.document))
        yield Move("LoseReply", after, worker, "lost_replies", request)


def _batch_moves(config: Config, rules: Rules, store: Store, worker: Worker) -> Iterator[Move]:
    """Safety must not depend on who is on the list, so the others need not even have asked.

    The writer stays where it is, as after a lost reply, and so a batch draws on that budget.
    """
    if store.away or not batch.may_batch(worker) or worker.seen != View(store.document):
        return
    mine = slot_of(worker)
    alike = (slot for slot in range(config.workers) if (slot in config.others) == (mine in config.others))
    others = [f"{slot}.0" for slot in alike if slot != mine and slot not in config.theirs]
    for count in range(1, len(others) + 1):
        for nodes in combinations(others, count):
            request = stores.Swap(store.document, batch.apply_batch(rules, store.document, (worker.id, *nodes)))
            after, reply = stores.apply(store, request, worker.seen)
            yield Move("Batch", after, worker, "lost_replies", request, reply)


def node_at(address: str) -> str:
    """Who serves there. An address of this system is NODE@ROUND."""
    return address.partition("@")[0]


def reason(config: Config, worker: Worker) -> str:
    """What the node waits for, or its agent."""
    said: str = agent.WAITS.get(worker.pc) or machine_of(worker.id).reason(rules_of(config, worker), worker)
    return said


def told(config: Config, state: State, worker: Worker) -> bool:
    """What ``num_nodes_waiting() > 0`` says to a member."""
    standing = machine_of(worker.id).membership_status(rules_of(config, worker), worker, full_view(state.store, worker))
    return bool(standing.waiting > 0)


def leased(config: Config, worker: Worker) -> tuple[str, ...]:
    """The nodes for which this one sends heartbeats: itself, as long as it takes part or tries to."""
    return (worker.id,) if is_alive(worker) else ()


def environment(rules: Rules, store: Store, held: frozenset[str]) -> tuple[Event, ...]:
    """All steps that no node takes on this store, whatever the budget. ``held``: what ``held_keys`` says."""
    if store.away:
        return (Event("AnswerAgain", store._replace(away=""), None),) if store.away == HUNG else ()
    awake = (node for node in store.document.beating if node in held and node not in store.silent)
    found = [Event("Pause", _silenced(store, node), "pauses", node) for node in awake]
    found.append(Event("Hang", store._replace(away=HUNG), "hangs"))
    return tuple(found) if store == Store() else (*found, Event("LoseRun", Store(), "lost_runs"))


def remember(rules: Rules, history: History, before: Store, after: Store) -> History:
    """The history after a step."""
    old, new = before.document, after.document
    completed = new.complete and (not old.complete or old.round != new.round)
    published = [one for one in after.rounds if one.address != before.of_round(one.number).address]
    return History(
        history.unconfirmed
        or any(not docs.is_pytorch_node(node_at(one.address)) and not _all_confirmed(old, one) for one in published),
        history.reopened or (old.closed and new != docs.NOTHING and (completed or not new.closed)),
        history.stray or any(node_at(one.address) not in old.beating for one in published),
    )


def _all_confirmed(document: docs.Document, one: stores.Round) -> bool:
    """All nodes of ours but rank 0 have confirmed the round, as far as they are still in it."""
    return one.number != document.round or all(
        rank == 0 or rank in one.confirmed or docs.is_pytorch_node(node) for node, rank in document.participants
    )
