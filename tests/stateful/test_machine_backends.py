"""The machine on each backend: every fault takes effect, planted ones are found, and so are PyTorch's defects."""

from __future__ import annotations

import json

import pytest

from rallypoint.live.machine import player
from rallypoint.live.machine.draw import JobSpace
from rallypoint.live.machine.etcd import Etcd
from rallypoint.live.machine.registry import backends
from rallypoint.live.machine.run import in_session, replay_script
from rallypoint.live.machine.script import UPSTREAM, Script, loads

ETCD, ETCD3, C10D, ETCD_V2 = backends()
TWO = "start ours, start ours, run"


def script(backend: str, low: int, high: int, steps: str, **more) -> Script:
    head = {"backend": backend, "min_workers": low, "max_workers": high, **more}
    return loads(json.dumps({**head, "steps": steps.split(", ")}))


def findings(jobs: JobSpace, scripts: dict[str, Script]) -> dict:
    return in_session(jobs, lambda session: {name: session.play(one)[0] for name, one in scripts.items()})


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(player, "RUNNING", 40.0)


@pytest.mark.ci
@pytest.mark.parametrize("backend", [ETCD3, C10D, ETCD_V2])
def test_every_kind_of_fault_in_one_run(backend: str) -> None:
    steps = (
        f"{TWO}, meet 0, lose_request 0, lose_reply 0 1, lose_reply 0 2, lose_reply 1 1, run, cut 1, stop 0, wait, "
        "wait, resume 0, run, restart, clear_history, isolate 1, look 1, reconnect 1, kill 0, start_doomed member 1"
    )
    result = replay_script(script(backend, 2, 2, steps))
    assert result.failure is None
    least = {"kills": 2, "stops": 1, "cuts": 2, "replies lost": 1, "requests lost": 1, "restarts": 1, "groups": 4}
    assert {name: min(result.counts[name], count) for name, count in least.items()} == least
    assert result.counts["events validated"] >= 40


@pytest.mark.ci
def test_a_node_meets_after_leaving_and_takes_no_old_address_into_a_new_store() -> None:
    turns = "advance 0 end, advance 1 end"
    scripts = {
        "left": script(C10D, 1, 1, "start ours, run, leave 0"),
        "address": script(C10D, 2, 2, f"start ours, start ours, {turns}, restart, {turns}, advance 0 end"),
    }
    assert findings(JobSpace(C10D), scripts) == dict.fromkeys(scripts)


PLANTED = {
    "rank_always_zero": ("RankUnique", TWO),
    "ranks_rotated": ("Model", TWO),
    "never_told": ("Told", f"{TWO}, leave 1"),
    "always_closed": ("ClosedIsTold", TWO),
    "never_closed": ("ClosedIsTold", f"{TWO}, close 0"),
    "never_left": ("LeavingLeaves", f"{TWO}, leave 1, wait"),
}


@pytest.mark.ci
@pytest.mark.parametrize("backend", [ETCD3, C10D, pytest.param(ETCD_V2, marks=pytest.mark.slow)])
def test_planted_faults_are_found(backend: str) -> None:
    found = findings(
        JobSpace(backend), {it: script(backend, 2, 2, steps, fault=it) for it, (_, steps) in PLANTED.items()}
    )
    assert {fault: one and one.judge for fault, one in found.items()} == {it: by for it, (by, _) in PLANTED.items()}


@pytest.mark.ci
@pytest.mark.parametrize("backend", [ETCD, *(pytest.param(it, marks=pytest.mark.slow) for it in (ETCD3, C10D))])
def test_a_job_has_not_healed_until_all_are_in_and_renew(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(player, "HEALING", 6.0)
    monkeypatch.setitem(Etcd.options, "keep_alive_ttl", 4)  # A node that stalls for a second keeps its lease.
    monkeypatch.setattr(Etcd, "ttl", 4)
    scripts = {
        "never_renewed": script(backend, 1, 1, "start ours", fault="never_renewed"),
        "never_told": script(backend, 1, 2, "start ours, run, start ours", fault="never_told", last_call=1),
    }
    assert [one and one.judge for one in findings(JobSpace(backend), scripts).values()] == ["EventuallyFinal"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("backend", [ETCD3, C10D])
def test_a_write_that_compares_nothing_is_found(backend: str) -> None:
    """Which judge sees it first depends on who overwrites whom."""
    steps = "start ours, advance 0 end, start ours, start ours, advance 1 end, advance 2 end, kill 1"
    found = findings(
        JobSpace(backend), {it: script(backend, 2, 2, steps, fault=it) for it in (None, "compare_dropped")}
    )
    assert [one and one.blame for one in found.values()] == [None, "ours"], found


DEFECTS = {
    "D-A": (1, 2, "start K, run, start K, run"),
    "D-B": (2, 3, "start K, start K, start K, run, kill 0, meet 1, meet 2, run"),
    "D-K": (2, 2, "start K, start K, run, kill 1, wait, wait, look 0"),
    "D-E": (1, 1, "start K, run, expire document, look 0"),  # on etcd: the client of a lost TCPStore ends with an error
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", [UPSTREAM, "ours"])
@pytest.mark.parametrize("backend", [C10D, ETCD_V2])
def test_pytorchs_dynamic_handler_shows_its_defects_and_ours_does_not(backend: str, kind: str) -> None:
    scripts = {
        defect: script(backend, low, high, steps.replace("K", kind), last_call=3)
        for defect, (low, high, steps) in DEFECTS.items()
        if (defect, backend) != ("D-E", C10D)
    }
    found = findings(JobSpace(backend, (kind,)), scripts)
    expected = [defect if kind == UPSTREAM else None for defect in scripts]
    assert [one and one.defect for one in found.values()] == expected, found
