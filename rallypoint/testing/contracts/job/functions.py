"""What the functions of ``model/job`` promise.

The arguments include what the job's state spaces leave out: explicit node ranks, a second job, Slurm, mixed rounds.
"""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st

from rallypoint.model.job import FAILED, SUCCEEDED, codec, identity, node, planning, ranks
from rallypoint.model.job import record as records
from rallypoint.model.job.evidence import Failure
from rallypoint.model.job.identity import Launch
from rallypoint.model.job.ranks import Offer
from rallypoint.model.job.record import (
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
from rallypoint.model.job.rules import Rules
from rallypoint.testing.contracts.contract import Contract

PHASES = (RUNNING, FINISHING, SUSPECTED, REGROUPING, INTERRUPTED, NOT_STARTED, SUCCEEDED, FAILED)
WORKERS = (RUNNING, SUCCEEDED, FAILED)
NAMES = ("a", "b", "c", "d")
REPORTS = (PRESENT, FINISHED, WITHDRAWN, LEFT, None, None)
HERE, DONE, REJOINS, HAS_LEFT, SILENT, LOST = range(6)
"""How a member stands, as an index of REPORTS. Only a lost one has no heartbeat."""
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


@Contract.drawing("assign_ranks", counts=st.lists(st.tuples(st.booleans(), st.integers(1, 8)), min_size=1, max_size=4))
def worker_ranks_are_dense(counts: list[tuple[bool, int]]) -> None:
    """The workers are numbered from 0 without a gap, over the whole job and within each role."""
    offers = [offer(NAMES[n], role="a" if is_a else "b", workers=count) for n, (is_a, count) in enumerate(counts)]
    for rank, (mine, given) in enumerate(zip(offers, ranks.assign_ranks(offers), strict=True)):
        everyone, alike = [it.workers for it in offers], [it.workers * (it.role == mine.role) for it in offers]
        assert given == (rank, len(offers), sum(everyone[:rank]), sum(everyone), sum(alike[:rank]), sum(alike))


@Contract.drawing("order_nodes", asked=BELOW_4, last=BELOW_4)
def a_requested_rank_comes_before_the_last_one(asked: int, last: int, is_recent: bool) -> None:
    """Node d asks for a rank and node c had one. Of the others, the store's host comes first."""
    known = Record(round_id="last" if is_recent else "older")
    offers = [offer("a"), offer("b", hosts_store=True), offer("c", known=known, last_rank=last)]
    names = [it.member.node for it in ranks.order_nodes([*offers, offer("d", node_rank=asked)], "last")]
    placed = {"d": asked, "c": last} if is_recent and last != asked else {"d": asked}
    assert {name: names.index(name) for name in placed} == placed
    assert [name for name in names if name not in placed] == [name for name in "bac" if name not in placed]


@Contract.drawing("natural_key", one=st.integers(0, 12), other=st.integers(0, 12), symbolic=False)
def numbers_in_names_sort_as_numbers(one: int, other: int) -> None:
    assert (ranks.natural_key(f"gpu{one}-z") < ranks.natural_key(f"gpu{other}-a")) == (one < other)
    assert ranks.natural_key(f"gpu{one}") < ranks.natural_key(f"npu{other}")


@Contract.drawing("find_rank_conflict", asked=st.lists(st.integers(-1, 2), max_size=4))
def a_rank_that_is_requested_twice_is_a_conflict(asked: list[int]) -> None:
    offers = [offer(NAMES[n], node_rank=rank if rank >= 0 else None) for n, rank in enumerate(asked)]
    conflict, explicit = ranks.find_rank_conflict(offers), [rank for rank in asked if rank >= 0]
    assert (conflict is None) == (len(set(explicit)) == len(explicit))
    assert conflict is None or (conflict[0] != conflict[1] and conflict[0].node_rank == conflict[1].node_rank)


@Contract.drawing("roll_call", standings=STANDINGS, standbys=BELOW_3)
def the_roll_call_accounts_for_every_member(standings: list[int], standbys: int) -> None:
    def having(*some: int) -> tuple[int, ...]:
        return tuple(rank for rank, standing in enumerate(standings) if standing in some)

    call = call_of(standings, standbys)
    assert (call.finished, call.withdrawn, call.silent) == (having(DONE), having(REJOINS), having(SILENT))
    assert call.missing == having(HAS_LEFT, LOST)
    assert (call.available, call.waiting) == (len(standings) - len(call.missing) + standbys, ("x", "y")[:standbys])


@Contract.drawing("suspected", "interrupted", streak=BELOW_3, restarts=BELOW_3)
def only_repeated_failures_make_a_streak(streak: int, restarts: int, is_same: bool) -> None:
    """A roll call remembers the streak, and a change of membership ends it. Neither transition costs a restart."""
    before = Record(phase=RUNNING, restarts=restarts, suspect="a", streak=streak)
    name = "a" if is_same else "b"
    assert records.suspected(before, name) == before._replace(phase=SUSPECTED, suspect=name, last_suspect="a")
    assert records.interrupted(before) == Record(phase=INTERRUPTED, restarts=restarts, cause=records.MEMBERSHIP_CHANGE)


@Contract.drawing("has_ended_since")
def only_the_end_of_the_same_job_is_final(is_same_job: bool, is_over: bool) -> None:
    earlier = Record("job", "round 1", phase=RUNNING)
    later = Record("job" if is_same_job else "other", "round 2", phase=FAILED if is_over else RUNNING)
    assert records.has_ended_since(earlier, later) == (is_same_job and is_over)


@Contract.drawing("has_gone_on", phase=PHASE_INDEXES)
def only_what_members_write_shows_that_a_job_lives(phase: int, is_same_job: bool, is_next_round: bool) -> None:
    earlier = Record("job", round=1, phase=REGROUPING)
    later = Record("job" if is_same_job else "other", round=1 + is_next_round, phase=PHASES[phase], doubt="a token")
    is_by_member = is_next_round or later.phase not in (REGROUPING, INTERRUPTED)
    assert identity.has_gone_on(earlier, later) == (is_same_job and is_by_member)


@Contract.drawing("encode", "decode", number=BELOW_3, missing=st.lists(BELOW_3, max_size=2), symbolic=False)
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


@Contract.drawing(
    "merge_launches", "why_another_job", words=st.lists(st.tuples(BELOW_2, BELOW_2, BELOW_3), min_size=1, max_size=2)
)
def only_the_same_job_may_exit_idle(words: list[tuple[int, int, int]], late: bool, before: bool, done: bool) -> None:
    """Each word is given for two members and for this node. Only where the members differ, this node may differ too."""
    first, second, mine = (Launch("r", tuple(NAMES[word[n]] for word in words)) for n in range(3))
    launches = identity.merge_launches([first, second])
    why = identity.why_another_job(mine, launches, came_late=late, ran_before=before, finished_before=done)
    is_same = all(one != other or one == own for one, other, own in words)
    assert (why == "") == (is_same and not done and not (late and before))


@Contract.drawing("runs_other_command", program=BELOW_2, argument=BELOW_2)
def a_newcomer_runs_the_program_of_its_role(program: int, argument: int, has_role: bool, is_relaunch: bool) -> None:
    """A relaunch needs the same arguments too. A role that the job does not have yet may run anything."""
    theirs = Launch("r", ("a", "a"))
    mine = Launch("r" if has_role else "other", (NAMES[program], NAMES[argument]))
    is_foreign = has_role and (program != 0 or (is_relaunch and argument != 0))
    assert identity.runs_other_command(mine, [theirs], is_relaunch=is_relaunch) == is_foreign


@Contract.drawing("find_differing_words", text=BELOW_2, extra=BELOW_3, symbolic=False)
def only_the_launch_time_is_no_difference(text: int, is_dated: bool, extra: int, late: bool) -> None:
    """The argument has another digest. Without the time it has the same one, unless its ``text`` differs."""
    member = Launch("r", ("train", "then", "last"), undated=("train", "a", "last"))
    command, undated = ("train", "now", "last", "more"), ("train", NAMES[text], "last", "more")
    mine = Launch("r", command[: 2 + extra], undated=undated[: 2 + extra] if is_dated else ())
    launches = (Launch("other", mine.command), *identity.merge_launches([member, member]))
    expected = (() if is_dated and text == 0 else (1,)) + ((2,), (), (3,))[extra]
    assert identity.find_differing_words(mine, launches) == expected
    assert identity.runs_other_command(mine, launches, is_relaunch=True) == bool(expected)
    why = identity.why_another_job(mine, launches[1:], came_late=late, ran_before=False)
    assert bool(why) == (late or bool(expected))


@Contract.drawing("why_another_job", "is_later_slurm_launch", job=BELOW_2, step=BELOW_2, symbolic=False)
def another_slurm_step_is_another_job(job: int, step: int, late: bool) -> None:
    theirs, mine = Launch("r", ("train",), ("0", "0")), Launch("r", ("train",), (str(job), str(step)))
    why = identity.why_another_job(mine, [theirs], came_late=late, ran_before=False)
    assert (why != "") == ((job, step) != (0, 0))
    assert identity.is_later_slurm_launch(mine.slurm, [theirs]) == (job == 0 and step != 0)
    assert not identity.is_later_slurm_launch((), [theirs, Launch("r", ("train",))])


@Contract.drawing("has_finished_and_left", label=BELOW_4)
def a_host_is_free_once_its_node_has_finished_and_left(label: int, has_finished: bool, is_alive: bool) -> None:
    member = Member("a", "a", "id", label=("gpu1", "gpu1[7]", "gpu10", "gpu2")[label])
    call = RollCall((member,), (0,) * has_finished, (), (), (), 0)
    is_free = identity.has_finished_and_left("gpu1", call, ["id"] * is_alive)
    assert is_free == (label < 2 and has_finished and not is_alive)


@Contract.drawing("plan_round", "is_attended", phase=PHASE_INDEXES, standings=STANDINGS)
def a_round_starts_only_when_the_last_is_over(phase: int, standings: list[int], running: bool, is_new: bool) -> None:
    """No plan starts workers beside others, or in a job that has ended. Only a new job starts its restarts anew."""
    record = Record("job", "last", 4, PHASES[phase], restarts=2)
    call = call_of(standings) if record.phase in ACTIVE else None
    offers = [offer("x", workers_running=running, predecessor="job" * is_new)]
    plan = planning.plan_round(Rules(1, 4), record, call, offers, "new")
    is_attended = call is not None and any(standing in (HERE, SILENT) for standing in standings)
    assert planning.is_attended(record, call) == is_attended
    is_complete = call is not None and all(standing == DONE for standing in standings)
    if (record.phase in ENDED or is_complete) and not is_new:
        assert plan == planning.Plan(planning.EXIT, record._replace(phase=SUCCEEDED) if is_complete else record)
    elif running or is_attended or record.phase == REGROUPING:
        assert plan.action == planning.RETRY
    else:
        opened = (
            Record("new", "new", 5, RUNNING, first_round=5) if is_new else Record("job", "new", 5, RUNNING, restarts=2)
        )
        assert plan[:3] == (planning.START, opened, tuple(offers))


@Contract.drawing(
    "is_everyone_here",
    "is_place_reserved",
    "is_undecided",
    phase=PHASE_INDEXES,
    joined=BELOW_3,
    expected=BELOW_3,
    living=BELOW_3,
    places=BELOW_3,
)
def the_next_round_waits_for_whom_it_expects(phase: int, joined: int, expected: int, living: int, places: int) -> None:
    """``places`` says who is admitted: anybody, only the members, or the standby x too."""
    record = Record(phase=PHASES[phase], expected=expected, admitted=(None, (), ("x",))[places])
    is_between = record.phase in (INTERRUPTED, REGROUPING)
    assert planning.is_everyone_here(record, joined, living) == (is_between and expected <= joined >= living)
    assert planning.is_place_reserved(record, "x") == (is_between and places == 1)
    assert planning.is_undecided(record) == (phase < 4)


@Contract.drawing("may_regroup_again", phase=PHASE_INDEXES)
def a_member_regroups_again_only_in_its_own_running_round(phase: int, is_own: bool) -> None:
    may_regroup = planning.may_regroup_again(Record("job", "round", 1, PHASES[phase]), "round" if is_own else "other")
    assert may_regroup == (is_own and PHASES[phase] in (RUNNING, REGROUPING))


@Contract.drawing("counts_on_next_round", expected=BELOW_4, left=BELOW_2)
def without_a_restart_the_job_counts_on_enough_nodes(is_over: bool, is_change: bool, expected: int, left: int) -> None:
    """That is so only after a change of membership which seemed to leave min nodes."""
    cause = records.MEMBERSHIP_CHANGE if is_change else records.WORKER_FAILURE
    record = Record(phase=INTERRUPTED if is_over else RUNNING, restarts=1, cause=cause, expected=expected)
    counts_on_it = planning.counts_on_next_round(Rules(2, 3), record, 1 + left)
    assert counts_on_it == (is_over and is_change and expected > 1 and not left)


def decided(phase: int, standings: list[int], max_restarts: int, **seen: bool) -> tuple[Record, node.Action]:
    """Return the record, and what rank 0 does once it has reported what ``standings`` says of it."""
    record = Record() if PHASES[phase] == NOT_STARTED else Record("job", "round", 1, PHASES[phase], suspect="a")
    report = REPORTS[standings[0]] or ""
    me = node.Node("a", "round", 0, False, SUCCEEDED if report == FINISHED else RUNNING, report, report == LEFT)
    call = call_of(standings, 0, max_restarts)
    return record, node.decide(Rules(2, 3), me, node.Observation(record, broken=True, call=call, **seen))


@Contract.drawing("decide", phase=PHASE_INDEXES, standings=STANDINGS)
def success_needs_every_member(phase: int, standings: list[int], grace_over: bool, barrier_over: bool) -> None:
    """A member exits with the job's outcome only if there is one, and records success only if all have finished."""
    record, action = decided(phase, standings, 0, grace_over=grace_over, barrier_over=barrier_over)
    assert (action.kind == node.EXIT) == (record.phase in ENDED)
    is_complete = record.phase == FINISHING and all(standing == DONE for standing in standings)
    assert (action.record.phase == SUCCEEDED) == is_complete


@Contract.drawing("decide", others=STANDINGS, max_restarts=BELOW_2)
def only_a_worker_failure_costs_a_restart(others: list[int], max_restarts: int, grace_over: bool) -> None:
    """It is one if every member has answered the roll call. Without a restart left, it fails the job."""
    _, action = decided(PHASES.index(SUSPECTED), [HERE, *others], max_restarts, grace_over=grace_over)
    have_answered = all(standing in (HERE, DONE) for standing in others)
    assert (action.kind == node.WAIT) == (SILENT in others and not grace_over)
    assert action.record.restarts == (have_answered and max_restarts > 0)
    assert (action.record.cause == records.WORKER_FAILURE) == have_answered
    assert not have_answered or action.record.phase == (INTERRUPTED if max_restarts else FAILED)


@Contract.drawing("decide_in_mixed_round", "gives_up_without_store", workers=BELOW_3, left=BELOW_3)
def without_the_record_a_node_counts_for_itself(workers: int, left: int, is_told: bool, leaving: bool) -> None:
    """This is so in a round with PyTorch's nodes, and while the store is away."""
    expected = (node.RESTART if is_told else node.WAIT, node.EXIT, node.RESTART if left else node.EXIT)[workers]
    assert node.decide_in_mixed_round(WORKERS[workers], left, is_told) == expected
    me = node.Node("a", "round", 0, workers=WORKERS[workers], leaving=leaving)
    assert node.gives_up_without_store(me, left, is_told) == (leaving or is_told or (workers, left) == (2, 0))


@Contract.drawing("Rules.reserve_places", standings=STANDINGS, standbys=BELOW_3, high=st.integers(1, 4))
def members_keep_their_places(standings: list[int], standbys: int, high: int, replaces: bool) -> None:
    """Standbys are admitted only to the places that remain, and all are if the next round has room."""
    call = call_of(standings, standbys)
    staying = len(standings) - len(call.missing) - replaces
    if 0 <= staying <= high:
        record = Rules(1, high).reserve_places(Record(replace_suspect=replaces), call)
        assert record.expected == staying + standbys
        assert record.admitted == (("x", "y")[: high - staying] if staying + standbys >= high else None)


@Contract.drawing(
    "Rules.address_unreachable",
    "Rules.store_host_leaves",
    "Rules.store_host_stays",
    phase=PHASE_INDEXES,
    others=BELOW_3,
    low=st.integers(1, 2),
)
def a_node_that_must_go_fails_only_a_job_that_needs_it(phase: int, others: int, low: int, is_first: bool) -> None:
    """A job needs its store while it runs, and min nodes to start. The store's host stays while others may need it."""
    rules, record = Rules(low, 2), Record("job", "job" if is_first else "later", phase=PHASES[phase])
    stranded = record._replace(phase=FAILED, cause=records.ADDRESS_UNREACHABLE)
    assert rules.address_unreachable(record, others) == (
        stranded if phase < 4 and is_first and others < low else record
    )
    storeless = record._replace(phase=FAILED, cause=records.STORE_HOST_LEFT)
    assert rules.store_host_leaves(record) == (storeless if phase < 5 else record)
    assert rules.store_host_stays(others, is_early=is_first) == (others >= low or is_first)
    assert not Rules(1, 1).store_host_stays(0, is_early=is_first)


@Contract.drawing("succeeds_without_store", workers=BELOW_3, phase=PHASE_INDEXES)
def a_finished_node_needs_no_store_unless_it_knows_of_a_failure(workers: int, phase: int, leaving: bool) -> None:
    me = node.Node("a", "round", 0, workers=WORKERS[workers], leaving=leaving)
    assert node.succeeds_without_store(me, Record(phase=PHASES[phase])) == (workers == 1 and phase < 2 and not leaving)


@Contract.drawing("choose_nodes", count=BELOW_4, symbolic=False)
def members_get_their_places_before_newcomers(count: int, replaces: bool) -> None:
    """Node c had rank 0, node b rank 1, and node d a rank before that. A node that is to be replaced comes last."""
    last, former = Record(round_id="last"), offer("d", known=Record(round_id="earlier"), last_rank=0)
    offers = [offer("a"), offer("b", known=last, last_rank=1), offer("c", known=last, last_rank=0), former]
    chosen = ranks.choose_nodes(offers, count, "last", "c" if replaces else "")
    assert [it.member.node for it in chosen] == list("bdac" if replaces else "cbda")[:count]


@Contract.drawing("find_unit_conflict", units=st.lists(st.integers(1, 2), min_size=1, max_size=3))
def all_nodes_need_one_unit(units: list[int]) -> None:
    conflict = planning.find_unit_conflict([offer(NAMES[n], node_unit=unit) for n, unit in enumerate(units)])
    assert (conflict is None) == (len(set(units)) == 1)
    assert conflict is None or conflict[0].node_unit != conflict[1].node_unit


@Contract.drawing("can_restart_wait")
def only_newcomers_can_wait(has_newcomers: bool, has_failed: bool, has_lost: bool) -> None:
    seen = node.Observation(Record(phase=SUSPECTED if has_failed else RUNNING), newcomers=has_newcomers)
    call = RollCall((), (), (), (0,) if has_lost else (), (), 1)
    assert node.can_restart_wait(seen, call) == (has_newcomers and not has_failed and not has_lost)


@Contract.drawing("failed_fatally", restarts=BELOW_3)
def a_fatal_exit_ends_the_job(restarts: int) -> None:
    earlier = Failure(round=1)
    record = Record(round=2, phase=RUNNING, restarts=restarts, first_failure=earlier)
    failed = records.failed_fatally(record, "a", Failure(exit_code=42))
    assert (failed.phase, failed.restarts, failed.first_failure) == (FAILED, restarts, earlier)
    assert failed.root_cause == Failure(exit_code=42, round=2)
