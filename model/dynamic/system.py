"""The dynamic rendezvous as a labelled transition relation: the store, the nodes, their agents, and the faults.

This module says which steps are possible in a state. It asks ``worker.py`` or ``pytorch.py`` what a node decides, and
``store.py`` what the store replies. ``model/explorer.py`` searches the result. Every fault has a budget, so there are
finitely many states.

One step is one request: the store applies it, and the node sees the reply. When a reply is lost, the store applies the
request but the node stays in its state, and therefore repeats it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Any, NamedTuple

from rallypoint.model.core.run import with_shutdown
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
    """How often each fault or free choice may still occur."""

    crashes: int = 0
    """A node's process dies."""
    restarts: int = 0
    """A node that has crashed starts again."""
    pauses: int = 0
    """A node stops, and sends no heartbeat, for so long that the others find it lost."""
    rejoins: int = 0
    """A member joins again, because its workers have failed or because it is told to."""
    finishes: int = 0
    """The workers of a node succeed."""
    failures: int = 0
    """The workers of a node fail, and have no restart left."""
    lost_replies: int = 0
    """The store applies a write, but its reply is lost."""
    deadlines: int = 0
    """A node times out, or its agent is stopped."""
    lost_runs: int = 0
    """The store loses all its data."""
    hangs: int = 0
    """The store answers nobody for a while."""


@dataclass(frozen=True, slots=True)
class Config:
    """One bounded system to explore."""

    rules: Rules
    workers: int
    """The number of nodes. Each has a *slot*, from 0 on, which it keeps when it restarts."""
    budget: Budget
    theirs: tuple[int, ...] = ()
    """The slots of the nodes that run PyTorch's handler."""
    sharing: bool = True
    """The value of ``pytorch.Rules.sharing`` for these nodes."""
    host: tuple[int, ...] = ()
    """The slot of the node whose process serves the store. It is empty if the store is a separate server."""
    others: tuple[int, ...] = ()
    """The slots of the nodes that were started with ``other_bounds``."""
    other_bounds: tuple[int, int] = (1, 1)
    """The minimum and maximum of these nodes."""
    batches: bool = False
    """Whether a node that enters or leaves may also write for other nodes (``batch.py``)."""


@dataclass(frozen=True, slots=True)
class History:
    """What the properties in ``spec/dynamic.py`` need to know about the past."""

    unconfirmed: bool = False
    """Whether our rank 0 published an address before all our other participants had confirmed."""
    reopened: bool = False
    """Whether a closed run was opened again, or completed a round."""
    stray: bool = False
    """Whether a node that the shared state did not list published an address."""


class State(NamedTuple):
    """One state of the whole system."""

    store: Store
    workers: tuple[Worker, ...]
    """The nodes, by slot."""
    left: Budget
    """What is left of the budget."""
    history: History


def initial(config: Config) -> State:
    """Return the state in which the store is empty and no node has done anything."""
    names = (_node_id(slot, 0, is_pytorch=slot in config.theirs) for slot in range(config.workers))
    workers = tuple(machine_of(name).fresh(name) for name in names)
    return State(Store(), workers, config.budget, History())


# TLA+: none
def _node_id(slot: int, incarnation: int, *, is_pytorch: bool) -> str:
    suffix = docs.PYTORCH_SUFFIX if is_pytorch else ""
    return f"{slot}.{incarnation}{suffix}"


def next_id(worker: Worker) -> str:
    """Return the id that the node has after a restart."""
    slot, incarnation = worker.id.removesuffix(docs.PYTORCH_SUFFIX).split(".")
    return _node_id(int(slot), int(incarnation) + 1, is_pytorch=docs.is_pytorch_node(worker.id))


def machine_of(name: str) -> Any:
    """Return the module that makes this node's decisions."""
    return pytorch if docs.is_pytorch_node(name) else machine


def rules_of(config: Config, worker: Worker) -> Any:
    """Return the parameters with which this node was started, in the class that its state machine takes."""
    rules = config.rules
    if config.others and slot_of(worker) in config.others:
        min_nodes, max_nodes = config.other_bounds
        rules = replace(rules, min_workers=min_nodes, max_workers=max_nodes)
    if docs.is_pytorch_node(worker.id):
        return pytorch.Rules(rules.min_workers, rules.max_workers, config.sharing)
    return rules


def is_alive(worker: Worker) -> bool:
    """Return whether the node is a member or tries to become one."""
    return worker.pc == MEMBER or worker.pc not in machine_of(worker.id).ENDED


