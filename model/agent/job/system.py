"""Nodes, workers, the record and faults as one transition relation, above a rendezvous that keeps Meeting's promises.

This module says which steps exist and what each costs. The decisions are those of the machine that runs in every
agent, which ``abstraction.py`` asks, and of its ``planning.py``.
A node is named by its slot. It has ``1 + slot % 2`` workers, and slots 0 and 1 have another role than the rest.

A member's look, its roll call and the write that follows are one step, as the write is a compare-and-set on what was
seen. A plan takes three steps: the coordinator reads, writes by compare-and-set, and publishes. Time is not modelled.
Where the live code waits for the end of the workers' lifetime, the model assumes that whoever has to stop them by then
does it in time. If nobody is left to do that, the lifetime ends while they run.

``lost_store.py`` has the steps that exist only if the store may be lost, or replaced by that of the next job.

Not modelled: explicit node ranks, a node that starts after the job's end, repeated losses, and mixed rounds.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import combinations

from rallypoint.model.agent.job import abstraction, admission, lost_store, node, planning
from rallypoint.model.agent.job.evidence import IDLE, OWN, WAITING, Evidence, Failure, Progress
from rallypoint.model.agent.job.fencing import Sign, find_stopped_members
from rallypoint.model.agent.job.identity import Launch, merge_launches
from rallypoint.model.agent.job.machine.actions import ReplaceRecord, WriteReport
from rallypoint.model.agent.job.machine.events import MembershipRead
from rallypoint.model.agent.job.machine.phases import (
    Concluding,
    Failing,
    Regrouping,
    Reporting,
    Returning,
    Running,
    Starting,
    Withdrawing,
)
from rallypoint.model.agent.job.ranks import Offer
from rallypoint.model.agent.job.record import (
    ACTIVE,
    ENDED,
    PRESENT,
    RUNNING,
    WITHDRAWN,
    Member,
    Record,
    RollCall,
    roll_call,
)
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.agent.job.state import (
    ALIVE,
    FATAL,
    STOPPED,
    Assignment,
    Budget,
    Coordinator,
    History,
    Snapshot,
    State,
    Store,
    Worker,
)
from rallypoint.model.agent.job.training import worker_moves
from rallypoint.model.relation import Event, Move

AWAITED = " is awaited"


@dataclass(frozen=True, slots=True)
class Config:
    """One bounded job."""

    rules: Rules
    workers: int
    """The number of nodes."""
    budget: Budget
    max_restarts: int = 0
    host: tuple[int, ...] = ()
    """The node that hosts the store, if any."""
    others: tuple[int, ...] = ()
    """The nodes that run another command."""
    late: tuple[int, ...] = ()
    """The nodes that start only after the job has ended."""
    ports: int = 2
    """How many ports the workers' store may use."""
    unguarded_blocks: bool = False
    """Whether an agent can be blocked while its guard is dead. The proof assumes that it cannot."""
    runs_to_end: bool = False
    """Whether all workers end at some time, and a last call waits for every agent that acts."""


def initial(config: Config) -> State:
    nodes = tuple(Worker(str(slot)) for slot in range(config.workers))
    may_be_lost = bool(config.budget.store_losses or config.budget.next_jobs)
    store = Store(free_ports=frozenset(range(1, config.ports + 1)), may_be_lost=may_be_lost)
    return State(store, nodes, config.budget, History())


def worker_count(name: str) -> int:
    return 1 + int(name) % 2


def role_of(name: str) -> str:
    return "trainer" if int(name) < 2 else "server"


