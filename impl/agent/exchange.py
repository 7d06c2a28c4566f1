"""The rank exchange that follows a rendezvous, on the store of its round. ``model/job/planning.py`` decides.

1. Every node writes its offer, and then takes part in PyTorch's own exchange, which all kinds of nodes understand.
2. After that, a missing offer means a node of PyTorch or of an earlier release. Such a round is *mixed*, and keeps
   PyTorch's ranks. Otherwise the coordinator plans the round and writes an assignment for every node.

Every wait raises DistError if the round breaks. Nothing is ever assumed in place of a missing value.
"""

from __future__ import annotations

import os
import secrets
import time
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

from torch.distributed import DistStoreError
from torch.distributed.elastic.rendezvous import RendezvousInfo

from rallypoint.impl.agent.record import JobStore, decode_stored
from rallypoint.impl.agent.story import OTHER_COMMAND, describe_changes
from rallypoint.model.job.codec import encode
from rallypoint.model.job.identity import Launch, merge_launches
from rallypoint.model.job.planning import REFUSE, RESUME, START, Plan, plan_round
from rallypoint.model.job.ranks import Offer, Ranks, find_rank_conflict
from rallypoint.model.job.record import ACTIVE, Member, Record
from rallypoint.model.job.roster import MAX_HISTORY_ROUNDS, Roster, RoundSummary
from rallypoint.model.job.rules import Rules

OFFER_TIMEOUT = timedelta(seconds=10)
_KEYS = "rallypoint/job"


class Application(NamedTuple):
    """A node's offer, with the facts that no decision depends on. ``down_s``: how long it has had no workers."""

    offer: Offer
    pid: int
    host: str
    liveness_port: int
    down_s: float


class Address(NamedTuple):
    """The workers' MASTER_ADDR and MASTER_PORT."""

    host: str
    port: int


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


class RankExchange:
    """One node's part in the exchange after the rendezvous that returned ``info``."""

    def __init__(self, info: RendezvousInfo) -> None:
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
            return bool(self._store.get(f"{_KEYS}/mixed") == b"yes")
        return bool(self._store.compare_set(f"{_KEYS}/mixed", b"", b"no" if all_offered else b"yes") == b"yes")

    def collect_offers(self) -> list[Application]:
        return [decode_stored(Application, text) for text in self._store.multi_get(self._offer_keys)]

    def publish_assignments(self, assignments: Sequence[Assignment]) -> None:
        keys = [f"{_KEYS}/assignment/{rank}" for rank in range(len(assignments))]
        self._store.multi_set(keys, [encode(assignment) for assignment in assignments])

    def wait_for_assignment(self) -> Assignment:
        return decode_stored(Assignment, self._store.get(f"{_KEYS}/assignment/{self._rank}"))

    def publish_address(self, address: Address) -> None:
        self._store.set(f"{_KEYS}/address", encode(address))

    def wait_for_address(self) -> Address:
        return decode_stored(Address, self._store.get(f"{_KEYS}/address"))


def coordinate(
    rules: Rules, job: JobStore, living_nodes: Callable[[], frozenset[str]], applications: Sequence[Application]
) -> list[Assignment]:
    """Plan the round, record it, and return one assignment for each application."""
    applications = _with_distinct_labels(applications)
    offers, new_id = [application.offer for application in applications], secrets.token_hex(6)
    while True:
        record = job.read_record()
        before, living = job.read_roster(record.round_id), living_nodes()
        if any(offer.member.rendezvous_id not in living for offer in offers):
            raise DistStoreError("a node was lost after it had made its offer")
        call = job.call_roll(before, living) if record.phase in ACTIVE else None
        plan = plan_round(rules, record, call, offers, new_id, before)
        roster = before._replace(members=tuple(offer.member for offer in plan.nodes))
        if plan.action == START:
            roster = _next_roster(job, record, before, plan, applications)
        if plan.action in (START, RESUME):
            job.write_roster(plan.record.round_id, roster)
        if plan.record == record or job.replace_record(plan.record):
            break
    if plan.action == START and record.round_id:
        job.delete_roster(record.round_id)
        staying = {member.node for member in roster.members}
        for member in before.members:
            if member.node not in staying:
                job.delete_reports(member.ticket)
    return _assignments(plan, roster, applications)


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
    job: JobStore, record: Record, before: Roster, plan: Plan, applications: Sequence[Application]
) -> Roster:
    if plan.record.job_id != record.job_id:
        before = Roster()
    members = tuple(offer.member for offer in plan.nodes)
    last_round = plan.record.round - 1
    down_s = max((one.down_s for one in applications if one.offer.known.round == last_round), default=0.0)
    changes = describe_changes(job, record, before, members)
    summary = RoundSummary(
        plan.record.round, time.time(), len(members), len(before.members), plan.record.restarts, changes, down_s
    )
    return Roster(
        members,
        merge_launches(application.offer.launch for application in applications),
        (*before.history, summary)[-MAX_HISTORY_ROUNDS:],
        max(before.largest_size, len(members)),
        before.total_down_s + down_s,
    )


def _explain_refusal(offers: Sequence[Offer]) -> str:
    if (conflict := find_rank_conflict(offers)) is not None:
        names = " and ".join(offer.member.label for offer in conflict)
        return f"{names} both have --node-rank={conflict[0].node_rank}: give every node its own rank"
    return OTHER_COMMAND


def _assignments(plan: Plan, roster: Roster, applications: Sequence[Application]) -> list[Assignment]:
    by_node = {application.offer.member.node: application for application in applications}
    offers = [application.offer for application in applications]
    refusal = _explain_refusal(offers) if plan.action == REFUSE else ""
    assignments = {it.member.node: Assignment(plan.action_of(it), plan.record, refusal=refusal) for it in offers}
    for offer, ranks in zip(plan.nodes, plan.ranks, strict=False):
        rank = (ranks.group_rank + 1) % ranks.group_world_size
        other = by_node[plan.nodes[rank].member.node]
        neighbour = Neighbour(rank, other.offer.member, other.host, other.liveness_port if len(by_node) > 1 else 0)
        assignments[offer.member.node] = Assignment(
            plan.action, plan.record, ranks, neighbour, roster.history[-1], launches=roster.launches
        )
    return list(assignments.values())
