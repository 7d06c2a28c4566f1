"""Root causes, fencing and repeated losses, in the cases that the job's state spaces leave out.

The mutation tests call these examples, so they use no fixtures.
"""

import pytest
from message_facts import mentions

from rallypoint.model.agent.job import fencing, losses, planning
from rallypoint.model.agent.job.evidence import (
    BUSY,
    HUNG,
    IDLE,
    LEFT,
    OWN,
    PEER,
    SUDDEN,
    UNCLEAR,
    UNKNOWN,
    WAITED,
    WAITING,
    Evidence,
    Failure,
    Progress,
    find_root_cause,
    needs_more_evidence,
)
from rallypoint.model.agent.job.ranks import Offer
from rallypoint.model.agent.job.record import Member, Record
from rallypoint.model.agent.job.roster import Loss, Roster
from rallypoint.model.agent.job.rules import Rules

RUNS = Evidence()
LAST = Record("job", "last", 5, "interrupted", restarts=1)


def failed(kind, exit_code=1):
    return Evidence(Failure(kind, exit_code=exit_code))


def at(rank, count, posture, failure=None):
    return Evidence(failure, (Progress("0", rank, count, posture),))


TIMED_OUT = at(0, 6, WAITING, Failure(WAITED, message="timed out"))


def offer(name, max_restarts=1, **more):
    return Offer(Member(name, name, name, max_restarts, name), **more)


@pytest.mark.parametrize(
    ("evidence", "node", "kind", "is_certain"),
    [
        ([failed(PEER), failed(OWN)], 1, OWN, True),
        ([failed(OWN), failed(OWN)], 0, OWN, False),
        ([failed(OWN), failed(OWN, -9), RUNS], 1, OWN, True),
        ([failed(WAITED), RUNS, failed(PEER)], 0, WAITED, False),
        ([TIMED_OUT, at(1, 5, IDLE), failed(PEER)], 1, HUNG, True),
        ([TIMED_OUT, at(1, 5, BUSY), at(2, 6, UNCLEAR)], 1, HUNG, True),
        ([TIMED_OUT, at(1, 5, IDLE), at(2, 5, UNCLEAR)], 0, WAITED, False),
        ([TIMED_OUT, at(1, 5, IDLE), at(2, 5, IDLE)], 0, WAITED, False),
        ([TIMED_OUT, at(1, 5, IDLE), RUNS], 0, WAITED, False),
        ([TIMED_OUT, Evidence(None, (Progress("0", 1, 9, IDLE, is_asleep=True),))], 1, HUNG, True),
        ([TIMED_OUT, at(1, 6, IDLE)], 0, WAITED, False),
        ([TIMED_OUT, at(1, 5, WAITING)], 0, WAITED, False),
        ([at(0, 6, WAITING, Failure(WAITED, 0, -6)), at(1, 5, BUSY)], 0, WAITED, False),
        ([at(0, 6, UNCLEAR, Failure(SUDDEN)), at(1, 5, IDLE)], 0, SUDDEN, False),
        ([at(0, 6, UNCLEAR, Failure(OWN, 0, -14)), at(1, 5, IDLE)], 0, OWN, False),
        ([failed(SUDDEN, -6), RUNS], 0, SUDDEN, True),
        ([failed(SUDDEN, -6), at(1, 0, LEFT)], 0, SUDDEN, False),
        ([Evidence(Failure(SUDDEN, message="an inner error")), at(1, 0, LEFT)], 0, SUDDEN, False),
        ([failed(SUDDEN, 3), at(1, 0, LEFT)], 0, SUDDEN, True),
        ([at(0, 0, LEFT, Failure(SUDDEN, 0, -6)), RUNS], 0, SUDDEN, True),
        ([TIMED_OUT, at(1, 5, IDLE), at(2, 0, LEFT)], 0, WAITED, False),
        ([failed(UNKNOWN, -6), failed(UNKNOWN, -6)], 0, UNKNOWN, False),
        ([failed(WAITED), RUNS, RUNS], 0, WAITED, False),
        ([failed(WAITED), RUNS, None], 0, WAITED, False),
        ([failed(WAITED), failed(WAITED)], 0, WAITED, False),
        ([failed(PEER), failed(UNKNOWN)], 1, UNKNOWN, True),
        ([failed(UNKNOWN), RUNS], 0, UNKNOWN, False),
        ([failed(PEER), RUNS], 0, PEER, False),
        ([None, None], 0, UNKNOWN, False),
    ],
)
def test_the_root_cause_follows_from_how_the_workers_ended(evidence, node, kind, is_certain):
    finding = find_root_cause(evidence, 0)
    assert (finding.node, finding.failure.kind, finding.is_certain) == (node, kind, is_certain)