def moves(config: Config, store: Store, worker: Worker) -> Iterator[Move]:
    """Yield all steps of one node on this store, whatever the budget."""
    yield from _guard_moves(config, store, worker)
    yield from _sign_moves(config, store, worker)
    if store.may_be_lost:
        yield from _lost_store_moves(config, store, worker)
    if worker.pc == "hosting" and not abstraction.keeps_hosting(config.rules, store.record, store.living):
        left = store._replace(record=abstraction.close_store(config.rules, store.record))
        yield Move("StopHosting", left, worker._replace(pc="exited"))
    if worker.pc not in ALIVE:
        return
    if int(worker.id) not in config.host:
        yield Move("Crash", *_stopped(store, worker, "crashed"), "crashes")
    if worker.pc == "running":
        yield from _member_moves(config, store, worker)
        yield from worker_moves(config.rules, store, worker)
    elif store.record.phase in ENDED:
        if store.may_be_lost:
            return
        launch, roster = _launch(config, worker.id), Roster(store.members, store.launches)
        is_late = int(worker.id) in config.late
        is_not_needed = abstraction.is_not_needed(config.rules, store.record, launch, roster, came_late=is_late)
        pc = "not needed" if is_not_needed else "exited"
        yield Move("LearnOfEnd", *_stopped(_without(store, worker.id), worker, pc))
    elif worker.pc == "queuing":
        if int(worker.id) not in config.late and abstraction.joins(config.rules, store.record):
            yield Move("Join", *_joined(config, store, worker))
    elif worker.id not in _names(store.joining):
        yield from _exchange_moves(config, store, worker)
    elif _waits_in_vain(config, store, worker):
        yield Move("GiveUpWaiting", *_failed(config, store, worker), "timeouts")


def leased(config: Config, worker: Worker) -> tuple[str, ...]:
    """Return what cannot expire while this node is as it is: its heartbeat, its workers' lifetime, and their port."""
    held = []
    if worker.pc in ALIVE or (worker.pc == "blocked" and config.rules.keeps_heartbeat(is_acting=False)):
        held.append(worker.id)
    if worker.pc in ALIVE and config.runs_to_end:
        held.append(f"{worker.id}{AWAITED}")
    if worker.pc == "joining":
        held.append(f"{worker.id} joins")
    if worker.workers == RUNNING and _is_watched(worker):
        held += [f"{worker.id} runs round {worker.given.round}", f"port {worker.given.port}"]
    return tuple(held)


def environment(rules: Rules, store: Store, held: frozenset[str]) -> Iterator[Event]:
    """Yield the steps of the rendezvous, of the coordinators and of passing time, whatever the budget."""
    for name in sorted(store.living):
        action, cost = ("ExpireEarly", "expiries") if name in held else ("Expire", None)
        yield Event(action, _without(store, name), cost, name)
    if store.saving and store.joining and store.record.phase == RUNNING and not store.save_overdue:
        yield Event("ReachSaveLimit", store._replace(save_overdue=True), None)
    awaited = {key.removesuffix(AWAITED) for key in held if key.endswith(AWAITED)}
    for meeting in _meetings(rules, store):
        if awaited <= meeting.store.intact or len(meeting.store.intact) == rules.max_nodes:
            yield meeting
    yield from _coordinator_events(rules, store)
    yield from _fencing_events(rules, store, held)


def remember(rules: Rules, history: History, before: Store, after: Store) -> History:
    if after.record.round == before.record.round or after.may_be_lost:
        return history
    staying = {member.node for member in after.members}
    ranks = frozenset(
        (offer.member.node, offer.last_rank or 0)
        for offer in before.coordinator.offers
        if 0 < offer.known.round == before.record.round and offer.member.node in staying
    )
    return History(before.record, before.members, ranks)


def _launch(config: Config, name: str) -> Launch:
    return Launch("", ("evaluate" if int(name) in config.others else "train",))


def _lost_store_moves(config: Config, store: Store, worker: Worker) -> Iterator[Move]:
    slot, launch = int(worker.id), _launch(config, worker.id)
    agent = abstraction.Agent(config.rules, launch, bool(config.host), slot in config.host, slot in config.late)
    if slot == min(config.host, default=0):
        yield from lost_store.replace_store(agent, store, worker, config.others)
    yield from lost_store.moves(agent, store, worker)
    for memory in lost_store.hear_of_end(agent, store, worker):
        yield Move("HearOfEnd", *_stopped(_without(store, worker.id), worker._replace(memory=memory), "shut out"))


def _names(offers: frozenset[Offer]) -> frozenset[str]:
    return frozenset(offer.member.node for offer in offers)


