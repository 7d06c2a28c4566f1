"""Store, workers and faults as one labelled transition relation.

May live here: which steps exist and what each costs. Must not live here: what a worker decides (``worker.py``), what
etcd answers (``store.py``), or how states are searched (``model/explorer.py``).

A worker's step is atomic at its request: etcd applies it and the worker sees the reply. A lost reply is the same
request applied with the worker left where it is, so that it repeats the request: that is what an HTTP layer does.
Every fault has a budget, so the relation is finite.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import pytorch
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd.rules import Rules
from rallypoint.model.etcd.store import Store
from rallypoint.model.etcd.variants import machine
from rallypoint.model.etcd.worker import Worker
from rallypoint.model.job import FAILED, SUCCEEDED
from rallypoint.model.relation import Event, Move, Step, held_keys, next_id, slot_of, steps

__all__ = ["Event", "Move", "Step", "held_keys", "steps"]
__all__ += ["environment", "initial", "leased", "moves", "remember"]


@dataclass(frozen=True, slots=True)
class Budget:
    """How many of each fault or free choice a run may contain."""

    crashes: int = 0
    restarts: int = 0
    lost_replies: int = 0
    expiries: int = 0
    lost_leases: int = 0
    rejoins: int = 0
    closes: int = 0
    deadlines: int = 0
    early_wakes: int = 0
    outages: int = 0
    lost_runs: int = 0


@dataclass(frozen=True, slots=True)
class Config:
    """One bounded system: its rules, how many workers, and the faults that may happen.

    ``theirs``: the slots of workers that follow PyTorch's rules whatever ``rules`` says (a mixed group). ``others``:
    the slots of workers that were started with ``other_bounds`` (min, max).
    """

    rules: Rules
    workers: int
    budget: Budget
    theirs: tuple[int, ...] = ()
    others: tuple[int, ...] = ()
    other_bounds: tuple[int, int] = (1, 1)


def rules_of(config: Config, worker: Worker) -> Rules:
    """The rules that this worker follows."""
    if not config.theirs and not config.others:
        return config.rules
    rules, slot = config.rules, slot_of(worker)
    if slot in config.others:
        lowest, highest = config.other_bounds
        rules = replace(rules, min_workers=lowest, max_workers=highest)
    return machine.upstream(rules) if slot in config.theirs else rules


@dataclass(frozen=True, slots=True)
class History:
    """What must be remembered to state the requirements: the highest version published, and two things that must
    not have happened before they may be said of the present."""

    published: int = 0
    reused: bool = False
    closed: bool = False


class State(NamedTuple):
    store: Store
    workers: tuple[Worker, ...]
    left: Budget
    history: History


def initial(config: Config) -> State:
    """An empty etcd."""
    names = (Worker(f"{slot}.0") for slot in range(config.workers))
    workers = tuple(machine.fresh(rules_of(config, worker), worker.id) for worker in names)
    return State(Store(), workers, config.budget, History())


LINES = {**pytorch.TABLE, **machine.TABLE}
"""By name, the lines at which a worker may stand, ours or PyTorch's."""

BETWEEN = ("init", "leave", "withdraw", "close_read", "close", "close_create")
"""Lines that are not part of the wait for a rendezvous."""


def moves(config: Config, store: Store, worker: Worker) -> tuple[Move, ...]:
    """All steps of one worker on this store, whatever the budget."""
    rules = rules_of(config, worker)
    if worker.pc == "crashed":
        return (Move("Restart", store, machine.fresh(rules, next_id(worker)), "restarts"),)
    found: list[Move] = []
    if worker.pc == machine.MEMBER:
        found.append(Move("Rejoin", store, machine.reenter(rules, worker, next_id(worker)), "rejoins"))
        noticed = machine.notice(rules, worker, store.value(machine.active_version_key(rules)))
        if noticed != worker:
            found.append(Move("SeeClosed", store, noticed))
        found.extend(_closing_moves(rules, store, worker))
    elif worker.pc in machine.ENDED:
        return (
            () if store.get(machine.active_version_key(rules)) is None else tuple(_closing_moves(rules, store, worker))
        )
    else:
        found.extend(_request_moves(rules, store, worker))
        if machine.owns_last_call(rules, worker):
            found.append(Move("LastCallOver", store, machine.last_call_over(worker)))
        if machine.awaits_others(worker):
            found.append(Move("OthersStay", store, machine.others_stay(rules, worker)))
        if worker.pc not in BETWEEN:
            found.append(Move("Deadline", store, machine.deadline(rules, worker), "deadlines"))
    if worker.pc in (machine.MEMBER, "create"):
        found.append(Move("StartClosing", store, machine.start_closing(worker), "closes"))
    if worker.pc not in BETWEEN:
        alone = machine.cut_off(rules, worker)
        if alone != worker:
            found.append(Move("Outage", store, alone, "outages"))
    found.append(Move("Crash", store, machine.crash(worker), "crashes"))
    return tuple(found)


