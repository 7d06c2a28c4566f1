"""Tests which node is named when workers fail, what that costs, and what the log says about it."""

from __future__ import annotations

import pytest
from scripted_node import MEMBER_IDS, MEMBERS, RECORD, ROSTER

from rallypoint.model.agent.job import FAILED, SUCCEEDED, messages
from rallypoint.model.agent.job import record as records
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
    Finding,
    Progress,
    find_root_cause,
)
from rallypoint.model.agent.job.fates import Fates
from rallypoint.model.agent.job.node import Node, Observation, decide
from rallypoint.model.agent.job.record import INTERRUPTED, PRESENT, SUSPECTED, WORKER_FAILURE, roll_call
from rallypoint.model.agent.job.rules import Rules

NODES = range(3)
KILLED, CRASHED, TERMINATED, ABORTED = -9, -11, -15, -6
VICTIMS = (None, Failure(PEER), Failure(WAITED))


def at(rank: int, collectives: int, posture: str, group: str = "world", *, is_asleep: bool = False) -> Progress:
    return Progress(group, rank, collectives, posture, is_asleep)


def place(culprit: int, own: Evidence | None, *others: Evidence | None) -> list[Evidence | None]:
    """Return the evidence of all nodes, with ``own`` at the rank ``culprit``."""
    return [*others[:culprit], own, *others[culprit:]]


@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("one", [None, 0, 1, KILLED])
@pytest.mark.parametrize("other", [None, 1, KILLED])
def test_an_error_that_several_nodes_have_proves_nothing_against_one(first, one, other):
    """A killed worker explains the errors of the others."""
    finding = find_root_cause([Evidence(Failure(OWN, exit_code=code)) for code in (one, other)], first)
    is_one_killed = (one == KILLED) != (other == KILLED)
    assert (finding.node, finding.is_certain) == (int(other == KILLED) if is_one_killed else first, is_one_killed)


@pytest.mark.parametrize("one", VICTIMS)
@pytest.mark.parametrize("other", VICTIMS)
@pytest.mark.parametrize("first", [0, 1])
@pytest.mark.parametrize("has_idle_worker", [False, True])
def test_no_node_is_blamed_if_all_workers_have_only_noticed_a_failure(one, other, first, has_idle_worker):
    """The most informative failure is then reported as noticed. On a single node, no other node can be the cause."""
    idle = (at(1, 4, IDLE),) if has_idle_worker and Failure(WAITED) not in (one, other) else ()
    finding = find_root_cause([Evidence(one, (at(0, 5, WAITING),)), Evidence(other, idle)], first)
    kinds = [failure.kind for failure in (one, other) if failure]
    assert finding.failure.kind == (WAITED if WAITED in kinds else PEER if kinds else UNKNOWN)
    assert (finding.is_certain, finding.failure.is_only_noticed) == (False, bool(kinds))
    assert one != other or finding.node == first
    assert not find_root_cause([Evidence(one)], 0).failure.is_only_noticed


@pytest.mark.parametrize("culprit", NODES)
@pytest.mark.parametrize("last", ["a", "c"])
@pytest.mark.parametrize("streak", [0, 1])
@pytest.mark.parametrize("standbys", [0, 1])
@pytest.mark.parametrize("restarts", [0, 1])
@pytest.mark.parametrize("is_proved", [False, True])
def test_a_node_that_causes_two_failures_in_a_row_gives_its_place_to_a_standby(
    culprit, last, streak, standbys, restarts, is_proved
):
    """Without evidence, the node that failed first is named, and keeps its place. Its own limit of restarts counts."""
    suspect = "a"
    members = tuple(member._replace(max_restarts=int(member.node == suspect)) for member in MEMBERS)
    living = MEMBER_IDS | set(["id-x"][:standbys])
    call = roll_call(members, living, {member.ticket: PRESENT for member in members})
    if is_proved:
        call = call._replace(evidence=tuple(place(culprit, Evidence(Failure(OWN)), Evidence(), Evidence())))
    earlier = Failure(round=1) if streak else None
    record = RECORD._replace(phase=SUSPECTED, suspect=suspect, last_suspect=last, streak=streak, restarts=restarts)
    me = Node("a", "round", 0, report=PRESENT)
    after = decide(Rules(2, 3), me, Observation(record._replace(first_failure=earlier), call=call)).record
    named = MEMBERS[culprit].node if is_proved else suspect
    assert after.root_cause is not None
    assert (after.suspect, after.root_cause.host, after.root_cause.round) == (named, f"host-{named}", 2)
    assert (after.streak, after.first_failure) == (1 + streak * (named == last), earlier or after.root_cause)
    assert (after.phase, after.restarts) == (FAILED if restarts else INTERRUPTED, 1)
    assert after.replace_suspect == (is_proved and after.streak >= 2 and standbys > 0 and not restarts)