def test_a_worker_that_is_behind_only_because_it_waits_in_another_group_is_not_the_cause():
    counts = [{"data": 6}, {"data": 5, "tensor": 9}, {"tensor": 8}]
    evidence = [
        Evidence(
            Failure(WAITED),
            tuple(Progress(group, 10 + node, count, IDLE if node == 2 else WAITING) for group, count in groups.items()),
        )
        for node, groups in enumerate(counts)
    ]
    assert find_root_cause(evidence, 0) == (Failure(HUNG, 12), 2, True)


@pytest.mark.parametrize(
    ("kind", "streak", "waits"),
    [(OWN, 1, False), (PEER, 0, True), (WAITED, 0, True), (UNKNOWN, 0, False), (UNKNOWN, 1, True)],
)
def test_a_roll_call_is_delayed_only_if_that_can_change_the_verdict(kind, streak, waits):
    assert needs_more_evidence(Failure(kind), streak) == waits


def test_a_worker_that_aborts_while_another_one_leaves_has_only_noticed_the_failure():
    assert find_root_cause([failed(SUDDEN, -6), at(1, 0, LEFT)], 0).failure.is_only_noticed


def test_a_failure_is_described_in_one_line():
    failure = Failure(OWN, 3, 1, "ValueError: a\nb", "gpu2")
    assert mentions(str(failure), "gpu2", 3, 1, "ValueError: a\\nb")
    assert "\n" not in str(failure)


def test_a_hang_is_described_as_the_manual_shows():
    hang = Failure(HUNG, 1, host="gpu2")
    assert hang.describe(" (restart 1 of 3)") == "a worker hung on gpu2 (restart 1 of 3): rank 1"
    assert str(hang) != str(hang._replace(kind=OWN))


@pytest.mark.parametrize(
    ("change", "renews"),
    [({}, True), ({"doubt": "x"}, False), ({"phase": "interrupted"}, False), ({"round_id": "next"}, False)],
)
def test_only_an_undoubted_round_renews_the_lifetime_of_its_workers(change, renews):
    assert fencing.renews_lifetime(LAST._replace(**{"phase": "running", **change}), "last") == renews


def test_standbys_do_not_replace_a_round_that_the_store_has_lost():
    standby, member = offer("s", witnessed_round="last"), offer("a", known=LAST)
    for offers, action in (
        ([standby], planning.RETRY),
        ([standby, member], planning.START),
        ([offer("s")], planning.START),
    ):
        assert planning.plan_round(Rules(1, 2), Record(), None, offers, "new").action == action


def test_a_port_is_in_use_until_its_round_has_stopped_or_its_lifetime_is_over():
    old, stopped, recent, later = (fencing.GivenPort(n, f"r{n}", "host", 29500 + n, 100) for n in (1, 2, 3, 9))
    given = {old: 0.0, stopped: 90.0, recent: 1.0, later: 0.0}
    assert fencing.find_ports_in_use(given, 4, "r2", now=100.0) == (recent, later)


def test_a_loss_is_forgotten_when_it_is_old_or_its_agent_is_back():
    before = [Loss("a", "old", 0), Loss("a", "back", 500), Loss("a", "gone", 500)]
    after = losses.update_losses(before, [Member("new", "", "", label="b[7]")], {"back"}, now=900)
    assert after == (Loss("a", "gone", 500), Loss("b", "new", 900))


@pytest.mark.parametrize(
    ("times", "max_restarts", "low", "action", "restarts"),
    [
        ((1, 2), 1, 2, planning.START, 1),
        ((1, 2, 2), 1, 2, planning.START, 1),
        ((1, 2, 3), 2, 2, planning.START, 2),
        ((1, 2, 3), 1, 1, planning.REFUSE, 1),
        ((1, 2, 3), 1, 2, planning.EXIT, 1),
    ],
)
def test_the_third_return_of_a_host_counts_as_a_failure(times, max_restarts, low, action, restarts):
    rules, member, recent = Rules(low, 2), offer("a", max_restarts, known=LAST), [Loss("b", "", at) for at in times]
    plan = planning.plan_round(rules, LAST, None, [member, offer("b", max_restarts)], "new")
    charged = losses.charge_returning_nodes(rules, LAST, plan, recent, now=4)
    assert (charged.action, charged.record.restarts) == (action, restarts)
    is_turned_away = losses.is_turned_away(LAST, Roster((member.member,), losses=tuple(recent)), "b", now=4)
    assert is_turned_away == (action != planning.START)