def _holds_back(rules: Rules, store: Store, name: str) -> bool:
    """``Job.tla`` lets a lost member return to its place, and all standbys race for a vacant one."""
    if not planning.is_place_reserved(store.record, name):
        return False
    claims = admission.find_claims(store.record._replace(missing=()), store.members)
    return not admission.may_enter(name, claims, claims.owners & store.living, rules.max_nodes)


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
        store = store._replace(record=abstraction.close_store(config.rules, store.record))
    return _stopped(_without(store, worker.id), worker, pc)


def _failed(config: Config, store: Store, worker: Worker) -> tuple[Store, Worker]:
    """The node leaves the job with an error of its own. If it hosts the store, it keeps that for the others."""
    return _stopped(_without(store, worker.id), worker, "hosting" if int(worker.id) in config.host else "exited")


def _waits_in_vain(config: Config, store: Store, worker: Worker) -> bool:
    """Has this member's job counted on nodes that have turned out to be lost, too?"""
    is_member = worker.given.round == store.record.round
    return is_member and abstraction.gives_up_joining(
        config.rules, store.record, config.max_restarts, len(store.living)
    )


def _reported(store: Store, name: str, round_number: int, report: str) -> Store:
    is_first = round_number == store.record.round and name not in dict(store.reports)
    return store._replace(reports=store.reports | {(name, report)}) if is_first else store


def _joined(config: Config, store: Store, worker: Worker) -> tuple[Store, Worker]:
    name, given = worker.id, worker.given
    offer = Offer(
        Member(name, name, name, config.max_restarts, name),
        role_of(name),
        worker_count(name),
        known=Record(lost_store.FIRST_ROUND_ID if given.round else "", str(given.round), given.round),
        last_rank=given.ranks.group_rank,
        workers_running=worker.pc == "running" or worker.workers == RUNNING,
        launch=_launch(config, name),
        node_unit=config.rules.node_unit,
    )
    store, worker = _without(_delivered(store, name), name), lost_store.registered(store, worker)
    return store._replace(living=store.living | {name}, joining=store.joining | {offer}), worker._replace(pc="joining")


def _delivered(store: Store, name: str) -> Store:
    mail = frozenset(letter for letter in store.mail if letter[0] != name)
    return store._replace(mail=mail, unpublished=store.unpublished - {name})


def _roll_call(store: Store) -> RollCall:
    return roll_call(store.members, store.living, dict(store.reports))


def _evidence(store: Store) -> tuple[Evidence | None, ...]:
    """Workers that have not failed cannot be told from a hung one here, which is the worst case for a verdict."""
    reports, failures = dict(store.reports), dict(store.failures)
    given = {name: Evidence(None, (Progress("", int(name), 0, IDLE),)) for name in reports if reports[name] == PRESENT}
    for name, kind in failures.items():
        given[name] = Evidence(Failure(kind), () if kind == OWN else (Progress("", int(name), 1, WAITING),))
    return tuple(given.get(member.node) for member in store.members)


def _meetings(rules: Rules, store: Store) -> Iterator[Event]:
    if store.coordinator.offers or store.intact:
        return
    ready = sorted(offer for offer in store.joining if not _holds_back(rules, store, offer.member.node))
    if len(ready) >= rules.min_nodes:
        for group in map(frozenset, combinations(ready, min(len(ready), rules.max_nodes))):
            met = store._replace(joining=store.joining - group, coordinator=Coordinator(group), intact=_names(group))
            yield Event("Meet", met, None, ", ".join(sorted(met.intact)))


def _coordinator_events(rules: Rules, store: Store) -> Iterator[Event]:
    coordinator = store.coordinator
    if coordinator.seen is not None and coordinator.seen.record != store.record:
        yield Event("Conflict", store._replace(coordinator=coordinator._replace(seen=None)), None)
    elif coordinator.seen is not None:
        yield from _planned(rules, store, coordinator.seen)
    elif coordinator.offers and abstraction.makes_plan(
        rules, are_all_living=_names(coordinator.offers) <= store.living
    ):
        reports, offers = dict(store.reports), sorted(coordinator.offers)
        stopped = find_stopped_members(store.record, store.members, reports, store.confirmed, offers)
        # The fields that cannot change the plan are left empty, so that they do not tell states apart.
        call = _roll_call(store)._replace(withdrawn=(), silent=(), available=0, waiting=())
        seen = Snapshot(store.record, call, stopped)
        yield Event("ReadRecord", store._replace(coordinator=coordinator._replace(seen=seen)), None)
    if coordinator.offers and not store.intact:
        yield Event("AbandonPlan", store._replace(coordinator=Coordinator()), None)
        if not store.stalled.offers:
            yield Event("Stall", store._replace(coordinator=Coordinator(), stalled=coordinator), "stalls")
    if store.stalled.offers:
        yield Event("Wake", store._replace(coordinator=store.stalled, stalled=coordinator), None)
    if store.unpublished:
        published = store._replace(unpublished=frozenset())
        yield Event("Publish", published, None)
        mail = frozenset(
            (name, given._replace(action=planning.RETRY) if name in store.unpublished else given)
            for name, given in store.mail
        )
        yield Event("LoseReply", published._replace(mail=mail, intact=frozenset()), "lost_replies")