@pytest.mark.parametrize("kind", [OWN, HUNG])
@pytest.mark.parametrize("rank", [None, 47])
@pytest.mark.parametrize("code", [None, 3])
@pytest.mark.parametrize("message", ["", "no memory"])
@pytest.mark.parametrize("is_only_noticed", [False, True])
def test_a_failure_is_described_by_all_that_is_known_of_it(kind, rank, code, message, is_only_noticed):
    failure = Failure(kind, rank, code, message, "gpu1", is_only_noticed=is_only_noticed)
    text = str(failure)
    assert "gpu1" in text
    assert rank is None or str(rank) in text
    assert code is None or str(code) in text
    assert message in text
    assert "None" not in text
    assert text != str(failure._replace(is_only_noticed=not is_only_noticed))


HINTS = {
    records.STORE_HOST_LEFT: "etcd",
    records.ADDRESS_UNREACHABLE: "--local-addr",
    records.REPEATED_LOSS: "host-b",
    records.MEMBERSHIP_CHANGE: "host-c",
    WORKER_FAILURE: "--max-restarts",
}
"""Maps each cause to the option or the host that the user must look at."""


@pytest.mark.parametrize("cause", HINTS)
@pytest.mark.parametrize("first", ["none", "the same", "an earlier one"])
@pytest.mark.parametrize("has_root_cause", [False, True])
def test_the_last_line_of_a_job_says_why_it_has_failed(cause, first, has_root_cause):
    root_cause = Failure(host="host-b", exit_code=137, round=2) if has_root_cause else None
    first_failure = {"the same": root_cause, "an earlier one": Failure(host="host-a", round=1)}.get(first)
    record = RECORD._replace(
        phase=FAILED,
        cause=cause,
        suspect="host-b" if cause == records.REPEATED_LOSS else "b",
        missing=(2,),
        root_cause=root_cause,
        first_failure=first_failure,
    )
    text = messages.describe_end(record, ROSTER, Fates())
    assert HINTS[cause] in text
    assert ("137" in text) == (has_root_cause and cause == WORKER_FAILURE)
    assert ("host-a" in text) == (first == "an earlier one")
    assert "failed" not in messages.describe_end(record._replace(phase=SUCCEEDED), ROSTER, Fates())


@pytest.mark.parametrize("first_round", [None, 1, 2])
def test_a_fatal_exit_replaces_the_guess_of_its_own_round(first_round):
    first = None if first_round is None else Failure(round=first_round)
    record = records.failed_fatally(RECORD._replace(first_failure=first, replace_suspect=True), "a", Failure(OWN))
    assert record.first_failure == (first if first_round == 1 else record.root_cause)
    assert not record.replace_suspect


@pytest.mark.parametrize("culprit", NODES)
@pytest.mark.parametrize("first", NODES)
@pytest.mark.parametrize("victim", [*VICTIMS, Failure(SUDDEN)])
def test_a_worker_with_its_own_error_is_named_whoever_fails_first(culprit, first, victim):
    failure = Failure(OWN, exit_code=1)
    evidence = place(culprit, Evidence(failure, (at(0, 5, WAITING),)), Evidence(victim, (at(9, 5, IDLE),)), None)
    assert find_root_cause(evidence, first) == Finding(failure, culprit, is_certain=True)