def moves(config: Config, store: Store, worker: Worker) -> tuple[Move, ...]:
    """Return all steps that one node can take on this store. The caller checks the budget."""
    handler = machine_of(worker.id)
    rules = rules_of(config, worker)
    is_ours = handler is machine
    is_host = slot_of(worker) in config.host  # The store exits with its host, and comes back empty.
    if worker.pc == "crashed":
        return (Move("Restart", Store() if is_host else store, handler.fresh(next_id(worker)), cost="restarts"),)
    after_crash = Store(away=GONE) if is_host else _silenced(store, worker.id)
    crash = Move("Crash", after_crash, handler.crash(worker), cost="crashes")
    if not is_alive(worker):
        possible = list(_ended_moves(rules, store, worker)) if is_ours else []
        return (*possible, crash) if is_host else tuple(possible)
    if worker.id in store.silent:
        still_silent = tuple(node for node in store.silent if node != worker.id)
        return (Move("Resume", store._replace(silent=still_silent), worker),)

    if worker.pc in agent.HERE:
        possible = list(_member_moves(handler, rules, store, worker))
    else:
        possible = list(_joining_moves(handler, rules, store, worker))
    if config.batches and is_ours:
        possible.extend(_batch_moves(config, rules, store, worker))
    if is_ours or pytorch.has_deadline(worker):
        timed_out = handler.deadline(rules, worker)
        after_timeout = store if is_alive(timed_out) else _silenced(store, worker.id)
        possible.append(Move("TimeOut", after_timeout, timed_out, cost="deadlines"))
    return (*possible, crash)


def _silenced(store: Store, node: str) -> Store:
    """Return the store after a node's heartbeat has stopped. That matters only if the shared state lists the node."""
    return store._replace(silent=tuple(sorted({*store.silent, node} & {*store.document.beating})))


def _ended_moves(rules: Rules, store: Store, worker: Worker) -> Iterator[Move]:
    """Yield the steps of our node after its attempt has ended. After a timeout it may try again, as a standby does."""
    if worker.pc == "timed_out":
        yield Move("Rejoin", store, machine.reenter(rules, worker, worker.id), cost="rejoins")
    if (after := rules.leave(worker)) != worker:
        yield Move("CloseForAll", store, after)


def full_view(store: Store, worker: Worker) -> View:
    """Return the view that a node has eventually, in which all silent nodes are lost."""
    return next(views(store, worker.id, None))


def _member_moves(handler: Any, rules: Any, store: Store, worker: Worker) -> Iterator[Move]:
    """Yield the steps of a member: those of its agent, seeing the run closed, and its ``upkeep``."""
    view = full_view(store, worker)
    member = replace(worker, pc=MEMBER)
    is_ours = handler is machine
    should_abort = is_ours and (bool(store.away) or machine.should_abort_wait(rules, member, view))
    yield from agent.moves(handler, rules, store, worker, should_abort)
    if store.away:
        return
    if is_ours and (noticed := machine.notice(rules, worker, view)) != worker:
        yield Move("SeeClosed", store, noticed)
    request = handler.upkeep(rules, member, view)
    if request is not None:
        after, reply = stores.apply(store, request, view)
        yield Move("Tend", after, worker, request=request, reply=reply)


def _joining_moves(handler: Any, rules: Any, store: Store, worker: Worker) -> Iterator[Move]:
    """Yield the steps of a node that has a request to send: its timers, the request in each view, and a lost reply."""
    if handler.owns_last_call(rules, worker):
        yield Move("LastCallOver", store, handler.last_call_over(worker))
    if handler is machine and machine.awaits_others(worker):
        yield Move("OthersStay", store, machine.others_stay(rules, worker))
    if store.away:
        return
    if worker.pc == "publish" and not worker.address:
        worker = machine.addressed(worker, f"{worker.id}@{worker.version}")
    request = handler.want(rules, worker)
    for view in views(store, worker.id, worker.seen):
        if stores.enabled(store, request, view):
            after, reply = stores.apply(store, request, view)
            after, answered = agent.arrived(after, handler.step(rules, worker, reply))
            yield Move(handler.action(worker), after, answered, request=request, reply=reply)
            if handler is machine and after != store and stores.is_outdated(request, worker.id, view):
                # The node has heard the lost one again. In the move above, it has written before it could.
                yield Move(
                    machine.action(worker), store, machine.step(rules, worker, view), request=request, reply=view
                )
    if isinstance(request, stores.WRITES):
        after, _ = stores.apply(store, request, View(store.document))
        yield Move("LoseReply", after, worker, cost="lost_replies", request=request)


