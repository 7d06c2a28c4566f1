"""Bare handlers on each backend: every fault takes effect, planted bugs are found, and so are PyTorch's defects."""

import pytest
from handler_jobs import (
    C10D,
    ETCD,
    ETCD3,
    ETCD_V2,
    counts_below,
    outcome,
    play,
    play_all,
    schedule,
    with_ttl,
    with_warm_nodes,
)
from samples import slow_except

from rallypoint.testing.handlers import agents
from rallypoint.testing.handlers.session import replay_handlers

TWO = "start ours, start ours, run"


def outcomes(schedules):
    return {name: outcome(result) for name, result in play_all(schedules).items()}


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr(agents, "RACE_TIMEOUT_S", 40.0)


@pytest.mark.ci
@pytest.mark.parametrize("backend", slow_except([ETCD3, ETCD_V2], ETCD3))
@with_warm_nodes
def test_a_run_with_every_kind_of_fault_keeps_the_invariants(backend):
    steps = (
        f"{TWO}, meet 0, lose_request 0, lose_reply 0 1, lose_reply 0 2, lose_reply 1 1, run, cut 1, stop 0, wait, "
        "wait, resume 0, run, restart, clear_history, isolate 1, look 1, reconnect 1, kill 0, start_doomed member 1"
    )
    result = replay_handlers(schedule((2, 2), steps, backend=backend))
    assert outcome(result) == "holds"
    floors = {"kills": 2, "stops": 1, "cuts": 2, "replies lost": 1, "requests lost": 1, "restarts": 1, "groups": 4}
    assert counts_below(result, {**floors, "events validated": 40}) == {}


@pytest.mark.ci
def test_a_node_joins_after_leaving_and_takes_no_old_address_into_a_new_store():
    turns = "advance 0 end, advance 1 end"
    schedules = {
        "left": schedule((1, 1), "start ours, run, leave 0", backend=C10D),
        "address": schedule((2, 2), f"start ours, start ours, {turns}, restart, {turns}, advance 0 end", backend=C10D),
    }
    assert outcomes(schedules) == dict.fromkeys(schedules, "holds")


PLANTED = {
    "rank_always_zero": ("RankUnique", TWO),
    "ranks_rotated": ("OneAddress", TWO),
    "never_told": ("Told", f"{TWO}, leave 1"),
    "always_closed": ("ClosedIsTold", TWO),
    "never_closed": ("ClosedIsTold", f"{TWO}, close 0"),
    "never_left": ("LeavingLeaves", f"{TWO}, leave 1, wait"),
}


@pytest.mark.ci
@pytest.mark.parametrize("backend", [ETCD3, ETCD_V2])
def test_planted_bugs_are_found(backend):
    for bug, (invariant, steps) in PLANTED.items():
        assert outcome(play(schedule((2, 2), steps, backend=backend, fault=bug))).split()[0] == invariant, bug


@pytest.mark.ci
@pytest.mark.parametrize("backend", [ETCD, ETCD3])
def test_a_job_has_not_recovered_until_all_are_members_and_renew(backend):
    for given in (
        schedule((1, 1), "start ours", backend=backend, fault="never_renewed"),
        schedule((1, 2), "start ours, run, start ours", backend=backend, fault="never_told", last_call=1),
    ):
        assert outcome(play(with_ttl(given, 150))) == "EventuallyFinal"  # No lease ends before the test's patience.


DEFECTS = {
    "D-A": ((1, 2), "start K, run, start K, run"),
    "D-B": ((2, 3), "start K, start K, start K, run, kill 0, meet 1, meet 2, run"),
    "D-K": ((2, 2), "start K, start K, run, kill 1, wait, wait, look 0"),
    "D-E": ((1, 1), "start K, run, expire document, look 0"),  # Only on etcd: the client of a lost TCPStore fails.
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["upstream", "ours"])
@pytest.mark.parametrize("backend", [C10D, ETCD_V2])
def test_pytorchs_dynamic_handler_shows_its_defects_and_ours_does_not(backend, kind):
    schedules = {
        defect: schedule(size, steps, kind, backend=backend, last_call=3)
        for defect, (size, steps) in DEFECTS.items()
        if (defect, backend) != ("D-E", C10D)
    }
    expected = [defect if kind == "upstream" else "holds" for defect in schedules]
    assert [text.split()[-1] for text in outcomes(schedules).values()] == expected
