"""The contracts of ``model/agent/job``.

The arguments include what the job's state spaces leave out: explicit node ranks, several roles, and a second job.
"""

from __future__ import annotations

from typing import Any

from contract import Contract
from hypothesis import strategies as st

from rallypoint.model.agent.job import FAILED, SUCCEEDED, identity, node, planning, ranks
from rallypoint.model.agent.job import record as records
from rallypoint.model.agent.job.identity import Launch
from rallypoint.model.agent.job.ranks import Offer
from rallypoint.model.agent.job.record import (
    ACTIVE,
    ENDED,
    FINISHED,
    FINISHING,
    INTERRUPTED,
    LEFT,
    NOT_STARTED,
    PRESENT,
    REGROUPING,
    RUNNING,
    SUSPECTED,
    WITHDRAWN,
    Member,
    Record,
    RollCall,
)
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.core import codec
from rallypoint.model.core.node_ids import natural_key

PHASES = (RUNNING, FINISHING, SUSPECTED, REGROUPING, INTERRUPTED, NOT_STARTED, SUCCEEDED, FAILED)
NAMES = ("a", "b", "c", "d")
REPORTS = (PRESENT, FINISHED, WITHDRAWN, LEFT, None, None)
HERE, DONE, REJOINS, HAS_LEFT, SILENT, LOST = range(6)
"""The situation of a member, as an index into REPORTS. All members but a lost one have a heartbeat."""
BELOW_2, BELOW_3, BELOW_4 = st.integers(0, 1), st.integers(0, 2), st.integers(0, 3)
PHASE_INDEXES = st.integers(0, len(PHASES) - 1)
STANDINGS = st.lists(st.integers(HERE, LOST), min_size=1, max_size=3)


def offer(name: str, **fields: Any) -> Offer:
    return Offer(Member(name, name, name, label=name), **fields)


def call_of(standings: list[int], standbys: int = 0, max_restarts: int = 0) -> RollCall:
    members = [Member(name, f"ticket {name}", f"id {name}", max_restarts, name) for name in NAMES[: len(standings)]]
    pairs = list(zip(members, standings, strict=True))
    living = [*(it.rendezvous_id for it, standing in pairs if standing != LOST), *("x", "y")[:standbys]]
    reports = {it.ticket: report for it, standing in pairs if (report := REPORTS[standing])}
    return records.roll_call(members, living, reports)


@Contract.drawing(counts=st.lists(st.tuples(st.booleans(), st.integers(1, 8)), min_size=1, max_size=4))
def worker_ranks_are_dense(counts: list[tuple[bool, int]]) -> None:
    """The workers are numbered from 0 without a gap, over the whole job and within each role."""
    offers = [offer(NAMES[n], role="a" if is_a else "b", workers=count) for n, (is_a, count) in enumerate(counts)]
    for rank, (mine, given) in enumerate(zip(offers, ranks.assign_ranks(offers), strict=True)):
        everyone, alike = [it.workers for it in offers], [it.workers * (it.role == mine.role) for it in offers]
        assert given == (rank, len(offers), sum(everyone[:rank]), sum(everyone), sum(alike[:rank]), sum(alike))


@Contract.drawing(asked=BELOW_4, last=BELOW_4)
def a_requested_rank_comes_before_the_last_one(asked: int, last: int, is_recent: bool) -> None:
    """Node d asks for a rank, and node c had a rank in the last round. Of the others, the store's host comes first."""
    known = Record(round_id="last" if is_recent else "older")
    offers = [offer("a"), offer("b", hosts_store=True), offer("c", known=known, last_rank=last)]
    names = [it.member.node for it in ranks.order_nodes([*offers, offer("d", node_rank=asked)], "last")]
    placed = {"d": asked, "c": last} if is_recent and last != asked else {"d": asked}
    assert {name: names.index(name) for name in placed} == placed
    assert [name for name in names if name not in placed] == [name for name in "bac" if name not in placed]


@Contract.drawing(one=st.integers(0, 12), other=st.integers(0, 12), symbolic=False)
def numbers_in_names_sort_as_numbers(one: int, other: int) -> None:
    assert (natural_key(f"gpu{one}-z") < natural_key(f"gpu{other}-a")) == (one < other)
    assert natural_key(f"gpu{one}") < natural_key(f"npu{other}")


@Contract.drawing(asked=st.lists(st.integers(-1, 2), max_size=4))
def a_rank_that_is_requested_twice_is_a_conflict(asked: list[int]) -> None:
    offers = [offer(NAMES[n], node_rank=rank if rank >= 0 else None) for n, rank in enumerate(asked)]
    conflict, explicit = ranks.find_rank_conflict(offers), [rank for rank in asked if rank >= 0]
    assert (conflict is None) == (len(set(explicit)) == len(explicit))
    assert conflict is None or (conflict[0] != conflict[1] and conflict[0].node_rank == conflict[1].node_rank)


@Contract.drawing(standings=STANDINGS, standbys=BELOW_3)
def the_roll_call_accounts_for_every_member(standings: list[int], standbys: int) -> None:
    def having(*some: int) -> tuple[int, ...]:
        return tuple(rank for rank, standing in enumerate(standings) if standing in some)

    call = call_of(standings, standbys)
    assert (call.finished, call.withdrawn, call.silent) == (having(DONE), having(REJOINS), having(SILENT))
    assert call.missing == having(HAS_LEFT, LOST)
    assert (call.available, call.waiting) == (len(standings) - len(call.missing) + standbys, ("x", "y")[:standbys])


