"""The steps of ``system.py`` that exist only if the store may come back empty, or be replaced by that of the next job.

Either can happen between any two requests. So a node first hears of the end and then reads the outcome, it closes the
run in a step of its own, and rank 0 chooses the port after the plan is written.

``system.py`` names a round by a serial number, which stands for its id. The machine also needs the round's job and the
number that the nodes see, and gets both from ``Store.rounds``. No lifetime of a listed port runs out here. The restart
count and the suspect are those of the present store, and no standby acts as a witness of the lost round.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from rallypoint.model.agent.job import FAILED, SUCCEEDED, abstraction, admission, assignments, fencing, planning
from rallypoint.model.agent.job.abstraction import Agent
from rallypoint.model.agent.job.assignments import Application
from rallypoint.model.agent.job.fencing import GivenPort
from rallypoint.model.agent.job.machine.values import Problem, Trouble
from rallypoint.model.agent.job.ranks import Offer
from rallypoint.model.agent.job.record import ENDED, Member, Record, RollCall
from rallypoint.model.agent.job.roster import Roster, RoundSummary
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.agent.job.state import Assignment, Memory, PlannedRound, Store, Worker
from rallypoint.model.core.run import may_close_store
from rallypoint.model.relation import Move

FIRST_ROUND_ID = "1"
"""The id of the job in every record of ``system.py``."""


def replace_store(agent: Agent, store: Store, worker: Worker, others: tuple[int, ...]) -> Iterator[Move]:
    """Yield the two faults. If this node hosts the store, its workers die, and a new agent takes its slot."""
    has_host_exited = agent.hosts_store and worker.pc in ("departed", "exited", "not needed")
    if store.record.phase in ENDED and agent.hosts_store and not has_host_exited:
        return
    empty = Store(
        free_ports=store.free_ports,
        may_be_lost=True,
        copies=frozenset(copy for copy in store.copies if not (agent.hosts_store and copy[0] == worker.id)),
        rounds=store.rounds,
        launch=store.launch + has_host_exited,
        lost=(*store.lost, store.summarize(others)),
    )
    if agent.hosts_store:
        worker = Worker(worker.id, memory=Memory(home=empty.incarnation, launch=empty.launch))
    if has_host_exited:
        yield Move("StartNextJob", empty, worker, "next_jobs")
    else:
        yield Move("LoseStore", empty, worker, "store_losses")


def moves(agent: Agent, store: Store, worker: Worker) -> Iterator[Move]:
    memory, record = worker.memory, store.record
    may_follow = worker.pc == "queuing" and not agent.came_late
    if may_follow and record.phase not in ENDED and memory.job != store.planned(record.round).job:
        following = _following(store, memory, record.round)._replace(home=memory.home or store.incarnation)
        yield Move("FollowJob", store, worker._replace(memory=following))
    if memory.closes:
        joined_in = memory.home if memory.has_joined else 0
        may_close = not agent.is_on_tcp_store or may_close_store(
            joined_in, store.incarnation, hosts_store=agent.hosts_store
        )
        closed = store._replace(closed=store.closed or memory.outcome) if may_close else store
        yield Move("CloseRun", closed, worker._replace(memory=memory._replace(closes=False)))
    elif worker.pc == "shut out":
        pc = "not needed" if _is_not_needed(agent, store, worker) else "exited"
        yield Move("ReadOutcome", store, worker._replace(pc=pc))
    mail = dict(store.mail).get(worker.id, Assignment())
    is_told = worker.pc == "joining" and worker.id not in store.unpublished and record.phase not in ENDED
    if is_told and mail.action == planning.START and mail.master == int(worker.id) and not mail.port:
        yield from _choose_port(agent.rules, store, worker, mail.round)


# --- what a node remembers --------------------------------------------------------------------------------------------


def registered(store: Store, worker: Worker) -> Worker:
    """Return the node once it has joined this store. Unless it regroups, it has read the record before."""
    if not store.may_be_lost:
        return worker
    memory = _following(store, worker.memory, store.record.round) if worker.pc == "queuing" else worker.memory
    return worker._replace(memory=memory._replace(home=store.incarnation, has_joined=True, launch=store.launch))


def begun(store: Store, worker: Worker, mail: Assignment) -> Worker:
    """Return the node once it has its ranks. It remembers that round even if its workers never start."""
    if not store.may_be_lost:
        return worker
    return worker._replace(given=mail, memory=_following(store, worker.memory, mail.round))


def with_copy(store: Store, name: str, round: int) -> Store:
    """With its address, a node gets a copy of the list of ports."""
    if not store.may_be_lost:
        return store
    kept = frozenset(copy for copy in store.copies if copy[0] != name)
    return store._replace(copies=kept | {(name, listed) for listed in store.planned(round).listed})


def _following(store: Store, memory: Memory, round: int) -> Memory:
    return memory._replace(job=store.planned(round).job, launch=store.launch if round else memory.launch)


def _id(serial: int) -> str:
    return str(serial) if serial else ""


def _real_record(store: Store, round: int) -> Record:
    """Return the present record with the ids and the number that the nodes know this round by."""
    planned = store.planned(round)
    return store.record._replace(job_id=_id(planned.job), round_id=_id(round), round=planned.number)


# --- the end of the job -----------------------------------------------------------------------------------------------


def hear_of_end(agent: Agent, store: Store, worker: Worker) -> Iterator[Memory]:
    """Yield the memory of a node without a place for each way in which it can now hear that the job has ended."""
    if worker.pc not in ("queuing", "joining"):
        return
    memory, record = worker.memory, _real_record(store, store.record.round)
    sources = {
        "run": store.closed,
        "record": record.phase if admission.has_job_ended(record, _id(memory.job), "") else "",
        "plan": record.phase if worker.id in store.intact else "",
    }
    node = abstraction.remembering(agent, _id(memory.job), has_joined=memory.has_joined)
    for source, outcome in sources.items():
        if outcome in ENDED:
            heard = memory._replace(home=memory.home or store.incarnation, outcome=outcome, source=source)
            yield heard._replace(closes=abstraction.closes_run(node, _problem(heard)))


def _problem(memory: Memory) -> Problem:
    if memory.source != "run":
        return Problem(Trouble.JOB_ENDED, outcome=memory.outcome)
    if memory.outcome == SUCCEEDED:
        return Problem(Trouble.CLOSED_AS_SUCCESS)
    return Problem(Trouble.CLOSED, outcome=memory.outcome)


def _is_not_needed(agent: Agent, store: Store, worker: Worker) -> bool:
    memory, present = worker.memory, _real_record(store, store.record.round)
    # A node that has found the run closed as failed never looks at the rendezvous again, so it notices no other store.
    is_stranger = memory.home != store.incarnation and (memory.source, memory.outcome) != ("run", FAILED)
    node = abstraction.remembering(agent, _id(memory.job), has_joined=memory.has_joined, is_stranger=is_stranger)
    final = Record(_id(memory.job), phase=memory.outcome) if memory.source == "record" else None
    node = node._replace(final_record=final, had_workers_failed=worker.workers == FAILED)
    has_roster = final is None or (present.phase in ENDED and present.job_id == final.job_id)
    roster = Roster(store.members, store.launches) if has_roster else Roster()
    return abstraction.exits_with_zero(node, _problem(memory), final or present, roster)


# --- the plan and the ports -------------------------------------------------------------------------------------------


def plan_round(
    rules: Rules, store: Store, call: RollCall | None, stopped: tuple[int, ...]
) -> tuple[planning.Plan, Store]:
    """Return the coordinator's plan, and the store with the ports that it has listed and the round that it starts."""
    offers, serial = sorted(store.coordinator.offers), len(store.rounds) + 1
    copies = frozenset(
        (offer.known.round, listed) for offer in offers for name, listed in store.copies if name == offer.member.node
    )
    real_offers = [offer._replace(known=_real_record(store, offer.known.round)) for offer in offers]
    applications = tuple(
        _application(store, offer, {listed for name, listed in store.copies if name == offer.member.node})
        for offer in real_offers
    )
    record, roster = _real_record(store, store.record.round), Roster(store.members, store.launches)
    ports = abstraction.relist_ports(
        rules, record, Roster(history=_history(store)), applications, _given_ports(store, store.listed)
    )
    plan = planning.plan_round(rules, record, call, real_offers, str(serial), roster, stopped)
    after, round = store._replace(listed=_rounds_of(ports)), store.record.round
    if plan.action == planning.START:
        freed = round if rules.frees_port(stopped, len(store.members)) else 0
        planned = PlannedRound(int(plan.record.job_id), plan.record.round, store.incarnation, copies, freed)
        after, round = after._replace(rounds=(*store.rounds, planned)), serial
    renamed = plan.record._replace(job_id=FIRST_ROUND_ID if round else "", round=round)
    nodes = tuple(offers[real_offers.index(offer)] for offer in plan.nodes)
    return plan._replace(record=renamed, nodes=nodes), after