def _planned(rules: Rules, store: Store, seen: Snapshot) -> Iterator[Event]:
    """Yield the coordinator's compare-and-set, unless the new round has to wait for a port."""
    offers, withdrawn = sorted(store.coordinator.offers), store.coordinator.withdrawn
    call = seen.call if store.record.phase in ACTIVE else None
    new_id, roster = str(store.record.round + 1), Roster(store.members, store.launches)
    if store.may_be_lost:
        plan, after = lost_store.plan_round(rules, store, call, seen.stopped)
    else:
        plan, after = planning.plan_round(rules, store.record, call, offers, new_id, roster, seen.stopped), store
    after, cost = after._replace(record=plan.record, coordinator=Coordinator()), None
    if plan.action == planning.START and not store.may_be_lost:
        free = store.free_ports
        if store.port and rules.frees_port(seen.stopped, len(store.members)):
            free |= {store.port}
        if not free:
            return
        port = min(free)
        after = after._replace(port=port, free_ports=free - {port}, busy_ports=store.busy_ports - free | {port})
    if plan.action == planning.START:
        cost = "rounds"
        after = after._replace(
            members=tuple(offer.member for offer in plan.nodes),
            reports=frozenset((name, WITHDRAWN) for name in withdrawn),
            failures=frozenset(),
            confirmed=frozenset(),
            collapsed=False,
            culprit="",
            hangs=False,
            saving=frozenset(),
            save_overdue=False,
            launches=merge_launches(offer.launch for offer in plan.nodes),
        )
    assignments = {offer.member.node: Assignment(plan.action_of(offer)) for offer in offers}
    for offer, ranks in zip(plan.nodes, plan.ranks, strict=False):
        assignments[offer.member.node] = Assignment(
            action=plan.action,
            round=plan.record.round,
            restarts=plan.record.restarts,
            master=int(plan.nodes[0].member.node),
            ranks=ranks,
            members=_names(frozenset(plan.nodes)),
            port=after.port,
        )
    told = {name: assignment for name, assignment in assignments.items() if name not in withdrawn}
    mail = frozenset((dict(store.mail) | told).items())
    yield Event("Plan", after._replace(mail=mail, unpublished=store.unpublished.union(told)), cost, plan.action)


def _is_watched(worker: Worker) -> bool:
    """Is the agent, the guard or the kernel left to stop this node's workers before their lifetime ends?"""
    return worker.pc in (*ALIVE, "killed") or (worker.pc == "blocked" and worker.guarded)


def _guard_moves(config: Config, store: Store, worker: Worker) -> Iterator[Move]:
    """Yield the deaths of an agent and of its guard, and what the survivor or the kernel does about them."""
    is_acting, is_blocked, is_killed = worker.pc in ALIVE, worker.pc == "blocked", worker.pc == "killed"
    if (is_acting or is_blocked) and int(worker.id) not in config.host:
        yield Move("KillAgent", store, worker._replace(pc="killed"), "agent_kills")
    if worker.guarded:
        if is_acting or is_killed or (is_blocked and config.unguarded_blocks):
            yield Move("KillGuard", store, worker._replace(guarded=False), "guard_kills")
        if is_killed or (is_blocked and worker.workers == RUNNING):
            yield Move("GuardKillsWorkers", *_stopped(store, worker, "crashed" if is_killed else "blocked"))
    elif is_acting and config.rules.replaces_guard():
        yield Move("ReplaceGuard", store, worker._replace(guarded=True))
    elif is_killed and config.rules.kills_orphans():
        yield Move("KernelCleansUp", *_stopped(store, worker, "crashed"))
    elif is_killed:
        yield Move("KernelCleansUp", store, worker._replace(pc="crashed"))