def _closing_moves(rules: Rules, store: Store, worker: Worker) -> Iterator[Move]:
    for outcome in machine.outcomes(rules, worker):
        action = {SUCCEEDED: "Succeed", FAILED: "FailForGood", "": "CloseForAll"}[outcome]
        yield Move(action, store, machine.start_closing(worker, outcome), "closes" if outcome else None)


def _request_moves(rules: Rules, store: Store, worker: Worker) -> Iterator[Move]:
    request = machine.want(rules, worker)
    after, reply = etcd.apply(store, request)
    if not etcd.enabled(store, request):
        woken = machine.step(rules, worker, reply)
        if woken != worker:
            yield Move("WakeEarly", store, woken, "early_wakes", request, reply)
        return
    after = _normalize(rules, store, after)
    action = machine.table(rules)[worker.pc].action
    yield Move(action, after, machine.step(rules, worker, reply), None, request, reply)
    if isinstance(request, etcd.WRITES) and after != store:
        yield Move("LoseReply", after, worker, "lost_replies", request, reply)


def _normalize(rules: Rules, before: Store, after: Store) -> Store:
    """The store without indices, but for one thing that is known of etcd's: it is never below a version number."""
    count = int(after.value(machine.version_counter_key(rules)) or 0)
    return etcd.forget_indices(after, max(before.index, count))


def reason(config: Config, worker: Worker) -> str:
    return machine.reason(rules_of(config, worker), worker)


def keys_of(config: Config, state: State, version: int | None) -> tuple[str, ...]:
    below = machine.version_directory(config.rules, version) + "/"
    return tuple(key for key, _ in state.store.nodes if key.startswith(below))


def told(config: Config, state: State, worker: Worker) -> bool:
    """What ``num_nodes_waiting() > 0`` says to a member."""
    text, keys = state.store.value(machine.active_version_key(config.rules)), keys_of(config, state, worker.version)
    return machine.membership_status(rules_of(config, worker), worker, text, keys).waiting > 0


def leased(config: Config, worker: Worker) -> tuple[str, ...]:
    """The keys that do not expire unless a lease is lost early."""
    key = machine.held_key(rules_of(config, worker), worker)
    return () if key is None else (key,)


def environment(rules: Rules, store: Store, held: frozenset[str]) -> tuple[Event, ...]:
    """All steps that no worker takes on this store, whatever the budget. ``held``: what ``held_keys`` says."""
    found = []
    for key, node in store.nodes:
        if not node.ttl:
            continue
        after = _normalize(rules, store, etcd.expire(store, key))
        if key == machine.active_version_key(rules):
            found.append(Event("ExpireDocument", after, "expiries", key))
        elif key in held:
            found.append(Event("LoseLease", after, "lost_leases", key))
        else:
            found.append(Event("ExpireKey", after, None, key))
    if store.nodes:
        found.append(Event("LoseRun", Store((), store.index), "lost_runs", None))
    return tuple(found)


def document(rules: Rules, store: Store) -> docs.Document | None:
    text = store.value(machine.active_version_key(rules))
    return None if text is None else docs.parse(text)


def remember(rules: Rules, history: History, before: Store, after: Store) -> History:
    """The history after the document changed."""
    old, new = document(rules, before), document(rules, after)
    if new == old:
        return history
    if new is None:
        mark = before.get(machine.active_version_key(rules))
        ran_out = mark is not None and mark.ttl and old is not None and old.status == docs.CLOSED
        return replace(history, closed=False) if ran_out else history
    if new.status == docs.CLOSED:
        return replace(history, closed=True)
    if new.version is not None and (old is None or old.version != new.version):
        ours = (machine.bounds(rules) is None) == (new.bounds is None)  # guests of another kind go their own way
        return replace(
            history,
            published=max(history.published, new.version),
            reused=history.reused or (ours and new.version <= history.published),
        )
    return history
