"""The rank exchange that follows a rendezvous, on the store of its round. ``model/job/planning.py`` decides.

1. Every node writes its offer, and then takes part in PyTorch's own exchange, which all kinds of nodes understand.
2. After that, a missing offer means a node of PyTorch or of an earlier release. Such a round is *mixed*, and keeps
   PyTorch's ranks. Otherwise the coordinator plans the round and writes an assignment for every node.

Every wait raises DistError if the round breaks. Nothing is ever assumed in place of a missing value.

A node that was held up can find other keys than those of its round: the others delete theirs once a later round has
started, and a store that has come back empty counts its rounds anew. So a value names the attempt or the round that it
is for. Where it cannot, the node makes sure afterwards that its round still exists.
"""

from __future__ import annotations

import os
import secrets
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from torch.distributed import DistStoreError
from torch.distributed.elastic.rendezvous import RendezvousConnectionError, RendezvousInfo

from rallypoint.impl.core.outage import retry_once
from rallypoint.impl.job.record import JobStore, decode_stored
from rallypoint.impl.job.story import NO_HEARTBEAT, OTHER_COMMAND, describe_changes, describe_repeated_loss
from rallypoint.model.job.codec import encode
from rallypoint.model.job.events import Planned
from rallypoint.model.job.fencing import GivenPort
from rallypoint.model.job.identity import Launch, host_of, merge_launches
from rallypoint.model.job.losses import charge_returning_nodes, keeps_being_lost, update_losses
from rallypoint.model.job.planning import REFUSE, RESUME, START, Plan, find_unit_conflict, plan_round
from rallypoint.model.job.ranks import Offer, Ranks, find_rank_conflict
from rallypoint.model.job.record import ACTIVE, FINISHED, LEFT, WORKER_FAILURE, Member, Record
from rallypoint.model.job.roster import MAX_HISTORY_ROUNDS, Loss, Roster, RoundSummary
from rallypoint.model.job.rules import Rules

OFFER_TIMEOUT = timedelta(seconds=10)
_KEYS = "rallypoint/job"


class Application(NamedTuple):
    """A node's offer, with the facts that the plan does not depend on.

    ``down_s`` is how long it has had no workers, and ``joining_s`` how long it has known that its last round is over.
    ``ports`` are those that were in use in that round.
    """

    offer: Offer
    pid: int
    host: str
    liveness_port: int
    down_s: float
    joining_s: float = 0.0
    ports: tuple[GivenPort, ...] = ()


class Address(NamedTuple):
    """The workers' MASTER_ADDR and MASTER_PORT."""

    host: str
    port: int


class _Announcement(NamedTuple):
    """An ``Address``, and all ports that workers may connect to."""

    host: str
    port: int
    ports: tuple[GivenPort, ...] = ()
    round_id: str = ""
    """It is empty if rank 0 is of an earlier release."""


class Neighbour(NamedTuple):
    """The member whose process a node watches."""

    rank: int
    member: Member
    host: str
    port: int


class Assignment(NamedTuple):
    """One node's part of the plan. ``ranks`` is set for START and RESUME, and ``refusal`` for REFUSE."""

    action: str
    record: Record
    ranks: Ranks | None = None
    neighbour: Neighbour | None = None
    summary: RoundSummary = RoundSummary()
    refusal: str = ""
    launches: tuple[Launch, ...] = ()
    attempt: int | None = None
    """How often the job's workers were restarted. It is None if the round has an agent that counts only failures."""
    lifetime: float = 0.0
    """The longest ``lifetime`` of the round's members."""
    stopped_round: str = ""
    """The id of the last round, if all its members are known to have stopped their workers."""
    ticket: str = ""
    """The ticket of the offer that this answers. It is empty if the coordinator is of an earlier release."""