def _marked(rules: Rules, store: Store, name: str, sign: Sign) -> Store:
    return store._replace(confirmed=store.confirmed | {name}) if abstraction.counts_as_stopped(rules, sign) else store


def _sign_moves(config: Config, store: Store, worker: Worker) -> Iterator[Move]:
    """Yield the signs of this member's end that can arrive at any time. A refused connection may be a false one."""
    name, rules = worker.id, config.rules
    if all(member.node != name for member in store.members):
        return
    yield Move("RefuseConnection", _marked(rules, _without(store, name), name, Sign.REFUSED), worker, "refusals")
    if worker.pc == "crashed":
        if worker.guarded:
            yield Move("HearGuard", _marked(rules, store, name, Sign.GUARD_WORD), worker, "marks")
        yield Move("FindPortFree", _marked(rules, store, name, Sign.PORT_FREE), worker, "marks")
    if name not in store.living and not takes_part(store, worker):
        yield Move("MarkStopped", store._replace(confirmed=store.confirmed | {name}), worker, "marks")


def takes_part(store: Store, worker: Worker) -> bool:
    """Does this node run workers in the recorded round, or may it still start them?"""
    mail = dict(store.mail).get(worker.id, Assignment())
    may_start = worker.pc == "joining" and mail.action == planning.START and mail.round == store.record.round
    return may_start or (worker.workers == RUNNING and worker.given.round == store.record.round)


def _fencing_events(rules: Rules, store: Store, held: frozenset[str]) -> Iterator[Event]:
    """Yield the steps that come at the latest when the lifetime of workers ends."""
    starting = {name: it for name, it in store.mail if it.action == planning.START and f"{name} joins" in held}
    for member in store.members if store.record.doubt else ():
        name, number = member.node, store.record.round
        will_run = name in starting and starting[name].round == number
        if abstraction.takes_over(rules, may_still_run=will_run or f"{name} runs round {number}" in held):
            settled = store._replace(record=store.record._replace(doubt=""), confirmed=store.confirmed | {name})
            yield Event("LearnOfStop", settled, None, name)
    for port in sorted(store.busy_ports) if store.coordinator.seen is not None and not store.free_ports else ():
        if f"port {port}" not in held and all(assignment.port != port for assignment in starting.values()):
            released = store._replace(free_ports=frozenset({port}), busy_ports=store.busy_ports - {port})
            yield Event("ReleasePort", released, None, str(port))


def _exchange_moves(config: Config, store: Store, worker: Worker) -> Iterator[Move]:
    name = worker.id
    mail = dict(store.mail).get(name, Assignment())
    action = "" if name in store.unpublished else mail.action
    store = _delivered(store, name)
    is_regrouping = worker.workers == RUNNING or action == planning.RESUME
    phase = abstraction.follow_assignment(config.rules, action, is_regrouping=is_regrouping) if action else None
    if phase is Starting:
        begun = lost_store.begun(store, worker, mail)
        if mail.port:
            started = Worker(name, "running", mail, RUNNING, guarded=worker.guarded, memory=begun.memory)
            yield Move("StartWorkers", lost_store.with_copy(store, name, mail.round), started)
        others = len(store.living - {name})
        record = abstraction.blame_address(config.rules, store.record, others, has_had_workers=bool(worker.given.round))
        if record is not None:
            yield Move("AddressUnreachable", *_failed(config, store._replace(record=record), worker), "bad_addresses")
    if phase is Running:
        yield Move("Resume", store, worker._replace(pc="running"))
    if phase is Reporting:
        yield Move("Refused", *_failed(config, store, worker))
    if phase in (Withdrawing, Returning) or name not in store.intact:
        store = store._replace(coordinator=store.coordinator.without(name), stalled=store.stalled.without(name))
        regroups = abstraction.regroups_again(config.rules, store.record, str(worker.given.round), worker.workers)
        if regroups and name not in store.intact:
            yield Move("RegroupAgain", *_joined(config, store, worker))
        if round_number := mail.round or worker.given.round:
            report = abstraction.report_of_broken_exchange(config.rules, is_regrouping=is_regrouping)
            store = _reported(store, name, round_number, report)
        if worker.workers == RUNNING:
            record = abstraction.abandon_regrouping(config.rules, store.record, str(worker.given.round))
            store = store._replace(record=record)
        store, worker = _stopped(store, worker, "queuing")
        yield Move("Withdraw", store, lost_store.begun(store, worker, mail) if phase is Starting else worker)


