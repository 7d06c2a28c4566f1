"""The machine without processes: its scripts, its judges (each can fail), the names of defects, its floors."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rallypoint.live.machine import script as scripts
from rallypoint.live.machine.draw import WORKERS, JobSpace, explore
from rallypoint.live.machine.etcd import Etcd, EtcdJudge, concerns
from rallypoint.live.machine.find import BREAKING
from rallypoint.live.machine.judge import ABSENT, Judge, RunSnapshot
from rallypoint.live.machine.registry import backends
from rallypoint.live.machine.run import COUNTED, PROFILES, MachineResult, apply_floors
from rallypoint.live.machine.script import KINDS, OURS, UPSTREAM, Script, Step
from rallypoint.live.machine.seat import AppliedWrite, NodeController
from rallypoint.live.proxies.proxy import Exchange
from rallypoint.live.traces.record import MEET, Met, Record
from rallypoint.model.etcd import store as etcd
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, VIOLATED

ACTIVE = "/p/run_x/rdzv/active_version"

# --- scripts ----------------------------------------------------------------------------------------------------------


def drawn(seed: int, jobs: JobSpace) -> list[Script]:
    seen: list[Script] = []
    explore(jobs, seen.append, seed, 8, 15)
    return seen


def test_the_same_seed_draws_the_same_scripts() -> None:
    assert drawn(7, JobSpace()) == drawn(7, JobSpace()) != drawn(4, JobSpace())


@pytest.mark.ci
def test_every_step_is_drawn_and_survives_its_file() -> None:
    many = [
        one
        for seed in range(15)
        for jobs in (JobSpace(), JobSpace(kinds=KINDS, members=3))
        for one in drawn(seed, jobs)
    ]
    assert {step.do for script in many for step in script.steps} == {*scripts.ON_WORKERS, *scripts.ON_ALL}
    assert max(sum(step.do.startswith("start") for step in script.steps) for script in many) == WORKERS
    assert {kind for script in many for kind in script.kinds} == set(KINDS)
    assert [scripts.loads(scripts.dumps(script)) for script in many] == many


GOOD = '{"min_workers": 1, "max_workers": 2, "members": 1, "fault": null, "steps": ["start ours", "advance 0 end"]}'


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("advance 0 end", "advance 0"),
        ("advance 0 end", "advance end"),
        ("advance 0 end", "advance 0 end now"),
        ("advance 0 end", "fly 0"),
        ("advance 0 end", ""),
        ("start ours", "start theirs"),
        ("start ours", "start 0 ours"),
        ('"advance 0 end"', "7"),
        ('"members": 1', '"members": 2'),
        ('"members": 1', '"members": 3.0'),
        ('"min_workers": 1', '"min_workers": 3'),
        ('1, "max_workers": 2', '65, "max_workers": 65'),
        ('"min_workers": 1', '"min_workers": true'),
        ('"fault": null', '"fault": 1'),
        ('"members"', '"memberz"'),
    ],
)
def test_what_is_no_script_is_refused(old: str, new: str) -> None:
    assert scripts.loads(GOOD).steps == (Step("start", None, OURS), Step("advance", 0, "end"))
    with pytest.raises(ValueError, match="not a s"):
        scripts.loads(GOOD.replace(old, new, 1))


# --- judges -----------------------------------------------------------------------------------------------------------


def seat(number: int, kind: str = OURS) -> NodeController:
    one = NodeController(number, kind)
    one.calls = 1
    return one


def exchange(before: dict[str, Any] | None, after: dict[str, Any], key: str = ACTIVE) -> Exchange:
    form = {"value": json.dumps(after), **({} if before is None else {"prevValue": json.dumps(before)})}
    return Exchange(0, "PUT", f"/v2/keys{key}", key, form)


SETUP = {"status": "setup"}
OPEN = {"status": "joinable", "version": "4", "participants": []}
ONE_IN = {**OPEN, "participants": [0]}
FROZEN = {"status": "frozen", "version": "4", "participants": [0, 1], "keep_alives": ["/a"]}
FINAL = {**FROZEN, "status": "final", "keep_alives": ["/a", "/b"], "num_workers_waiting": 0}


def judge() -> Judge:
    return EtcdJudge(1, 3, closed_ttl=3)


def sight(document: dict[str, Any] | None, leases=("/a", "/b")) -> RunSnapshot:
    """Of an etcd that holds these."""
    children = [SimpleNamespace(key=key) for key in leases]
    node = document and SimpleNamespace(value=json.dumps(document), children=children)
    return Etcd(SimpleNamespace(node=lambda _: node), "x", Script(1, 3)).sight()


def found(one: Judge) -> list[tuple[str, str, str]]:
    return [(finding.judge, finding.defect, finding.blame) for finding in one.findings]


def write(
    one: Judge, by: NodeController, before: dict[str, Any] | None, after: dict[str, Any], *, lost: bool = False
) -> None:
    one.wrote(by, exchange(before, after), lost=lost)
    one.saw(sight(after), 0.0)


def test_a_run_as_it_should_be_is_no_finding() -> None:
    one, first, second = judge(), seat(0), seat(1)
    write(one, first, SETUP, OPEN)
    write(one, first, OPEN, ONE_IN)
    write(one, second, ONE_IN, {**FROZEN, "keep_alives": []})
    write(one, first, {**FROZEN, "keep_alives": []}, FROZEN)
    write(one, second, FROZEN, FINAL)
    for number, each in enumerate((first, second)):
        one.met(each, Met(0, 4, number, 2, "h:1"))
    rows = [[4, 0, 2], [4, 1, 2]]
    first.value = second.value = {"rows": rows, "sum": 3}
    assert one.proved([first, second], 4)
    assert one.findings == []


@pytest.mark.parametrize(
    ("met", "name"),
    [
        (Met(0, 4, 0, 2, "h:1"), "RankUnique"),
        (Met(0, 4, 1, 3, "h:1"), "WorldAgree"),
        (Met(0, 4, 1, 2, "h:2"), "OneAddress"),
        (Met(0, 5, 2, 2, "h:1"), "RanksDense"),
        (Met(0, 5, 0, 4, "h:1"), "WorldBounds"),
    ],
)
def test_what_next_rendezvous_must_not_return(met: Met, name: str) -> None:
    one = judge()
    one.met(seat(0), Met(0, 4, 0, 2, "h:1"))
    one.met(seat(1), met)
    assert name in [finding.judge for finding in one.findings]


def test_upstream_spoils_a_version_and_ours_is_not_to_blame() -> None:
    one, theirs, ours = judge(), seat(0, UPSTREAM), seat(1)
    write(one, theirs, FROZEN, {**FINAL, "keep_alives": ["/a", "/a"]})
    one.met(theirs, Met(0, 4, 0, 2, "h:1"))
    one.met(ours, Met(0, 4, 0, 2, "h:1"))
    assert [finding.blame for finding in one.findings if finding.blame == OURS] == []
    assert one.spoilt == {4}


def test_in_a_version_that_nobody_spoilt_ours_is_to_blame() -> None:
    one = judge()
    one.met(seat(1), Met(0, 4, 0, 2, "h:1"))
    one.met(seat(0, UPSTREAM), Met(0, 4, 0, 2, "h:1"))
    assert found(one) == [("RankUnique", "", OURS)]


def test_final_without_all_is_l_k_if_a_confirmation_was_lost() -> None:
    for lost, defect in ((True, "L-K"), (False, "")):
        one, by = judge(), seat(0, UPSTREAM)
        write(one, by, {**FROZEN, "keep_alives": []}, FROZEN, lost=lost)
        write(one, by, FROZEN, {**FINAL, "keep_alives": ["/a", "/a"]})
        assert found(one) == [("FinalAllConfirmed", defect, UPSTREAM)]


def test_joining_twice_in_one_call_is_l_j_if_a_join_was_lost() -> None:
    for lost, defect in ((True, "L-J"), (False, "")):
        one, by = judge(), seat(0, UPSTREAM)
        write(one, by, OPEN, ONE_IN, lost=lost)
        write(one, by, ONE_IN, {**FROZEN, "keep_alives": []})
        assert found(one) == [("JoinOnce", defect, UPSTREAM)]


def test_ours_may_let_others_in_again_and_again_but_nobody_twice() -> None:
    one, leader = judge(), seat(0)
    joined = [{**ONE_IN, "participants": [*range(size)], "owners": dict(enumerate("abc"[:size]))} for size in (1, 2, 3)]
    write(one, leader, joined[0], joined[1])
    write(one, leader, joined[1], joined[2])
    assert one.findings == []
    write(one, leader, joined[1], {**joined[2], "owners": dict(enumerate("abb"))})
    assert found(one) == [("JoinOnce", "", OURS)]


def test_a_waiter_counted_twice_is_l_m_if_an_announcement_was_lost_and_l_c_after_cuts() -> None:
    for lost, cuts, defect in ((True, 0, "L-M"), (False, 1, "L-C"), (False, 0, "")):
        one, by = judge(), seat(2, UPSTREAM)
        by.cuts = cuts
        waiting = {**FINAL, "num_workers_waiting": 1}
        write(one, by, FINAL, waiting, lost=lost)
        write(one, by, waiting, {**FINAL, "num_workers_waiting": 2})
        assert found(one) == [("CountMatchesWaiters", defect, UPSTREAM)]


def test_a_dead_waiter_that_still_counts_is_l_b() -> None:
    one, by = judge(), seat(2, UPSTREAM)
    write(one, by, FINAL, {**FINAL, "num_workers_waiting": 1})
    one.waited([by], bool)
    assert one.findings == []
    by.alive = False
    one.waited([by], bool)
    assert found(one) == [("CountMatchesWaiters", "L-B", UPSTREAM)]


def test_who_is_overtaken_and_dies_of_it_is_l_o() -> None:
    for by, defect in ((0, ""), (1, "L-O")):
        one, first = judge(), seat(0, UPSTREAM)
        for each in (first, seat(by, UPSTREAM)):
            one.wrote(each, asked(ACTIVE, value=json.dumps(SETUP), prevExist="false"), lost=False)
        first.call = "meet"
        one.raised(first, {"kind": "RendezvousError", "documented": True, "text": "worker needs to die"}, sight(FINAL))
        assert found(one) == [("NoFatalRace", defect, UPSTREAM)]


def test_a_number_published_twice() -> None:
    one = judge()
    write(one, seat(0, UPSTREAM), SETUP, OPEN)
    one.forget()
    write(one, seat(1, UPSTREAM), SETUP, OPEN)
    assert found(one) == [("VersionNeverReused", "L-A", UPSTREAM)]


def test_closed_is_final_until_its_life_time_is_over() -> None:
    for later, with_directory, judges in ((1.0, False, ["ClosedIsFinal"]), (1.0, True, []), (3.0, False, [])):
        one = judge()
        write(one, seat(0), FINAL, {**FINAL, "status": "closed"})
        one.closing = 0.0
        if with_directory:  # which PyTorch's class gives a TTL (L-A)
            one.forget()
        one.saw(sight(None), later)
        one.raised(
            seat(1), {"kind": "RendezvousClosedError", "documented": True, "text": "told before"}, RunSnapshot(ABSENT)
        )
        assert [finding.judge for finding in one.findings] == judges


def test_who_closed_a_run_for_ever_is_to_blame() -> None:
    one = judge()
    write(one, seat(0), FROZEN, FINAL)
    write(one, seat(1, UPSTREAM), FINAL, {**FINAL, "status": "closed"})
    one.reused()
    assert found(one) == [("ClosedExpires", "L-E", UPSTREAM)]


@pytest.mark.parametrize(
    ("kind", "documented", "name"),
    [
        ("EtcdKeyNotFound", False, "OnlyDocumented"),
        ("RendezvousStateError", True, "NoFatalRace"),
        ("RendezvousClosedError", True, "ClosedIsFinal"),
        ("RendezvousTimeoutError", True, "BoundedCalls"),
        ("RendezvousConnectionError", True, None),
    ],
)
def test_errors(kind: str, documented: bool, name: str | None) -> None:
    one, by = judge(), seat(0)
    by.call = "meet"
    one.raised(by, {"kind": kind, "documented": documented, "text": ""}, sight(FINAL))
    assert [finding.judge for finding in one.findings] == ([] if name is None else [name])


def objection(one: Judge, value: int, seen: RunSnapshot, *, isolated: bool = False) -> str:
    by = NodeController(0, OURS, member=Met(0, 4, 0, 2, "h:1"), value=value, isolated=isolated)
    return (one.objection(by, "look", seen) or [""])[0]


@pytest.mark.parametrize(
    ("seen", "untold", "told"),
    [
        (sight(FINAL), "", "ToldForNothing"),
        (sight(FINAL, ["/a"]), "Told", ""),
        (sight({**FINAL, "version": "5"}), "Told", ""),
        (sight(None), "Told", ""),
        (sight(SETUP), "Told", ""),
        (sight({**FINAL, "num_workers_waiting": 1}), "", ""),
        (sight({**FINAL, "version": "5", "status": "closed"}), "", ""),
    ],
)
def test_a_member_is_told_when_it_must_be_and_only_then(seen: RunSnapshot, untold: str, told: str) -> None:
    assert [objection(judge(), value, seen) for value in (0, 1)] == [untold, told]
    assert [objection(judge(), value, seen, isolated=True) for value in (0, 1)] == ["", "ToldForNothing"]


def test_members_of_a_closed_version_finish_their_work_whatever_comes_later() -> None:
    one = judge()
    write(one, seat(0), FINAL, {**FINAL, "status": "closed"})
    assert objection(one, 0, sight(SETUP)) == ""


@pytest.mark.parametrize("value", [{"rows": [[4, 0, 2]], "sum": 1}, "Connection closed by peer"])
def test_a_group_that_gathers_something_else(value: Any) -> None:
    one = judge()
    assert not one.proved([NodeController(0, OURS, value=value)], 4)
    assert found(one) == [("Group", "", OURS)]


def test_every_rule_names_a_defect_of_the_register() -> None:
    from rallypoint.defects.scenarios import DEFECTS

    names = {defect for backend in backends().values() for _, defect, _ in backend.judge_type.rules}
    assert set(BREAKING) <= names <= set(DEFECTS)


@pytest.mark.parametrize(
    ("name", "losses", "forgotten", "dead", "defect"),
    [
        ("NoFatalRace", ["PUT version_counter"], True, False, "L-L"),
        ("NoFatalRace", [], True, False, "L-A"),
        ("NoFatalRace", [], False, False, ""),
        ("RankUnique", ["PUT version_counter"], True, False, "L-A"),
        ("Group", ["PUT version_counter"], True, False, ""),
        ("Told", [], False, True, "R13"),
        ("Told", [], False, False, "L-W"),
    ],
)
def test_a_rule_looks_at_judge_and_facts(name: str, losses: list, forgotten: bool, dead: bool, defect: str) -> None:
    one = EtcdJudge(1, 3, 3, forgotten=forgotten)
    one.find(name, "", NodeController(0, UPSTREAM, losses=losses), dead=dead)
    assert found(one) == [(name, defect, UPSTREAM)]


# --- what matters at a door -------------------------------------------------------------------------------------------


def asked(key: str, method: str = "PUT", **form: str) -> Exchange:
    return Exchange(0, method, f"/v2/keys{key}", key, form)


def test_what_is_held() -> None:
    def matters(exchange: Exchange, kind: str) -> bool:
        return Etcd(None, "x", Script(1, 1)).matters(seat(0, kind), exchange)

    assert matters(asked(ACTIVE, prevExist="false"), UPSTREAM)
    assert matters(asked("/p/run_x/rdzv/v_1", prevExist="false", dir="true"), UPSTREAM)
    assert not matters(asked("/p/run_x/rdzv/version_counter", prevExist="false"), UPSTREAM)
    assert matters(asked("/p/run_x/rdzv/version_counter", prevExist="false"), OURS)
    assert not matters(asked("/p/run_x/rdzv/v_1/kv/MASTER_ADDR"), OURS)
    assert not matters(asked("/p/run_x/rdzv/v_1/alive_a", refresh="true"), OURS)


def test_what_ends_a_long_poll() -> None:
    directory = asked("/p/rdzv", "GET", wait="true", recursive="true", waitIndex="7")
    assert concerns(directory, "/p/rdzv/v_1/alive_a", 7)
    assert not concerns(directory, "/p/rdzv/v_1/alive_a", 6)
    key = asked(ACTIVE, "GET", wait="true", waitIndex="7")
    assert concerns(key, "/p/run_x", 9)  # it went with its directory
    assert not concerns(key, "/p/run_x/rdzv/v_1", 9)


def test_leases_are_known_by_their_names() -> None:
    def lease_of(exchange: Exchange) -> str | None:
        Etcd(None, "x", Script(1, 1)).wrote(by := seat(0), AppliedWrite(exchange, b'"modifiedIndex":7'))
        return by.lease or None

    assert lease_of(asked("/p/v_1/rank_0")) == "/p/v_1/rank_0"
    assert lease_of(asked("/p/v_1/waiter_a")) == "/p/v_1/waiter_a"
    assert lease_of(asked(ACTIVE)) is None


# --- floors -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", PROFILES)
def test_a_run_that_did_too_little_fails(name: str) -> None:
    floors = PROFILES[name].floors
    assert set(floors) <= set(COUNTED)
    enough = MachineResult(HOLDS, Counter(dict(floors)))
    assert apply_floors(enough, floors).verdict == HOLDS
    for each in floors:
        short = MachineResult(HOLDS, Counter({**floors, each: floors[each] - 1}))
        assert apply_floors(short, floors).verdict == HARNESS_FAILED
        assert short.failure == f"too little happened: {floors[each] - 1} {each}, not {floors[each]}"


def test_a_violation_stays_one() -> None:
    assert apply_floors(MachineResult(VIOLATED), {"kills": 1}).verdict == VIOLATED


def test_a_write_without_a_reply_is_placed_by_what_it_wrote() -> None:
    backend, counter, file = Etcd(None, "x", Script(1, 1)), "/p/run_x/rdzv/version_counter", Path("trace")
    backend.wrote(
        seat(0), AppliedWrite(asked(counter, value="350", prevValue="348"), b'"modifiedIndex":350', {file: 4})
    )
    requests = [etcd.Cas(counter, "348", "350"), etcd.Create(counter, "348"), *[etcd.Cas(counter, "348", "350")] * 2]
    history = [Record(number, MEET, request, None, 0) for number, request in enumerate(requests)]
    source = SimpleNamespace(path=file, history=history, lines=[3, 5, 7, 9])
    assert [item.index for item in backend.history(source)] == [0, 0, 350, 0]