@pytest.mark.parametrize(("code", "is_certain"), [(1, False), (TERMINATED, False), (KILLED, True), (CRASHED, True)])
def test_a_worker_that_waited_for_an_idle_one_may_have_been_ended_by_its_own_timer(code, is_certain):
    evidence = [Evidence(Failure(OWN, exit_code=code), (at(0, 5, WAITING),)), Evidence(None, (at(9, 4, IDLE),))]
    assert find_root_cause(evidence, 0).is_certain == is_certain


WAITS = Evidence(None, (at(9, 5, WAITING),))


@pytest.mark.parametrize("culprit", NODES)
@pytest.mark.parametrize(
    ("suspect", "third", "message", "is_named"),
    [
        (at(7, 4, IDLE), WAITS, "", True),
        (at(7, 5, IDLE, is_asleep=True), WAITS, "", True),
        (at(7, 4, BUSY), WAITS, "timed out", True),
        (at(7, 4, IDLE), Evidence(Failure(PEER)), "", True),
        (at(7, 4, IDLE), Evidence(None, (at(9, 5, UNCLEAR),)), "", True),
        (at(7, 4, BUSY), WAITS, "", False),
        (at(7, 4, UNCLEAR), WAITS, "timed out", False),
        (at(7, 4, WAITING), WAITS, "timed out", False),
        (at(7, 5, IDLE), WAITS, "", False),
        (at(7, 4, IDLE, "other"), WAITS, "", False),
        (at(7, 4, IDLE), Evidence(None, (at(9, 4, UNCLEAR),)), "", False),
        (at(7, 4, IDLE), Evidence(None, (at(9, 4, IDLE),)), "", False),
        (at(7, 4, IDLE), Evidence(None, (at(9, 5, LEFT),)), "", False),
        (at(7, 4, IDLE), Evidence(), "", False),
        (at(7, 4, IDLE), None, "", False),
    ],
)
def test_a_hung_worker_is_named_only_if_all_others_wait_for_it(suspect, third, message, is_named, culprit):
    """A worker that still works is named only after a timeout that says so."""
    victim = Evidence(Failure(WAITED, 8, 1, message), (at(8, 5, WAITING),))
    finding = find_root_cause(place(culprit, Evidence(None, (suspect,)), victim, third), (culprit + 1) % 3)
    assert finding.is_certain == is_named
    assert not is_named or finding == Finding(Failure(HUNG, 7), culprit, is_certain=True)


@pytest.mark.parametrize("culprit", NODES)
@pytest.mark.parametrize(
    ("failure", "third", "is_certain"),
    [
        (Failure(SUDDEN, exit_code=ABORTED), Evidence(Failure(PEER)), True),
        (Failure(SUDDEN, exit_code=ABORTED), Evidence(Failure(WAITED)), True),
        (Failure(SUDDEN, exit_code=ABORTED), Evidence(), True),
        (Failure(SUDDEN, exit_code=ABORTED), None, False),
        (Failure(SUDDEN, exit_code=ABORTED), Evidence(Failure(PEER), (at(9, 4, IDLE),)), False),
        (Failure(SUDDEN, exit_code=ABORTED), Evidence(Failure(PEER), (at(9, 5, LEFT),)), False),
        (Failure(SUDDEN, exit_code=ABORTED), Evidence(Failure(SUDDEN, exit_code=ABORTED)), False),
        (Failure(UNKNOWN, exit_code=1), Evidence(Failure(PEER)), True),
        (Failure(UNKNOWN, exit_code=1), Evidence(Failure(WAITED)), False),
        (Failure(UNKNOWN, exit_code=1, message="error"), Evidence(Failure(PEER)), False),
        (Failure(UNKNOWN, exit_code=ABORTED), Evidence(Failure(PEER)), False),
    ],
)
def test_an_unexplained_exit_is_certain_only_if_nothing_else_can_have_caused_it(failure, third, is_certain, culprit):
    evidence = place(culprit, Evidence(failure, (at(0, 5, UNCLEAR),)), Evidence(Failure(PEER)), third)
    finding = find_root_cause(evidence, (culprit + 1) % 3)
    assert finding.is_certain == is_certain
    assert not is_certain or finding.node == culprit