def _member_moves(config: Config, store: Store, worker: Worker) -> Iterator[Move]:
    name, record = worker.id, store.record
    if not worker.leaving:
        yield Move("Signal", store, worker._replace(leaving=True), "signals")
    else:
        announced = abstraction.announce_signal(config.rules, _as_node(config, worker), record, len(store.members))
        if announced != record:
            yield Move("AnnounceSignal", store._replace(record=announced), worker, "announcements")
    awaits_new_guard = not worker.guarded and config.rules.replaces_guard()
    if int(name) not in config.host and (config.unguarded_blocks or not awaits_new_guard):
        yield Move("Block", store, worker._replace(pc="blocked"), "blocks")
    if worker.leaving and worker.workers == RUNNING:
        yield Move("StopWorkers", *_stopped(store, worker, "running"))
        return
    if (
        worker.workers == RUNNING
        and name not in store.living
        and (report := abstraction.report_after_outage(config.rules))
    ):
        withdrawn = _reported(store, name, worker.given.round, report)
        yield Move("OutlastOutage", *_stopped(withdrawn, worker, "queuing"), "outages")
    if worker.given.round == record.round and record.probed is None:
        neighbour = (worker.given.ranks.group_rank + 1) % len(store.members)
        if (probed := abstraction.probe(config.rules, record, record.round_id, neighbour)) != record:
            yield Move("Probe", store._replace(record=probed), worker, "probes")
    if (decided := _decided(config, store, worker, time_is_up=False)) is not None:
        yield Move("Decide", *decided)
    elif (decided := _decided(config, store, worker, time_is_up=True)) is not None:
        yield Move("TimeOut", *decided, "timeouts")


def _as_node(config: Config, worker: Worker) -> node.Node:
    name, rank = worker.id, worker.given.ranks.group_rank
    return node.Node(
        name,
        str(worker.given.round),
        rank,
        serves=int(name) in config.host or rank == 0,
        workers=worker.workers,
        report=worker.report,
        leaving=worker.leaving,
        fatal_exit=Failure() if worker.failure == FATAL else None,
    )


def _decided(config: Config, store: Store, worker: Worker, *, time_is_up: bool) -> tuple[Store, Worker] | None:
    name, me = worker.id, _as_node(config, worker)
    broken = name not in store.intact
    newcomers = bool(store.joining) and len(store.intact) < config.rules.max_nodes
    membership, call = MembershipRead(broken, newcomers), _roll_call(store)._replace(evidence=_evidence(store))
    seen = store.record, membership, call, store.saving
    match abstraction.look(config.rules, me, *seen, time_is_up=time_is_up, save_overdue=store.save_overdue):
        case ReplaceRecord(after=record):  # No decision depends on the descriptions of failures.
            return store._replace(record=record._replace(root_cause=None, first_failure=None)), worker
        case WriteReport(report=report):
            if report == PRESENT and worker.failure:
                store = store._replace(failures=store.failures | {(name, worker.failure)})
            return _reported(store, name, worker.given.round, report), worker._replace(report=report)
        case Regrouping():
            return _joined(config, store, worker)
        case Failing():
            return _failed(config, store, worker)
        case Returning():
            return _stopped(store, worker, "queuing")
        case Concluding() | Reporting():
            knows_end = store.record.phase in ENDED and store.record.round == worker.given.round
            if knows_end and store.may_be_lost:
                worker = worker._replace(memory=worker.memory._replace(outcome=store.record.phase, closes=True))
            return _exited(config, store, worker, "exited" if knows_end else "departed")
    return None