def _batch_moves(config: Config, rules: Rules, store: Store, worker: Worker) -> Iterator[Move]:
    """Yield a batch for every set of our other nodes that have the same bounds, under their first ids.

    Safety must not depend on who is on the list, so these nodes need not even have signed up. The writer stays in its
    state, as after a lost reply, and so a batch uses that budget.
    """
    if store.away or not batch.may_batch(worker) or worker.seen != View(store.document):
        return
    own_slot = slot_of(worker)
    same_bounds = (slot for slot in range(config.workers) if (slot in config.others) == (own_slot in config.others))
    peers = [f"{slot}.0" for slot in same_bounds if slot != own_slot and slot not in config.theirs]
    for count in range(1, len(peers) + 1):
        for nodes in combinations(peers, count):
            request = stores.Swap(store.document, batch.apply_batch(rules, store.document, (worker.id, *nodes)))
            after, reply = stores.apply(store, request, worker.seen)
            yield Move("Batch", after, worker, cost="lost_replies", request=request, reply=reply)


def node_at(address: str) -> str:
    """Return the node that serves an address. In the model, an address has the form NODE@ROUND."""
    return address.partition("@")[0]


def reason(config: Config, worker: Worker) -> str:
    """Say what the node or its agent waits for."""
    said: str = agent.WAITS.get(worker.pc) or machine_of(worker.id).reason(rules_of(config, worker), worker)
    return said


def told(config: Config, state: State, worker: Worker) -> bool:
    """Return whether ``num_nodes_waiting()`` tells this member to join again."""
    status = machine_of(worker.id).membership_status(rules_of(config, worker), worker, full_view(state.store, worker))
    return bool(status.waiting > 0)


def results_of(config: Config, store: Store, worker: Worker) -> dict[str, int | bool]:
    """Return what the node's calls return that are no steps. It asks the same functions as the driver."""
    rules, view = rules_of(config, worker), full_view(store, worker)
    if worker.pc in agent.HERE:
        worker = replace(worker, pc=MEMBER)
    if docs.is_pytorch_node(worker.id):
        waiting = pytorch.membership_status(rules, worker, view).waiting if worker.pc == MEMBER else 0
        return {"num_nodes_waiting": waiting}
    worker = machine.notice(rules, worker, view)
    status = machine.membership_status(rules, worker, view) if worker.pc in (MEMBER, "closed") else None
    results = {
        "num_nodes_waiting": status.waiting if status else rules.count_admissible(view.document),
        "is_round_over": status is not None and status.stale,
        "should_abort_wait": status is not None and machine.should_abort_wait(rules, worker, view),
        "is_closed": view.document.closed,
    }
    others = set(view.document.beating) - {*view.lost, worker.id}
    return with_shutdown(results, others, rules.min_workers, is_member=worker.pc == MEMBER)


def leased(config: Config, worker: Worker) -> tuple[str, ...]:
    """Return the node's own name while it sends heartbeats."""
    return (worker.id,) if is_alive(worker) else ()


def environment(rules: Rules, store: Store, held: frozenset[str]) -> tuple[Event, ...]:
    """Return all steps that no node takes: a node is paused, or the store hangs, recovers or loses its data.

    ``held`` has the nodes that send heartbeats. The caller checks the budget.
    """
    if store.away == HUNG:
        return (Event("AnswerAgain", store._replace(away=""), cost=None),)
    if store.away == GONE:
        return ()
    running = (node for node in store.document.beating if node in held and node not in store.silent)
    events = [Event("Pause", _silenced(store, node), cost="pauses", key=node) for node in running]
    events.append(Event("Hang", store._replace(away=HUNG), cost="hangs"))
    if store != Store():
        events.append(Event("LoseRun", Store(), cost="lost_runs"))
    return tuple(events)


def remember(rules: Rules, history: History, before: Store, after: Store) -> History:
    """Return the history after a step."""
    old = before.document
    new = after.document
    has_completed = new.complete and (not old.complete or old.round != new.round)
    has_reopened = old.closed and new != docs.NOTHING and (has_completed or not new.closed)
    published = [keys for keys in after.rounds if keys.address != before.of_round(keys.number).address]
    published_by_us = [keys for keys in published if not docs.is_pytorch_node(node_at(keys.address))]
    return History(
        unconfirmed=history.unconfirmed or not all(_all_confirmed(old, keys) for keys in published_by_us),
        reopened=history.reopened or has_reopened,
        stray=history.stray or any(node_at(keys.address) not in old.beating for keys in published),
    )


def _all_confirmed(document: docs.Document, keys: stores.Round) -> bool:
    """Return whether each of our nodes that is still in this round has confirmed it. Rank 0 need not."""
    if keys.number != document.round:
        return True
    return all(
        rank == 0 or rank in keys.confirmed or docs.is_pytorch_node(node) for node, rank in document.participants
    )
