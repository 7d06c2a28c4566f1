"""Nodes, workers, the record and faults as one transition relation, above a rendezvous that keeps Meeting's promises.

This module says which steps exist and what each costs. The decisions are those of ``planning.py`` and ``node.py``.
A node is named by its slot. It has ``1 + slot % 2`` workers, and slots 0 and 1 have another role than the rest.

A look, its roll call and the write that follows are one step, as the write is a compare-and-set on what was seen.
Not modelled: explicit node ranks, a lost store, a second job under the same id, and mixed rounds.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import combinations
from typing import NamedTuple

from rallypoint.model.job import FAILED, SUCCEEDED, node, planning
from rallypoint.model.job.identity import Launch, merge_launches
from rallypoint.model.job.ranks import Offer, Ranks
from rallypoint.model.job.record import ACTIVE, ENDED, RUNNING, WITHDRAWN, Member, Record, RollCall, roll_call
from rallypoint.model.job.roster import Roster
from rallypoint.model.job.rules import Rules
from rallypoint.model.relation import Event, Move

STOPPED = "stopped"
FIRST_ROUND_ID = "1"
NO_RANKS = Ranks(0, 0, 0, 0, 0, 0)
NO_RECORD = Record()
ALIVE = ("idle", "joining", "member")


@dataclass(frozen=True, slots=True)
class Budget:
    """How many rounds, ends of workers and faults a run may contain."""

    rounds: int = 1
    finishes: int = 0
    failures: int = 0
    crashes: int = 0
    expiries: int = 0
    signals: int = 0
    timeouts: int = 0


@dataclass(frozen=True, slots=True)
class Config:
    """One bounded job of ``workers`` nodes. Those in ``host`` host the store, and ``others`` run another command."""

    rules: Rules
    workers: int
    budget: Budget
    max_restarts: int = 0
    host: tuple[int, ...] = ()
    others: tuple[int, ...] = ()


class Assignment(NamedTuple):
    """A node's part of a plan. ``master`` is the slot of the node that serves the workers' store."""

    action: str = ""
    round: int = 0
    restarts: int = 0
    master: int = 0
    ranks: Ranks = NO_RANKS


class Store(NamedTuple):
    """The job's keys and the rendezvous.

    ``joining`` are the offers of nodes that wait for a round, and ``group`` those whose plan is due; the ``withdrawn``
    of these wait no more. ``intact`` holds the nodes of the last rendezvous until one of them is gone.
    ``collapsed`` says that a worker of the recorded round has died, so that collectives fail.
    """

    record: Record = Record()
    members: tuple[Member, ...] = ()
    reports: frozenset[tuple[str, str]] = frozenset()
    living: frozenset[str] = frozenset()
    joining: frozenset[Offer] = frozenset()
    group: frozenset[Offer] = frozenset()
    withdrawn: frozenset[str] = frozenset()
    intact: frozenset[str] = frozenset()
    mail: frozenset[tuple[str, Assignment]] = frozenset()
    collapsed: bool = False
    launches: tuple[Launch, ...] = ()


class Worker(NamedTuple):
    """One node. Beyond ALIVE, ``pc`` is "departed", "exited", "not needed" (exit code 0 without work) or "crashed"."""

    id: str
    pc: str = "idle"
    given: Assignment = Assignment()
    workers: str = STOPPED
    report: str = ""
    leaving: bool = False


@dataclass(frozen=True, slots=True)
class History:
    """The round before the recorded one: its last record, and the ranks that its nodes brought along."""

    record: Record = NO_RECORD
    members: tuple[Member, ...] = ()
    ranks: frozenset[tuple[str, int]] = frozenset()


class State(NamedTuple):
    store: Store
    workers: tuple[Worker, ...]
    left: Budget
    history: History


def initial(config: Config) -> State:
    return State(Store(), tuple(Worker(str(slot)) for slot in range(config.workers)), config.budget, History())


def worker_count(name: str) -> int:
    return 1 + int(name) % 2


def role_of(name: str) -> str:
    return "trainer" if int(name) < 2 else "server"


def moves(config: Config, store: Store, worker: Worker) -> Iterator[Move]:
    """Yield all steps of one node on this store, whatever the budget."""
    if worker.pc not in ALIVE:
        return
    if int(worker.id) not in config.host:
        yield Move("Crash", *_stopped(store, worker, "crashed"), "crashes")
    if worker.pc == "member":
        yield from _member_moves(config, store, worker)
    elif store.record.phase in ENDED:
        launch = _launch(config, worker.id)
        foreign = config.rules.why_another_job(launch, store.launches, came_late=True, ran_before=False)
        pc = "not needed" if store.record.phase == SUCCEEDED and not foreign else "exited"
        yield Move("LearnOfEnd", *_stopped(_without(store, worker.id), worker, pc))
    elif worker.pc == "idle":
        yield Move("Join", *_joined(config, store, worker))
    elif worker.id not in _names(store.joining):
        yield from _exchange_moves(config, store, worker)


def leased(config: Config, worker: Worker) -> tuple[str, ...]:
    return (worker.id,) if worker.pc in ALIVE else ()


def environment(rules: Rules, store: Store, held: frozenset[str]) -> Iterator[Event]:
    """Yield the steps of the rendezvous and of the coordinator, whatever the budget."""
    for name in sorted(store.living):
        action, cost = ("ExpireEarly", "expiries") if name in held else ("Expire", None)
        yield Event(action, _without(store, name), cost, name)
    if store.group:
        yield _planned(rules, store)
        if not store.intact:
            yield Event("AbandonPlan", store._replace(group=frozenset(), withdrawn=frozenset()), None)
    elif not store.intact:
        ready = sorted(offer for offer in store.joining if not _holds_back(store, offer.member.node))
        if len(ready) >= rules.min_nodes:
            for group in map(frozenset, combinations(ready, min(len(ready), rules.max_nodes))):
                met = store._replace(joining=store.joining - group, group=group, intact=_names(group))
                yield Event("Meet", met, None, ", ".join(sorted(met.intact)))


def remember(rules: Rules, history: History, before: Store, after: Store) -> History:
    if after.record.round == before.record.round:
        return history
    survivors = (offer for offer in before.group if 0 < offer.known.round == before.record.round)
    return History(before.record, before.members, frozenset((it.member.node, it.last_rank or 0) for it in survivors))


def _launch(config: Config, name: str) -> Launch:
    return Launch("", ("evaluate" if int(name) in config.others else "train",))


def _names(offers: frozenset[Offer]) -> frozenset[str]:
    return frozenset(offer.member.node for offer in offers)


def _holds_back(store: Store, name: str) -> bool:
    record = store.record
    is_benched = record.replace_suspect and record.suspect == name
    has_place = any(member.node == name for member in store.members) and not is_benched
    return not has_place and planning.is_place_reserved(record, name) and len(store.living) >= record.expected


def _without(store: Store, name: str) -> Store:
    joining = frozenset(offer for offer in store.joining if offer.member.node != name)
    intact = frozenset() if name in store.intact else store.intact
    return store._replace(living=store.living - {name}, joining=joining, intact=intact)


def _stopped(store: Store, worker: Worker, pc: str) -> tuple[Store, Worker]:
    if worker.workers != RUNNING:
        return store, worker._replace(pc=pc)
    collapsed = store.collapsed or worker.given.round == store.record.round
    return store._replace(collapsed=collapsed), worker._replace(pc=pc, workers=STOPPED)


def _exited(config: Config, store: Store, worker: Worker, pc: str) -> tuple[Store, Worker]:
    if int(worker.id) in config.host:
        store = store._replace(record=config.rules.store_host_leaves(store.record))
    return _stopped(_without(store, worker.id), worker, pc)


def _reported(store: Store, name: str, round_number: int, report: str) -> Store:
    is_first = round_number == store.record.round and name not in dict(store.reports)
    return store._replace(reports=store.reports | {(name, report)}) if is_first else store


def _joined(config: Config, store: Store, worker: Worker) -> tuple[Store, Worker]:
    name, given = worker.id, worker.given
    offer = Offer(
        Member(name, name, name, config.max_restarts, name),
        role_of(name),
        worker_count(name),
        known=Record(FIRST_ROUND_ID if given.round else "", str(given.round), given.round),
        last_rank=given.ranks.group_rank,
        workers_running=worker.pc == "member",
        launch=_launch(config, name),
    )
    store = _without(store, name)
    return store._replace(living=store.living | {name}, joining=store.joining | {offer}), worker._replace(pc="joining")


def _roll_call(store: Store) -> RollCall:
    return roll_call(store.members, store.living, dict(store.reports))


def _planned(rules: Rules, store: Store) -> Event:
    call = _roll_call(store) if store.record.phase in ACTIVE else None
    new_id, roster = str(store.record.round + 1), Roster(store.members, store.launches)
    plan = planning.plan_round(rules, store.record, call, sorted(store.group), new_id, roster)
    mail = {offer.member.node: Assignment(plan.action_of(offer)) for offer in store.group}
    for offer, ranks in zip(plan.nodes, plan.ranks, strict=False):
        master = int(plan.nodes[0].member.node)
        mail[offer.member.node] = Assignment(plan.action, plan.record.round, plan.record.restarts, master, ranks)
    sent = {(name, assignment) for name, assignment in mail.items() if name not in store.withdrawn}
    after = store._replace(record=plan.record, group=frozenset(), withdrawn=frozenset(), mail=store.mail | sent)
    if plan.action != planning.START:
        return Event("Plan", after, None, plan.action)
    members, reports = tuple(it.member for it in plan.nodes), frozenset((name, WITHDRAWN) for name in store.withdrawn)
    launches = merge_launches(offer.launch for offer in plan.nodes)
    after = after._replace(members=members, reports=reports, collapsed=False, launches=launches)
    return Event("Plan", after, "rounds", plan.action)


def _exchange_moves(config: Config, store: Store, worker: Worker) -> Iterator[Move]:
    name = worker.id
    mail = dict(store.mail).get(name, Assignment())
    store = store._replace(mail=store.mail - {(name, mail)})
    if mail.action == planning.START:
        yield Move("StartWorkers", store, Worker(name, "member", mail, RUNNING))
    if mail.action == planning.RESUME:
        yield Move("Resume", store, worker._replace(pc="member"))
    if mail.action == planning.REFUSE:
        yield Move("Refused", *_exited(config, store, worker, "exited"))
    if mail.action == planning.RETRY or name not in store.intact:
        store = store._replace(withdrawn=store.withdrawn | ({name} & _names(store.group)))
        if round_number := mail.round or worker.given.round:
            store = _reported(store, name, round_number, WITHDRAWN)
        yield Move("Withdraw", *_stopped(store, worker, "idle"))


def _member_moves(config: Config, store: Store, worker: Worker) -> Iterator[Move]:
    if not worker.leaving:
        yield Move("Signal", store, worker._replace(leaving=True), "signals")
    if worker.workers == RUNNING and not worker.leaving and worker.given.round == store.record.round:
        yield Move("WorkersSucceed", store, worker._replace(workers=SUCCEEDED), "finishes")
        action, cost = ("WorkersFailWithPeer", None) if store.collapsed else ("WorkersFail", "failures")
        yield Move(action, store._replace(collapsed=True), worker._replace(workers=FAILED), cost)
    if (decided := _decided(config, store, worker, time_is_up=False)) is not None:
        yield Move("Decide", *decided)
    elif (decided := _decided(config, store, worker, time_is_up=True)) is not None:
        yield Move("TimeOut", *decided, "timeouts")


def _decided(config: Config, store: Store, worker: Worker, *, time_is_up: bool) -> tuple[Store, Worker] | None:
    name, rank, is_host = worker.id, worker.given.ranks.group_rank, int(worker.id) in config.host
    me = node.Node(name, str(worker.given.round), rank, is_host or not rank, *worker[-3:])
    broken = name not in store.intact
    newcomers = not broken and bool(store.joining) and len(store.intact) < config.rules.max_nodes
    seen = node.Observation(store.record, broken, newcomers, time_is_up, time_is_up)
    action = node.decide(config.rules, me, seen)
    if action.kind == node.CALL_ROLL:
        action = node.decide(config.rules, me, seen._replace(call=_roll_call(store)))
    match action.kind:
        case node.WRITE:
            return store._replace(record=action.record), worker
        case node.REPORT:
            return _reported(store, name, worker.given.round, action.report), worker._replace(report=action.report)
        case node.REGROUP:
            return _joined(config, store, worker)
        case node.RESTART | node.STAND_DOWN:
            return _stopped(store, worker, "idle")
        case node.DEPART | node.EXIT:
            return _exited(config, store, worker, "departed" if action.kind == node.DEPART else "exited")
    return None
