"""When a round ends, who is in the next one, and what its line in the log says."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

from rallypoint.model.job import FAILED, SUCCEEDED, admission, fencing, losses, marks, node, planning, ranks
from rallypoint.model.job.admission import Arrivals, LastCall
from rallypoint.model.job.assignments import (
    Application,
    Assignment,
    LastRound,
    assign,
    complete_plan,
    find_absent,
    find_lost_ports,
    with_distinct_labels,
)
from rallypoint.model.job.fates import Fates, call_roll
from rallypoint.model.job.identity import Launch
from rallypoint.model.job.node import Node, Observation
from rallypoint.model.job.planning import BENCH, EXIT, REFUSE, RESUME, RETRY, START
from rallypoint.model.job.ranks import Offer
from rallypoint.model.job.record import (
    FINISHED,
    FINISHING,
    INTERRUPTED,
    LEFT,
    MEMBERSHIP_CHANGE,
    PRESENT,
    REGROUPING,
    REPEATED_LOSS,
    RUNNING,
    SUSPECTED,
    WITHDRAWN,
    WORKER_FAILURE,
    Member,
    Record,
    roll_call,
)
from rallypoint.model.job.roster import MAX_HISTORY_ROUNDS, Loss, Roster, RoundSummary
from rallypoint.model.job.rules import Rules
from rallypoint.testing.contracts.contract import for_all
from rallypoint.testing.contracts.job.scripted import LIMITS, MEMBER_IDS, MEMBERS, RECORD, ROSTER

NOW = 5000.0
OVER = RECORD._replace(phase=INTERRUPTED, cause=MEMBERSHIP_CHANGE)
TRAIN = Launch("default", ("train", "a"))


def returning(rank: int, **fields: Any) -> Offer:
    return Offer(MEMBERS[rank], known=RECORD, last_rank=rank, launch=TRAIN)._replace(**fields)


def newcomer(name: str = "x", host: str = "", **fields: Any) -> Offer:
    member = Member(name, f"ticket-{name}", f"id-{name}", 1, host or f"host-{name}", lifetime=1.0, liveness_port=1)
    return Offer(member, launch=TRAIN)._replace(**fields)


def coordinate(
    rules: Rules, last: LastRound, offers: Sequence[Offer], down_s: float = 0.0
) -> tuple[dict[str, Assignment], Roster]:
    """Return the assignment of each node, and the roster."""
    applications = with_distinct_labels(
        [Application(it, pid, it.member.host, it.member.liveness_port, down_s, 2.0) for pid, it in enumerate(offers)]
    )
    offers = [application.offer for application in applications]
    plan = planning.plan_round(rules, last.record, last.call, offers, "next", last.roster, last.stopped)
    plan, roster = complete_plan(rules, last, plan, applications, LIMITS.heartbeat_s, NOW)
    assignments = assign(rules, last, plan, roster, applications, NOW)
    assert [it.ticket for it in assignments] == [offer.member.ticket for offer in offers]
    return {offer.member.node: it for offer, it in zip(offers, assignments, strict=True)}, roster


def after(record: Record = OVER, roster: Roster = ROSTER, **fields: Any) -> LastRound:
    return LastRound(record, roster, frozenset(), None, (0,), Fates())._replace(**fields)


def actions_of(assignments: dict[str, Assignment]) -> dict[str, str]:
    return {name: assignment.action for name, assignment in assignments.items()}


@for_all(third=(PRESENT, WITHDRAWN, None), low=(2, 3), restarts=(0, 1), standbys=(0, 1))
def a_lost_node_fails_only_a_job_that_can_neither_go_on_nor_wait(
    third: str | None, low: int, restarts: int, standbys: int
) -> None:
    reports = {"ticket-a": PRESENT, "ticket-b": LEFT, **({"ticket-c": third} if third else {})}
    call = roll_call(MEMBERS, MEMBER_IDS | set(["id-x"][:standbys]), reports)
    seen = Observation(RECORD._replace(phase=SUSPECTED, suspect="a", restarts=restarts), grace_over=True, call=call)
    record = node.decide(Rules(low, 3), Node("a", "round", 0, workers=FAILED, report=PRESENT), seen).record
    fails = restarts == 1 and 2 + standbys < low and third != WITHDRAWN
    assert (record.phase, record.cause, record.restarts) == (
        FAILED if fails else INTERRUPTED,
        MEMBERSHIP_CHANGE,
        restarts,
    )
    assert record.missing == ((1, 2) if fails and third is None else (1,))


@for_all(phase=(RUNNING, FINISHING), third=(None, WITHDRAWN, LEFT), unit=(1, 3), newcomers=(1, 3))
def newcomers_end_a_round_only_if_it_can_grow_and_nobody_saves(
    phase: str, third: str | None, unit: int, newcomers: int, saving: bool, save_overdue: bool
) -> None:
    """A node that is left over makes the members regroup. A save does not delay a round that has lost a member."""
    living = MEMBER_IDS | set("xyz"[:newcomers])
    call = roll_call(MEMBERS, living, {"ticket-c": third} if third else {})
    seen = Observation(
        RECORD._replace(phase=phase), newcomers=True, call=call, saving=saving, save_overdue=save_overdue
    )
    action = node.decide(Rules(3, 6, unit), Node("a", "round", 0), seen)
    if phase == FINISHING or (third is None and saving and not save_overdue):
        assert action.kind == node.WAIT
    elif third is None and newcomers < unit:
        assert (action.record.phase, action.record.expected, action.record.admitted) == (REGROUPING, 4, None)
    else:
        assert (action.record.phase, action.record.expected) == (INTERRUPTED, 3 + newcomers - (third == LEFT))


@for_all(unit=(1, 3), high=(3, 6), waiting=(0, 2, 3, 4))
def a_regrouping_admits_other_nodes_only_for_the_bench(unit: int, high: int, waiting: int) -> None:
    others = tuple("wxyz"[:waiting])
    record = Rules(3, high, unit).regrouping(RECORD, roll_call(MEMBERS, MEMBER_IDS | set(others), {}))
    entering = [name for name in others if not planning.is_place_reserved(record, name)]
    assert len(entering) == (0 if unit == 1 else min(waiting, high - 3))
    assert record.expected == (3 if unit == 1 else 3 + waiting)
    assert planning.is_place_reserved(record, "later") == (unit == 1 or 3 + waiting >= high)


@for_all(phase=(RUNNING, FINISHING, SUSPECTED, REGROUPING, INTERRUPTED), workers=(RUNNING, SUCCEEDED, FAILED))
def a_leaving_member_never_restarts_regroups_or_reports_a_failure(phase: str, workers: str, serves: bool) -> None:
    """It goes on deciding until it departs, which it does unless it has finished and the others need its store."""
    me, record = Node("a", "round", 0, serves, workers, leaving=True), RECORD._replace(phase=phase)
    for _ in range(5):
        call = roll_call(MEMBERS, MEMBER_IDS, {"ticket-a": me.report} if me.report else {})
        action = node.decide(Rules(2, 3), me, Observation(record, call=call))
        record = action.record if action.kind == node.WRITE else record
        me = me._replace(report=action.report or me.report)
    is_over = phase in (REGROUPING, INTERRUPTED)
    assert action.kind == (node.WAIT if serves and workers == SUCCEEDED and not is_over else node.DEPART)
    assert me.report == ("" if is_over else FINISHED if workers == SUCCEEDED else LEFT)
    kept = phase if phase == SUSPECTED else FINISHING if workers == SUCCEEDED else INTERRUPTED
    assert record.phase == (INTERRUPTED if is_over else kept)


@for_all(probed=(None, 0, 1), doubt=("", "token"))
def a_member_answers_a_doubt_and_a_question_for_itself(probed: int | None, doubt: str) -> None:
    record = RECORD._replace(probed=probed, doubt=doubt)
    while (action := node.decide(Rules(2, 3), Node("a", "round", 0), Observation(record))).kind == node.WRITE:
        assert action.record != record
        record = action.record
    assert (action.kind, record) == (node.WAIT, RECORD._replace(probed=probed or None))


@for_all(report=(None, PRESENT, FINISHED, LEFT, WITHDRAWN), offer=("none", "stopped", "running", "of another round"))
def a_round_follows_another_only_on_proof_of_a_stop(report: str | None, offer: str, is_confirmed: bool) -> None:
    """Without proof the plan is a doubt, which keeps its token."""
    offers = {
        "stopped": [returning(1)],
        "running": [returning(1, workers_running=True)],
        "of another round": [returning(1, known=RECORD._replace(round_id="older"))],
    }
    reports, confirmed = {"ticket-b": report} if report else {}, ["ticket-b"] if is_confirmed else []
    stopped = fencing.find_stopped_members(OVER, MEMBERS, reports, confirmed, offers.get(offer, []))
    assert stopped == ((1,) if is_confirmed or offer == "stopped" or report not in (None, PRESENT) else ())
    for doubt in "", "token":
        plan = planning.plan_round(Rules(1, 3), OVER._replace(doubt=doubt), None, [newcomer()], "next", ROSTER, stopped)
        assert (plan.action, plan.record.doubt) == ((START, "") if stopped else (RETRY, doubt or "next"))


@for_all(witnessed=("", "round"))
def after_a_lost_store_the_members_carry_the_job_on(witnessed: str, has_member: bool, is_lost: bool) -> None:
    """Standbys alone start nothing while the round that they have seen may still run."""
    known = RECORD._replace(restarts=1)
    offers = [newcomer(witnessed_round=witnessed), returning(1, known=known) if has_member else newcomer("y")]
    plan = planning.plan_round(Rules(1, 3), Record() if is_lost else OVER._replace(restarts=1), None, offers, "next")
    assert plan.action == (RETRY if witnessed and is_lost and not has_member else START)
    if plan.action == START:
        assert plan.record[:5] == (
            ("job", "next", 3, RUNNING, 1) if has_member or not is_lost else ("next", "next", 1, RUNNING, 0)
        )


@for_all(phase=(INTERRUPTED, SUCCEEDED), second=("a member", "a follower", "a latecomer"))
def a_new_job_begins_only_where_the_last_one_is_gone(phase: str, second: str, does_first_follow: bool) -> None:
    """One node that has seen a job without living nodes is enough. After an end, all must have come after it."""
    other = returning(1) if second == "a member" else newcomer("y", predecessor="job" * (second == "a follower"))
    offers = [newcomer(predecessor="job" * does_first_follow), other]
    last = after(OVER._replace(phase=phase), stopped=() if phase == SUCCEEDED else (0,))
    assignments, roster = coordinate(Rules(1, 3), last, offers)
    followers = does_first_follow + (second == "a follower")
    is_new = followers == 2 if phase == SUCCEEDED else followers > 0 and second != "a member"
    given = assignments["x"]
    assert given.action == (EXIT if phase == SUCCEEDED and not is_new else START)
    if given.action == START:
        assert (given.record.job_id, given.attempt, len(roster.history)) == (
            ("next", 0, 1) if is_new else ("job", 2, 2)
        )


@for_all(third=("is back", "has stopped", "is of another round", "is absent"), newcomers=(0, 1, 3), unit=(1, 3))
def a_round_resumes_only_with_all_members_and_if_it_cannot_grow(
    third: str, newcomers: int, unit: int, has_roster: bool
) -> None:
    known = RECORD._replace(round_id="older") if third == "is of another round" else RECORD
    offers = [returning(2, workers_running=third != "has stopped", known=known)] if third != "is absent" else []
    offers += [
        returning(1, workers_running=True),
        returning(0, workers_running=True),
        *map(newcomer, "xyz"[:newcomers]),
    ]
    record = RECORD._replace(phase=REGROUPING, expected=3, admitted=())
    call = roll_call(MEMBERS, MEMBER_IDS, {}) if has_roster else None
    assignments, roster = coordinate(Rules(3, 6, unit), after(record, call=call), offers)
    if has_roster and third == "is back" and newcomers < unit:
        assert actions_of(assignments) == {**dict.fromkeys("abc", RESUME), **dict.fromkeys("xyz"[:newcomers], BENCH)}
        assert (roster, assignments["a"].record) == (ROSTER, RECORD)
    else:
        assert {(it.action, it.record.phase) for it in assignments.values()} == {(RETRY, INTERRUPTED)}


@for_all(fault=("rank", "unit", "program", "argument"), stage=("first", "later", "broken", "lost store"))
def only_the_newcomer_that_does_not_fit_is_refused(fault: str, stage: str, is_relaunch: bool) -> None:
    """A job that has not started fails as a whole. Only a relaunch needs the arguments of the members."""
    launches = {"program": TRAIN._replace(command=("other", "a")), "argument": TRAIN._replace(command=("train", "b"))}
    misfit = newcomer("x", "host-c" if is_relaunch else "host-x", hosts_store=is_relaunch)._replace(
        node_rank=0 if fault == "rank" else None, node_unit=1 + (fault == "unit"), launch=launches.get(fault, TRAIN)
    )
    members = (
        [newcomer("a"), newcomer("b")]
        if stage == "first"
        else [returning(it, known_launches=(TRAIN,)) for it in (0, 1)]
    )
    record = OVER._replace(round_id="broken", round=3) if stage == "broken" else OVER
    last = after(Record(), Roster()) if stage in ("first", "lost store") else after(record, Roster(MEMBERS, (TRAIN,)))
    assignments, _ = coordinate(Rules(1, 4), last, [members[0]._replace(node_rank=0), misfit, members[1]])
    if fault in launches and (stage == "first" or (fault == "argument" and not is_relaunch)):
        assert {(it.action, it.refusal) for it in assignments.values()} == {(START, "")}
        return
    assert actions_of(assignments) == {**dict.fromkeys("ab", REFUSE if stage == "first" else RETRY), "x": REFUSE}
    assert {"rank": "--node-rank=0", "unit": "node_unit=2"}.get(fault, "another command") in assignments["x"].refusal
    assert assignments["x"].runs_other_command == (fault in launches)


@for_all(order=tuple(itertools.permutations(range(3))), stage=("recorded", "broken", "lost store", "renumbered"))
def nodes_keep_their_ranks_and_each_watches_the_next(order: Sequence[int], stage: str, have_all_stopped: bool) -> None:
    """A replacement takes the vacant rank, even if it had another one in a round that is not the last."""
    older = RECORD._replace(round_id="older", round=5 if stage == "renumbered" else 1)
    offers = [returning(0, last_rank=2), newcomer(known=older, last_rank=0), returning(2, last_rank=0)]
    records = {"broken": OVER._replace(round_id="broken", round=3), "lost store": Record()}
    roster = Roster() if stage == "lost store" else ROSTER
    last = after(records.get(stage, OVER), roster, stopped=(0, 1, 2) if have_all_stopped else (0,))
    assignments, roster = coordinate(Rules(1, 3), last, [offers[index] for index in order])
    assert [member.node for member in roster.members] == ["c", "x", "a"]
    for rank, member in enumerate(roster.members):
        given, watched = assignments[member.node], roster.members[(rank + 1) % 3]
        assert given.neighbour == ((rank + 1) % 3, watched, watched.host, watched.liveness_port)
        assert (given.lifetime, given.summary) == (LIMITS.lifetime_s, roster.history[-1])
        assert given.stopped_round == (last.record.round_id if have_all_stopped else "")


@for_all(size=(1, 2))
def nodes_of_one_host_are_told_apart_and_a_single_node_watches_nobody(size: int, is_early_release: bool) -> None:
    offers = [newcomer(name, "gpu") for name in "xy"[:size]]
    offers = [it._replace(member=it.member._replace(lifetime=0.0)) if is_early_release else it for it in offers]
    assignments, roster = coordinate(Rules(1, 2), after(Record(), Roster()), offers)
    assert [member.label for member in roster.members] == (["gpu"] if size == 1 else ["gpu[0]", "gpu[1]"])
    given = assignments["x"]
    assert given.neighbour is not None
    assert (given.neighbour.port, given.attempt) == (size - 1, None if is_early_release else 0)
    assert str(given.summary).startswith(f"round 1: {size} node")
    assert not any(word in str(given.summary) for word in ("was", "down", "restart"))


@for_all(
    third=("gave its place", "became a standby", "left", "connection reset", "not back in time", "no heartbeat"),
    cause=(MEMBERSHIP_CHANGE, WORKER_FAILURE),
    down_s=(1.0, 20.0),
)
def the_line_of_a_round_says_what_has_changed(third: str, cause: str, down_s: float, has_survivors: bool) -> None:
    """For a silent machine, the time before anybody noticed it is added, unless a failure has shown it."""
    is_replaced = third == "gave its place"
    record = OVER._replace(cause=cause, suspect="c" if is_replaced else "b", replace_suspect=is_replaced, restarts=1)
    mine = frozenset({"ticket-c"})
    fates = {"left": Fates(left=mine), "connection reset": Fates(dead=mine)}.get(third, Fates())
    before = Roster(MEMBERS, history=(RoundSummary(),) * MAX_HISTORY_ROUNDS, total_down_s=100.0)
    last = after(record, before, fates=fates, living=MEMBER_IDS if third == "not back in time" else frozenset())
    known = RECORD if has_survivors else RECORD._replace(round=1)
    count = 3 if third in ("gave its place", "became a standby") else 2
    _, roster = coordinate(Rules(2, 2), last, [returning(rank, known=known) for rank in range(count)], down_s)
    summary, unnoticed_s = roster.history[-1], LIMITS.heartbeat_s if cause == MEMBERSHIP_CHANGE else 0
    expected_s = (max(down_s, unnoticed_s + 2) if third == "no heartbeat" else down_s) if has_survivors else 0
    assert (summary.down_s, roster.total_down_s, len(roster.history)) == (
        expected_s,
        100 + expected_s,
        MAX_HISTORY_ROUNDS,
    )
    assert roster.latecomers == (("id-c",) if third == "not back in time" else ())
    assert len(summary.changes) == 1 + (cause == WORKER_FAILURE)
    assert ("host-c" in summary.changes[-1], third in summary.changes[-1]) == (True, True)
    assert (f"failed on host-{record.suspect} (restart 1 of 1)" in str(summary)) == (cause == WORKER_FAILURE)
    assert ("(was 3)" in str(summary), "down" in str(summary)) == (True, has_survivors)
    assert roster.losses == (() if count == 3 or third == "left" else (Loss("host-c", "c", NOW),))


@for_all(
    earlier=("twice", "once", "together", "long ago", "elsewhere", "cut off"),
    restarts=(0, 1),
    low=(2, 3),
)
def a_host_that_keeps_losing_agents_uses_up_restarts(earlier: str, restarts: int, low: int, is_known: bool) -> None:
    """With none left, the job goes on without that host, or fails if it cannot."""
    second = Loss("host-c", "second", NOW - 20)
    seconds = {
        "together": second._replace(time=NOW - 10),
        "long ago": second._replace(time=NOW - LIMITS.loss_window_s - 1),
        "elsewhere": second._replace(host="host-y"),
        "cut off": second._replace(node="b"),
    }
    past = (Loss("host-c", "first", NOW - 10), *([] if earlier == "once" else [seconds.get(earlier, second)]))
    last = after(OVER._replace(restarts=restarts), ROSTER._replace(losses=past))
    offers = [returning(0), returning(1), newcomer("x", "host-c", known=RECORD if is_known else Record())]
    assignments, roster = coordinate(Rules(low, 3), last._replace(fates=Fates()), offers)
    given, is_charged = assignments["x"], earlier == "twice" and not is_known
    if not (is_charged and restarts):
        assert (given.action, given.record.restarts) == (START, restarts + is_charged)
        assert ("keeps being lost" in str(given.summary), "host-c joined" in str(given.summary)) == (is_charged, True)
        assert len(roster.losses) == 3 - (earlier in ("once", "long ago", "cut off"))
    elif low == 2:
        assert actions_of(assignments) == {"a": RETRY, "b": RETRY, "x": REFUSE}
    else:
        assert (given.action, given.record.phase, given.record.cause) == (EXIT, FAILED, REPEATED_LOSS)
        assert given.record.suspect == "host-c"


@for_all(label=("host-c", "host-x"), restarts=(0, 1), age_s=(10.0, 1000.0))
def a_host_is_turned_away_early_only_if_it_replaces_nobody(label: str, restarts: int, age_s: float) -> None:
    roster = ROSTER._replace(losses=tuple(Loss(label, "", NOW - age_s - older) for older in range(3)))
    is_refused = label == "host-x" and restarts == 1 and age_s < LIMITS.loss_window_s
    assert losses.is_turned_away(RECORD._replace(restarts=restarts), roster, label, NOW) == is_refused
    assignments, _ = coordinate(
        Rules(3, 4),
        after(OVER._replace(restarts=restarts), roster),
        [*map(returning, range(3)), newcomer("x", "host-x")],
    )
    assert ("goes on without this node" in assignments["x"].refusal) == is_refused


@for_all(count=(1, 2, 3))
def newcomers_are_chosen_by_requested_rank_then_the_stores_host_then_by_name(count: int, is_reversed: bool) -> None:
    offers = [newcomer("z", hosts_store=True), newcomer("x"), newcomer("y", node_rank=0), newcomer("w", node_rank=1)]
    assert ranks.choose_nodes(offers[::-1] if is_reversed else offers, count, "round", "") == tuple(offers[:count])


@for_all(back=((), (0,), (1,), (0, 1)), nodes=(0, 2), flaw=("none", "running", "another round"))
def a_port_is_free_when_all_its_users_are_back(back: Sequence[int], nodes: int, flaw: str, agent_store: bool) -> None:
    port = fencing.GivenPort(2, "other" if flaw == "another round" else "round", "a", 1, 10.0, nodes)
    offers = [returning(rank, workers_running=flaw == "running") for rank in back]
    are_back = nodes > 0 and flaw == "none" and 1 in back and (agent_store or 0 in back)
    assert fencing.are_users_back(port, offers, agent_store=agent_store) == are_back
    assert [bool(fencing.find_ports_in_use({port: 0}, round, "", 11)) for round in (1, 2, 3)] == [True, True, False]


@for_all(age_s=(4.0, 10.0), job_id=(RECORD.job_id, "lost"), rounds_ahead=(None, -1, 0, 1))
def ports_of_a_lost_store_keep_the_rest_of_their_lifetime(
    age_s: float, job_id: str, rounds_ahead: int | None, has_member: bool
) -> None:
    old, new = fencing.GivenPort(9, "old", "a", 1, 10.0), fencing.GivenPort(2, RECORD.round_id, "a", 2, 10.0)
    known, is_lost = RECORD._replace(job_id=job_id), job_id == "lost" or rounds_ahead in (0, 1)
    if rounds_ahead is not None:
        known = known._replace(round=RECORD.round + rounds_ahead, round_id="old")
    survivor = Application(returning(0, known=known), 0, "a", 0, 0.0, ports=(old,), ports_age_s=99.0)
    member = Application(returning(1), 1, "b", 0, 0.0, ports=(new,) if has_member else (), ports_age_s=age_s)
    rest_s = old.lifetime - age_s if has_member else old.lifetime
    expected = (old._replace(round=RECORD.round, lifetime=rest_s),) if is_lost and rest_s else ()
    assert find_lost_ports(RECORD, [survivor, survivor, member]) == expected


@for_all(planned_ago_s=(5.0, 50.0))
def down_time_is_counted_once_and_only_by_members(planned_ago_s: float) -> None:
    last = after(OVER, Roster(MEMBERS[:1], history=(RoundSummary(started=NOW - planned_ago_s),), total_down_s=100.0))
    offers = returning(0), returning(1, known=RECORD._replace(round_id="of a lost store"))
    applications = [Application(offer, 0, "", 0, down_s) for offer, down_s in zip(offers, (20.0, 99.0), strict=True)]
    plan = planning.plan_round(Rules(2, 2), last.record, last.call, offers, "next", last.roster, last.stopped)
    _, roster = complete_plan(Rules(2, 2), last, plan, applications, LIMITS.heartbeat_s, NOW)
    assert (roster.history[-1].down_s, roster.total_down_s) == (20, 100 + min(20, planned_ago_s))


@for_all(
    phase=(RUNNING, INTERRUPTED, REGROUPING),
    joined=(2, 3, 4),
    on_the_way=(0, 1),
    extra=("none", "the owner", "the suspect", "the suspect, without room"),
)
def a_last_call_ends_early_only_when_all_counted_nodes_are_in(
    phase: str, joined: int, on_the_way: int, extra: str, is_settled: bool, can_tell_losses: bool, is_out_of_time: bool
) -> None:
    """A node that the record has not counted stands in for nobody."""
    record = RECORD._replace(
        phase=phase, expected=3, replace_suspect="suspect" in extra, admitted=() if "room" in extra else None
    )
    arrivals = Arrivals(
        joined, joined + on_the_way, 0, is_settled, can_tell_losses, extra != "the owner", 0, is_out_of_time
    )
    verdict = admission.judge_last_call(record, arrivals)
    are_all_in = joined - (extra in ("the owner", "the suspect")) >= 3
    are_others_lost = phase == INTERRUPTED and is_settled and can_tell_losses
    may_end = (not on_the_way and (are_all_in or are_others_lost)) or (phase == REGROUPING and is_out_of_time)
    assert (verdict is LastCall.END) == (phase != RUNNING and may_end)
    assert (verdict is LastCall.EXTEND) == (phase != RUNNING and not may_end and not is_settled)


@for_all(who=("member", "admitted", "other"), expected=(3, 4))
def the_record_counts_members_admitted_standbys_and_growth(who: str, expected: int, replaces: bool) -> None:
    record = OVER._replace(
        expected=expected, admitted=("admitted",), missing=(2,), suspect="b", replace_suspect=replaces
    )
    is_counted = admission.is_expected(record, 3, "round" if who == "member" else "", who)
    assert is_counted == (who != "other" or expected > 3)
    assert admission.find_place_owners(record, MEMBERS) == {"id-a", "admitted", *([] if replaces else ["id-b"])}


@for_all(last_call_s=(1.0, 30.0), waited_s=(0.5, 1.5, 2.5))
def a_last_call_waits_a_moment_for_a_node_of_pytorch(
    last_call_s: float, waited_s: float, is_expected: bool, has_arrived: bool
) -> None:
    arrival, _ = admission.await_pytorch_node(
        admission.PyTorchArrival(is_expected), NOW + last_call_s, NOW, has_arrived=False
    )
    _, waits = admission.await_pytorch_node(arrival, NOW + last_call_s, NOW + waited_s, has_arrived=has_arrived)
    assert waits == (is_expected and not has_arrived and waited_s < min(last_call_s, LIMITS.pytorch_arrival_s))


@for_all(left_s=(8.0, 100.0), later_round=((1, 4), (1, 5), (2, 4)))
def a_round_is_extended_once_for_waiting_nodes(left_s: float, later_round: tuple[int, int]) -> None:
    first = admission.extend_round(admission.Extension(), (1, 4), 10.0, NOW + left_s, NOW)
    assert first.ends_at == NOW + (4 if left_s == 8 else 10)
    later = admission.extend_round(first, later_round, 10.0, NOW + left_s, NOW + 1)
    assert (later.ends_at > first.ends_at) == (later_round != (1, 4))


@for_all(joined=(2, 3, 4))
def a_new_state_waits_for_as_many_nodes_as_the_lost_one_had(joined: int, has_last_call: bool) -> None:
    assert admission.awaits_former_members(joined, 3, has_last_call=has_last_call) == (has_last_call and joined == 2)


@for_all(phase=(FINISHING, INTERRUPTED), finished=(2, 3))
def a_coordinator_records_a_success_that_the_members_have_not(phase: str, finished: int) -> None:
    call = roll_call(MEMBERS, (), {member.ticket: FINISHED for member in MEMBERS[:finished]})
    plan = planning.plan_round(Rules(1, 3), RECORD._replace(phase=phase), call, [newcomer()], "next", ROSTER, (0,))
    has_succeeded = phase == FINISHING and finished == 3
    assert (plan.action, plan.record.phase) == ((EXIT, SUCCEEDED) if has_succeeded else (START, RUNNING))
    assert not planning.is_attended(OVER, roll_call(MEMBERS, MEMBER_IDS, {}))


@for_all(unit=(1, 2, 4), newcomers=(1, 2, 3, 4))
def healthy_workers_restart_only_for_a_whole_unit(unit: int, newcomers: int) -> None:
    members, rules = (*MEMBERS, newcomer("d").member), Rules(4, 8, unit)
    call = roll_call(members, {*MEMBER_IDS, "id-d", *"wxyz"[:newcomers]}, {})
    assert rules.would_grow(call) == (newcomers >= unit)
    assert rules.regrouping(RECORD, call).expected == (4 if unit == 1 else 4 + newcomers)


@for_all(size=(0, 1, 2))
def a_deleted_roster_has_no_roll_call(size: int) -> None:
    assert (call_roll(Roster(MEMBERS[:size]), MEMBER_IDS, {}) is None) == (size == 0)


@for_all(back=range(3))
def a_member_that_is_back_with_a_new_ticket_is_not_absent(back: int) -> None:
    stranger = newcomer("x", MEMBERS[-1].label)
    offers = [stranger._replace(member=member._replace(ticket="new")) for member in MEMBERS[:back]]
    assert find_absent(Roster(MEMBERS), [*offers, stranger]) == list(MEMBERS[back:])


@for_all(count=range(1, 6))
def liveness_sockets_leave_half_of_the_ports_to_the_workers(count: int) -> None:
    ports = range(100, 100 + count)
    assert list(fencing.choose_liveness_ports(ports)) == sorted(ports, reverse=True)[: count // 2]
    assert list(fencing.choose_liveness_ports([0])) == [0]


@for_all()
def only_proof_of_a_death_overwrites_a_mark(is_proved: bool) -> None:
    mark = marks.for_death(is_proved=is_proved)
    assert marks.suggests_death(mark)
    assert marks.may_overwrite(mark) == marks.proves_stop(mark) == is_proved
