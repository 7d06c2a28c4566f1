"""Who is named when workers fail, what that costs, and what the log says about it."""

from __future__ import annotations

from rallypoint.model.job import FAILED, SUCCEEDED, messages
from rallypoint.model.job import record as records
from rallypoint.model.job.evidence import (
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
from rallypoint.model.job.fates import Fates
from rallypoint.model.job.node import Node, Observation, decide
from rallypoint.model.job.record import INTERRUPTED, PRESENT, SUSPECTED, WORKER_FAILURE, roll_call
from rallypoint.model.job.rules import Rules
from rallypoint.testing.contracts.contract import for_all
from rallypoint.testing.contracts.job.scripted import MEMBER_IDS, MEMBERS, RECORD, ROSTER

NODES = range(3)
KILLED, CRASHED, TERMINATED, ABORTED = -9, -11, -15, -6
VICTIMS = (None, Failure(PEER), Failure(WAITED))


def at(rank: int, collectives: int, posture: str, group: str = "world", *, is_asleep: bool = False) -> Progress:
    return Progress(group, rank, collectives, posture, is_asleep)


def place(culprit: int, own: Evidence | None, *others: Evidence | None) -> list[Evidence | None]:
    """Return the evidence of all nodes, with ``own`` at the rank ``culprit``."""
    return [*others[:culprit], own, *others[culprit:]]


@for_all(
    culprit=NODES,
    first=NODES,
    code=(None, 0, 1, TERMINATED, KILLED, CRASHED),
    victim=(*VICTIMS, Failure(SUDDEN)),
    peer=(at(9, 4, IDLE), at(9, 5, IDLE), at(9, 4, BUSY), at(9, 0, IDLE, "other")),
)
def a_worker_with_its_own_error_is_named_whoever_fails_first(
    culprit: int, first: int, code: int | None, victim: Failure | None, peer: Progress
) -> None:
    """But a worker that was waiting for an idle one may have been ended by a timer of its own, unless it crashed."""
    failure = Failure(OWN, exit_code=code)
    own = Evidence(failure, (at(0, 5, WAITING), at(1, 3, IDLE)))
    finding = find_root_cause(place(culprit, own, Evidence(victim, (peer,)), None), first)
    may_have_timed_out = peer == at(9, 4, IDLE) and code not in (KILLED, CRASHED)
    assert finding == Finding(failure._replace(is_only_noticed=may_have_timed_out), culprit, not may_have_timed_out)


@for_all(first=(0, 1), one=(None, 0, 1, KILLED), other=(None, 1, KILLED))
def an_error_that_several_nodes_have_proves_nothing_against_one(first: int, one: int | None, other: int | None) -> None:
    """A killed worker explains the errors of the others."""
    finding = find_root_cause([Evidence(Failure(OWN, exit_code=code)) for code in (one, other)], first)
    is_one_killed = (one == KILLED) != (other == KILLED)
    assert (finding.node, finding.is_certain) == (int(other == KILLED) if is_one_killed else first, is_one_killed)


@for_all(
    culprit=NODES,
    posture=(IDLE, BUSY, WAITING, UNCLEAR),
    sign=("is behind", "is asleep", "is level", "is in another group"),
    third=(
        "waits",
        "is unclear and ahead",
        "is unclear",
        "is free",
        "has left",
        "is silent",
        "is blind",
        "broke",
        "fell",
    ),
    message=("", "timed out"),
)
def a_hung_worker_is_named_only_if_all_others_wait_for_it(
    culprit: int, posture: str, sign: str, third: str, message: str
) -> None:
    """A worker that still works is named only after a timeout that says so."""
    count, group = 4 if sign in ("is behind", "is in another group") else 5, "other" if "group" in sign else "world"
    own = Evidence(None, (at(7, count, posture, group, is_asleep=sign == "is asleep"), at(6, 0, UNCLEAR, "side")))
    thirds = {
        "waits": Evidence(None, (at(9, 5, WAITING),)),
        "is unclear and ahead": Evidence(None, (at(9, 5, UNCLEAR),)),
        "is unclear": Evidence(None, (at(9, 4, UNCLEAR),)),
        "is free": Evidence(None, (at(9, 4, IDLE),)),
        "has left": Evidence(None, (at(9, 5, LEFT),)),
        "is blind": Evidence(),
        "broke": Evidence(Failure(PEER)),
        "fell": Evidence(Failure(SUDDEN)),
    }
    evidence = place(culprit, own, Evidence(Failure(WAITED, 8, 1, message), (at(8, 5, WAITING),)), thirds.get(third))
    finding = find_root_cause(evidence, (culprit + 1) % 3)
    is_free = posture == IDLE or (posture == BUSY and message != "")
    do_all_wait = third in ("waits", "broke") or (third == "is unclear and ahead" and sign == "is behind")
    is_hung = is_free and do_all_wait and sign in ("is behind", "is asleep")
    if third == "is free" and posture in (WAITING, UNCLEAR):
        assert finding.failure.rank != 7
    else:
        assert (finding == Finding(Failure(HUNG, 7), culprit, is_certain=True)) == is_hung
        assert finding.is_certain == (is_hung or third == "fell")


@for_all(
    culprit=NODES,
    kind=(SUDDEN, UNKNOWN),
    code=(1, ABORTED),
    message=("", "error"),
    third=("broke", "waited", "runs", "is silent", "is awaited", "has left", "is alike"),
)
def an_unexplained_exit_is_certain_only_if_nothing_else_can_have_caused_it(
    culprit: int, kind: str, code: int, message: str, third: str, has_left_itself: bool
) -> None:
    """Without proof, a plain exit is still reported as a failure. An abort or an exception may be a victim's."""
    failure = Failure(kind, exit_code=code, message=message)
    thirds = {
        "broke": Evidence(Failure(PEER)),
        "waited": Evidence(Failure(WAITED)),
        "runs": Evidence(),
        "is awaited": Evidence(Failure(PEER), (at(9, 4, IDLE),)),
        "has left": Evidence(Failure(PEER), (at(9, 5, LEFT),)),
        "is alike": Evidence(failure),
    }
    own = Evidence(failure, (at(0, 5, LEFT if has_left_itself else UNCLEAR),))
    evidence = place(culprit, own, Evidence(Failure(PEER)), thirds.get(third))
    finding = find_root_cause(evidence, culprit if third == "is alike" else (culprit + 1) % 3)
    is_plain = code == 1 and not message
    if third in ("broke", "has left") and is_plain:
        is_certain = True
    else:
        is_certain = kind == SUDDEN and third in ("broke", "waited", "runs")
    is_own_exception = code == 1 and kind == SUDDEN and third not in ("is alike", "has left")
    is_only_noticed = not (is_certain or is_plain or is_own_exception)
    assert finding == Finding(failure._replace(is_only_noticed=is_only_noticed), culprit, is_certain)


@for_all(one=VICTIMS, other=VICTIMS, first=(0, 1))
def victims_alone_name_nobody(one: Failure | None, other: Failure | None, first: int, has_idle_worker: bool) -> None:
    """The most telling failure is then reported as noticed. A single node has nobody whose victim it could be."""
    idle = (at(1, 4, IDLE),) if has_idle_worker and Failure(WAITED) not in (one, other) else ()
    finding = find_root_cause([Evidence(one, (at(0, 5, WAITING),)), Evidence(other, idle)], first)
    kinds = [failure.kind for failure in (one, other) if failure]
    assert finding.failure.kind == (WAITED if WAITED in kinds else PEER if kinds else UNKNOWN)
    assert (finding.is_certain, finding.failure.is_only_noticed) == (False, bool(kinds))
    assert one != other or finding.node == first
    assert not find_root_cause([Evidence(one)], 0).failure.is_only_noticed


@for_all(culprit=NODES, suspect=("a", "b"), last=("a", "c"), streak=(0, 1, 2), standbys=(0, 1), restarts=(0, 1))
def a_node_that_causes_two_failures_in_a_row_gives_its_place_to_a_standby(
    culprit: int, suspect: str, last: str, streak: int, standbys: int, restarts: int, is_proved: bool
) -> None:
    """Without evidence, the node that failed first is named, and keeps its place. Its own limit of restarts counts."""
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


@for_all(kind=(OWN, HUNG), rank=(None, 0), code=(None, 0, 3), message=("", "no memory"))
def a_failure_is_described_by_all_that_is_known_of_it(
    kind: str, rank: int | None, code: int | None, message: str, is_only_noticed: bool
) -> None:
    text = str(Failure(kind, rank, code, message, "gpu1", is_only_noticed=is_only_noticed))
    assert "gpu1" in text
    assert ("rank 0" in text, f"exit code {code}" in text) == (rank is not None, code is not None)
    assert (message in text, "None" in text, text.endswith(": ")) == (True, False, False)
    assert ("unknown" in text, "hung" in text) == (is_only_noticed, kind == HUNG and not is_only_noticed)


ADVICE = {
    records.STORE_HOST_LEFT: "use an etcd backend",
    records.ADDRESS_UNREACHABLE: "--local-addr",
    records.REPEATED_LOSS: "3 times or more within 15 minutes",
    records.MEMBERSHIP_CHANGE: "lost host-c (no heartbeat); too few nodes remain",
    WORKER_FAILURE: "failed on host-b, and --max-restarts is exhausted",
}


@for_all(cause=tuple(ADVICE), first=("none", "the same", "an earlier one"))
def the_last_line_of_a_job_says_why_it_has_failed(cause: str, first: str, has_root_cause: bool) -> None:
    root_cause = Failure(host="host-b", exit_code=3, round=2) if has_root_cause else None
    first_failure = {"the same": root_cause, "an earlier one": Failure(host="host-a", round=1)}.get(first)
    record = RECORD._replace(
        phase=FAILED, cause=cause, suspect="b", missing=(2,), root_cause=root_cause, first_failure=first_failure
    )
    text = messages.describe_end(record, ROSTER, Fates())
    assert [it for it, advice in ADVICE.items() if advice in text] == [cause]
    assert ("exit code 3" in text) == (has_root_cause and cause == WORKER_FAILURE)
    assert ("first failure was in round 1" in text) == ("host-a" in text) == (first == "an earlier one")
    assert "failed" not in messages.describe_end(record._replace(phase=SUCCEEDED), ROSTER, Fates())


@for_all(first_round=(None, 1, 2))
def a_fatal_exit_replaces_the_guess_of_its_own_round(first_round: int | None) -> None:
    first = None if first_round is None else Failure(round=first_round)
    record = records.failed_fatally(RECORD._replace(first_failure=first, replace_suspect=True), "a", Failure(OWN))
    assert record.first_failure == (first if first_round == 1 else record.root_cause)
    assert not record.replace_suspect