class RankExchange:
    """One node's part, under this ``ticket``, in the exchange after the rendezvous that returned ``info``.

    ``is_round_over`` asks the store whether that rendezvous has been superseded or lost.
    """

    def __init__(self, info: RendezvousInfo, ticket: str, is_round_over: Callable[[], bool]) -> None:
        self._ticket = ticket
        self._is_round_over = is_round_over
        self._store: Any = info.store  # PyTorch's stubs do not admit bytes as values.
        self._rank = info.rank
        self._offer_keys = [f"{_KEYS}/offer/{rank}" for rank in range(info.world_size)]

    def publish_offer(self, application: Application) -> None:
        self._store.set(self._offer_keys[self._rank], encode(application))

    def is_mixed(self) -> bool:
        """Agree with the other nodes on whether the round is mixed. Call it after PyTorch's exchange."""
        keys = self._offer_keys if self._rank == 0 else self._offer_keys[:1]
        if os.environ.get("TORCH_ELASTIC_WORKER_IDENTICAL") == "1":  # PyTorch's exchange has waited for nobody.
            deadline = time.monotonic() + OFFER_TIMEOUT.total_seconds()
            try:
                self._store.wait(keys, OFFER_TIMEOUT)
            except DistStoreError:
                if time.monotonic() < deadline:
                    raise
        all_offered = self._store.check(keys)
        if all_offered and self._rank != 0:
            answer = self._store.get(f"{_KEYS}/mixed")
        else:
            answer = self._store.compare_set(f"{_KEYS}/mixed", b"", b"no" if all_offered else b"yes")
        if answer == b"yes":
            self._check_origin("", self._ticket)
        return bool(answer == b"yes")

    def collect_offers(self) -> list[Application]:
        applications = [decode_stored(Application, text) for text in self._store.multi_get(self._offer_keys)]
        self._check_origin(applications[self._rank].offer.member.ticket, self._ticket)
        return applications

    def publish_assignments(self, assignments: Sequence[Assignment]) -> None:
        keys = [f"{_KEYS}/assignment/{rank}" for rank in range(len(assignments))]
        self._store.multi_set(keys, [encode(assignment) for assignment in assignments])

    def wait_for_assignment(self) -> Assignment:
        assignment = decode_stored(Assignment, self._store.get(f"{_KEYS}/assignment/{self._rank}"))
        if assignment.ticket or assignment.action != REFUSE:  # A refused node that exits ends the round.
            self._check_origin(assignment.ticket, self._ticket)
        return assignment

    def publish_address(self, address: Address, ports: tuple[GivenPort, ...], round_id: str) -> None:
        self._store.set(f"{_KEYS}/address", encode(_Announcement(address.host, address.port, ports, round_id)))

    def wait_for_address(self, round_id: str) -> tuple[Address, tuple[GivenPort, ...]]:
        """Return the address of the workers' store, and the ports that are in use."""
        announced = decode_stored(_Announcement, self._store.get(f"{_KEYS}/address"))
        self._check_origin(announced.round_id, round_id)
        return Address(announced.host, announced.port), announced.ports

    def _check_origin(self, found: str, expected: str) -> None:
        """Raise DistStoreError unless what was read is of this exchange. ``found`` is empty if it does not say."""
        if found != expected and (found or self._is_round_over()):
            raise DistStoreError("the round ended while this node was held up")


def coordinate(
    rules: Rules,
    job: JobStore,
    living_nodes: Callable[[], frozenset[str]],
    applications: Sequence[Application],
    heartbeat_timeout: float = 0.0,
    keeps_out: Callable[[Record], bool] = lambda record: False,
) -> list[Assignment]:
    """Plan the round, record it, and return one assignment for each application.

    ``keeps_out`` tells whether a record reserves all places for others. It may be newer than the rendezvous.
    """
    applications = _with_distinct_labels(applications)
    offers, new_id = [application.offer for application in applications], secrets.token_hex(6)
    while True:
        record = job.read_record()
        if keeps_out(record):
            raise DistStoreError("the members of the last round need their places")
        before, living = job.read_roster(record.round_id), living_nodes()
        if any(offer.member.rendezvous_id not in living for offer in offers):
            raise DistStoreError("a node was lost after it had made its offer")
        call = job.call_roll(before, living) if record.phase in ACTIVE else None
        stopped = job.find_stopped(record, before, offers)
        plan = plan_round(rules, record, call, offers, new_id, before, stopped)
        job.trace(Planned(record, before.members, call, stopped, tuple(offers), plan))
        roster = before._replace(members=tuple(offer.member for offer in plan.nodes))
        if plan.action == START:
            is_same_job = plan.record.job_id == record.job_id
            losses = _find_losses(job, before, offers) if is_same_job else ()
            plan = charge_returning_nodes(rules, record, plan, losses, time.time())
            roster = _next_roster(job, record, before if is_same_job else Roster(), plan, applications, living)
            unnoticed_s = 0.0 if record.cause == WORKER_FAILURE else heartbeat_timeout
            roster = _with_down_time(roster, applications, unnoticed_s)._replace(losses=losses)
        if plan.action in (START, RESUME):
            job.write_roster(plan.record.round_id, roster)
        if plan.record == record or _record_plan(job, plan):
            break
    if plan.action == START and record.round_id:
        _delete_round(job, record.round_id, before, roster)
    has_stopped = bool(before.members) and rules.frees_port(stopped, len(before.members))
    return _assignments(plan, roster, applications, record.round_id if has_stopped else "")


def _record_plan(job: JobStore, plan: Plan) -> bool:
    """After a lost reply, a second plan would find that the round has resumed, and would stop its workers."""
    write = partial(job.replace_record, plan.record)
    return retry_once(write) if plan.action == RESUME else write()


def _find_losses(job: JobStore, before: Roster, offers: Sequence[Offer]) -> tuple[Loss, ...]:
    present = {offer.member.node for offer in offers}
    absent = [member for member in before.members if member.node not in present]
    lost = [member for member in absent if job.read_report(member.ticket) not in (LEFT, FINISHED)]
    return update_losses(before.losses, lost, present, time.time())