def _history(store: Store) -> tuple[RoundSummary, ...]:
    """Return the rounds of the recorded job in the present store."""
    present = store.planned(store.record.round).job, store.incarnation
    return tuple(
        RoundSummary(planned.number, round_id=_id(serial))
        for serial, planned in enumerate(store.rounds, 1)
        if (planned.job, planned.incarnation) == present
    )


def _choose_port(rules: Rules, store: Store, worker: Worker, round: int) -> Iterator[Move]:
    planned = store.planned(round)
    assignment = assignments.Assignment(planning.START, _real_record(store, round), stopped_round=_id(planned.freed))
    copies = [(known, {listed}) for known, listed in sorted(planned.copies)] or [(0, set())]
    applications = tuple(
        _application(store, Offer(Member("", "", ""), known=_real_record(store, known)), copy) for known, copy in copies
    )
    in_use = abstraction.find_ports_to_avoid(rules, assignment, applications, _given_ports(store, store.listed))
    port = fencing.choose_port(None, in_use, lambda taken: min(store.free_ports - taken, default=None), lambda _: True)
    if port is None:
        return
    listed = _rounds_of(in_use) | {round}
    rounds = (*store.rounds[: round - 1], planned._replace(port=port, listed=listed), *store.rounds[round:])
    mail = frozenset((name, it._replace(port=port) if it.round == round else it) for name, it in store.mail)
    yield Move("ChoosePort", store._replace(listed=listed, rounds=rounds, mail=mail), worker)


def _application(store: Store, offer: Offer, copy: Collection[int]) -> Application:
    return Application(offer, 0, "", 0, 0.0, ports=_given_ports(store, copy))


def _given_ports(store: Store, rounds: Collection[int]) -> tuple[GivenPort, ...]:
    return tuple(
        GivenPort(store.planned(round).number, str(round), "host", store.planned(round).port, lifetime=1.0)
        for round in sorted(rounds)
    )


def _rounds_of(ports: Collection[GivenPort]) -> frozenset[int]:
    return frozenset(int(port.round_id) for port in ports)