@Contract.drawing(number=BELOW_3, missing=st.lists(BELOW_3, max_size=2), symbolic=False)
def records_survive_their_text(number: int, missing: list[int], is_full: bool) -> None:
    record = Record(
        "job",
        round=number,
        missing=tuple(missing),
        probed=number or None,
        admitted=("a",) * number if is_full else None,
    )
    assert codec.decode(Record, codec.encode(record)) == record
    assert codec.decode(Offer, codec.encode(offer("a", known=record))) == offer("a", known=record)


@Contract.drawing(words=st.lists(st.tuples(BELOW_2, BELOW_2, BELOW_3), min_size=1, max_size=2))
def only_the_same_job_may_exit_idle(words: list[tuple[int, int, int]], late: bool, done: bool) -> None:
    """Each tuple has one word of the command lines of two members and of this node.

    This node belongs to the same job if its words differ only in places where the members' words differ, too.
    """
    first, second, mine = (Launch("r", tuple(NAMES[word[n]] for word in words)) for n in range(3))
    launches = identity.merge_launches([first, second])
    why = identity.why_another_job(mine, launches, came_late=late, finished_before=done)
    is_same = all(one != other or one == own for one, other, own in words)
    assert (why == "") == (is_same and not done and not late)


@Contract.drawing(phase=PHASE_INDEXES, standings=STANDINGS)
def a_round_starts_only_when_the_last_is_over(phase: int, standings: list[int], running: bool, is_new: bool) -> None:
    """No plan starts workers beside others, or in a job that has ended. Only a new job starts its restarts anew."""
    record = Record("job", "last", 4, PHASES[phase], restarts=2)
    call = call_of(standings) if record.phase in ACTIVE else None
    offers = [offer("x", workers_running=running, predecessor="job" * is_new)]
    plan = planning.plan_round(Rules(1, 4), record, call, offers, "new")
    if plan.action == planning.START:
        assert not running
        assert call is None or not {HERE, SILENT} & set(standings)
        assert is_new or record.phase not in ENDED
        assert (plan.record.round, plan.record.restarts) == (5, 0 if is_new else 2)
    if record.phase == INTERRUPTED and not running:
        assert plan.action == planning.START


def decided(phase: int, standings: list[int], max_restarts: int, **seen: bool) -> tuple[Record, node.Action]:
    """Return the record and the decision of rank 0, whose own situation is the first of ``standings``."""
    record = Record() if PHASES[phase] == NOT_STARTED else Record("job", "round", 1, PHASES[phase], suspect="a")
    report = REPORTS[standings[0]] or ""
    me = node.Node("a", "round", 0, False, SUCCEEDED if report == FINISHED else RUNNING, report, report == LEFT)
    call = call_of(standings, 0, max_restarts)
    return record, node.decide(Rules(2, 3), me, node.Observation(record, broken=True, call=call, **seen))


@Contract.drawing(phase=PHASE_INDEXES, standings=STANDINGS)
def success_needs_every_member(phase: int, standings: list[int], grace_over: bool, barrier_over: bool) -> None:
    """A member exits with the job's outcome only if there is one, and records success only if all have finished."""
    record, action = decided(phase, standings, 0, grace_over=grace_over, barrier_over=barrier_over)
    assert (action.kind == node.EXIT) == (record.phase in ENDED)
    is_complete = record.phase == FINISHING and all(standing == DONE for standing in standings)
    assert (action.record.phase == SUCCEEDED) == is_complete


@Contract.drawing(others=STANDINGS, max_restarts=BELOW_2)
def only_a_worker_failure_costs_a_restart(others: list[int], max_restarts: int, grace_over: bool) -> None:
    """A failure is a worker's if all members have answered the roll call. It ends a job that has no restart left."""
    _, action = decided(PHASES.index(SUSPECTED), [HERE, *others], max_restarts, grace_over=grace_over)
    have_answered = all(standing in (HERE, DONE) for standing in others)
    assert (action.kind == node.WAIT) == (SILENT in others and not grace_over)
    assert action.record.restarts == (have_answered and max_restarts > 0)
    assert (action.record.cause == records.WORKER_FAILURE) == have_answered
    assert not have_answered or action.record.phase == (INTERRUPTED if max_restarts else FAILED)


@Contract.drawing(standings=STANDINGS, standbys=BELOW_3, high=st.integers(1, 4))
def members_keep_their_places(standings: list[int], standbys: int, high: int, replaces: bool) -> None:
    """Standbys get only the places that members leave free. If the next round has room, all standbys get one."""
    call = call_of(standings, standbys)
    staying = len(standings) - len(call.missing) - replaces
    if 0 <= staying <= high:
        record = Rules(1, high).reserve_places(Record(replace_suspect=replaces), call)
        admitted = [
            name for name in call.waiting if not planning.is_place_reserved(record._replace(phase=INTERRUPTED), name)
        ]
        assert len(admitted) == min(standbys, high - staying)


@Contract.drawing(units=st.lists(st.integers(1, 2), min_size=1, max_size=3))
def all_nodes_need_one_unit(units: list[int]) -> None:
    conflict = planning.find_unit_conflict([offer(NAMES[n], node_unit=unit) for n, unit in enumerate(units)])
    assert (conflict is None) == (len(set(units)) == 1)
    assert conflict is None or conflict[0].node_unit != conflict[1].node_unit


@Contract.drawing(low=BELOW_4, high=st.integers(1, 4), unit=BELOW_3, available=st.integers(0, 8))
def a_round_has_whole_units_within_the_bounds(low: int, high: int, unit: int, available: int) -> None:
    """Bounds that allow no such round are rejected."""
    try:
        rules = Rules(low, high, unit)
    except ValueError:
        assert not (unit > 0 and 0 < low <= high and low % unit == high % unit == 0)
    else:
        sizes = [size for size in range(low, high + 1) if size % unit == 0]
        assert (sizes[0], sizes[-1]) == (low, high)
        assert available < low or rules.round_size(available) == max(size for size in sizes if size <= available)