def _delete_round(job: JobStore, round_id: str, before: Roster, after: Roster) -> None:
    """Delete the keys of an earlier round that no node of the next one will delete. If that fails, they stay."""
    staying = {member.node for member in after.members}
    with suppress(RendezvousConnectionError):
        job.delete_roster(round_id)
        for member in before.members:
            if member.node not in staying:
                job.delete_reports(member.ticket)


def _with_distinct_labels(applications: Sequence[Application]) -> list[Application]:
    """Add the process id to the labels of nodes that share a host."""
    counts = Counter(application.offer.member.label for application in applications)
    labelled = []
    for application in applications:
        member = application.offer.member
        if counts[member.label] > 1:
            member = member._replace(label=f"{member.label}[{application.pid}]")
        labelled.append(application._replace(offer=application.offer._replace(member=member)))
    return labelled


def _next_roster(
    job: JobStore,
    record: Record,
    before: Roster,
    plan: Plan,
    applications: Sequence[Application],
    living: frozenset[str],
) -> Roster:
    members = tuple(offer.member for offer in plan.nodes)
    present = {application.offer.member.node for application in applications}
    summary = RoundSummary(
        round=plan.record.round,
        started=time.time(),
        nodes=len(members),
        previous_nodes=len(before.members),
        restarts=plan.record.restarts,
        changes=describe_changes(job, record, before, members, present, living),
    )
    if before.members and plan.record.restarts > record.restarts:
        charge = f"that uses up a restart, because the same host keeps being lost (restart {plan.record.restarts})"
        summary = summary._replace(changes=(*summary.changes, charge))
    return Roster(
        members,
        merge_launches(application.offer.launch for application in applications),
        (*before.history, summary)[-MAX_HISTORY_ROUNDS:],
        max(before.largest_size, len(members)),
        before.total_down_s,
    )


def _with_down_time(roster: Roster, applications: Sequence[Application], unnoticed_s: float) -> Roster:
    """Add how long no workers ran before the roster's round. A silent node had stopped them ``unnoticed_s`` earlier."""
    summary = roster.history[-1]
    survivors = [application for application in applications if application.offer.known.round == summary.round - 1]
    down_s = max((survivor.down_s for survivor in survivors), default=0.0)
    if survivors and any(NO_HEARTBEAT in change for change in summary.changes):
        down_s = max(down_s, unnoticed_s + max(survivor.joining_s for survivor in survivors))
    history = (*roster.history[:-1], summary._replace(down_s=down_s))
    return roster._replace(history=history, total_down_s=roster.total_down_s + down_s)


def _explain_refusal(plan: Plan, roster: Roster, offers: Sequence[Offer]) -> str:
    if (conflict := find_rank_conflict(offers)) is not None:
        names = " and ".join(offer.member.label for offer in conflict)
        return f"{names} both have --node-rank={conflict[0].node_rank}: give every node its own rank"
    if (conflict := find_unit_conflict(offers)) is not None:
        units = " and ".join(f"{offer.member.label} has node_unit={offer.node_unit}" for offer in conflict)
        return f"{units}: give all nodes the same value"
    for offer in plan.nodes:
        if keeps_being_lost(offer.member.label, roster.losses, time.time()):
            return f"{describe_repeated_loss(host_of(offer.member.label))}; the job goes on without this node"
    return OTHER_COMMAND


def _assignments(
    plan: Plan, roster: Roster, applications: Sequence[Application], stopped_round: str
) -> list[Assignment]:
    by_node = {application.offer.member.node: application for application in applications}
    offers = [application.offer for application in applications]
    refusal = _explain_refusal(plan, roster, offers) if plan.action == REFUSE else ""
    lifetimes = [offer.member.lifetime for offer in plan.nodes]
    attempt = plan.record.round - plan.record.first_round if all(lifetimes) else None
    lifetime = max(lifetimes, default=0.0)
    assignments = {}
    for offer, ranks in zip(plan.nodes, plan.ranks, strict=False):
        rank = (ranks.group_rank + 1) % ranks.group_world_size
        other = by_node[plan.nodes[rank].member.node]
        neighbour = Neighbour(rank, other.offer.member, other.host, other.liveness_port if len(plan.nodes) > 1 else 0)
        assignments[offer.member.node] = Assignment(
            action=plan.action,
            record=plan.record,
            ranks=ranks,
            neighbour=neighbour,
            summary=roster.history[-1],
            launches=roster.launches,
            attempt=attempt,
            lifetime=lifetime,
            stopped_round=stopped_round,
        )
    for offer in offers:
        assignments.setdefault(offer.member.node, Assignment(plan.action_of(offer), plan.record, refusal=refusal))
    return [assignments[offer.member.node]._replace(ticket=offer.member.ticket) for offer in offers]
