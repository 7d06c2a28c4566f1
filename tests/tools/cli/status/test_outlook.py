"""``rallypoint status`` says what can happen next in a run, and recognizes states that the model cannot reach."""

from __future__ import annotations

import pytest
from staged import ELASTIC, FINAL, FIXED, stored

from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd.forecast import actors, describe_awaited, forecast, rules_for, why_in_use
from rallypoint.model.etcd.store import Create, Store, apply, expire
from rallypoint.model.etcd.system import Budget, Config, State
from rallypoint.model.etcd.worker import ENDED, MEMBER, Rules, upstream, version_directory
from rallypoint.model.explorer import Explorer
from rallypoint.spec.etcd_shape import doubts


@pytest.mark.ci
@pytest.mark.parametrize(
    "config",
    [
        Config(ELASTIC, 2, Budget(crashes=1, restarts=1)),
        Config(ELASTIC, 2, Budget(rejoins=1, closes=1)),
        Config(FIXED, 2, Budget(deadlines=1, lost_leases=1)),
        Config(FIXED, 2, Budget(lost_replies=1, expiries=1)),
        Config(ELASTIC, 2, Budget(lost_runs=1)),
        Config(FIXED, 2, Budget(rejoins=1, closes=1), theirs=(0,)),
        Config(Rules(2, 3), 3, Budget()),
    ],
    ids=["crash", "rejoin-close", "deadline", "lost-reply", "lost-run", "mixed", "three"],
)
def test_no_reachable_state_is_reported_as_suspicious(config: Config) -> None:
    """Each of these states also has an outlook, in which no node loops."""
    known: set[Store] = set()

    def kept(config: Config, state: State) -> bool:
        """`rallypoint gc` keeps every run in which a living node takes part."""
        inside = [w for w in state.workers if w.rank is not None and (w.pc == MEMBER or w.pc not in ENDED)]
        return not inside or why_in_use(config.rules, state.store) != ""

    def sound(config: Config, state: State) -> bool:
        if state.store not in known:
            known.add(state.store)
            forecast(config.rules, state.store)
            describe_awaited(config.rules, state.store)
        return not doubts(config.rules, state.store)

    honoured = not (config.budget.lost_leases or config.budget.lost_runs)
    found = Explorer(config).explore({"sound": sound, **({"kept": kept} if honoured else {})})
    assert found.complete
    assert found.violations == {}
    assert len(known) > 50


def test_pytorchs_rules_reach_a_suspicious_state_after_a_lost_reply() -> None:
    config = Config(upstream(FIXED), 2, Budget(lost_replies=1))
    found = Explorer(config).explore({"sound": lambda config, state: not doubts(config.rules, state.store)})
    assert set(found.violations) == {"sound"}


@pytest.mark.parametrize(
    ("text", "ttl", "count", "doubt"),
    [
        ("no json", False, "1", "no JSON"),
        ('{"status":"setup"}', False, "1", "setup without a TTL"),
        ('{"status":"joinable","version":"1","participants":[0]}', True, "1", "joinable with a TTL"),
        ('{"status":"joinable","version":"1","participants":[0,1]}', True, "1", "although all 2 are in"),
        ('{"status":"joinable","version":"1","participants":[],"keep_alives":["/v_1/a"]}', False, "1", "has confirmed"),
        ('{"status":"joinable","version":"1","participants":[],"num_workers_waiting":1}', False, "1", "waits"),
        ('{"status":"frozen","version":"1","participants":[0,1],"keep_alives":[]}', False, "1", "frozen without a TTL"),
        ('{"status":"frozen","version":"1","participants":[0],"keep_alives":[]}', True, "1", "WorldBounds"),
        (FINAL.replace("final", "frozen"), True, "1", "frozen although everybody"),
        (FINAL, True, "1", "final with a TTL"),
        (FINAL, False, "0", "above the version counter"),
        (FINAL, False, "x", "version counter is 'x'"),
        (FINAL.replace('"1"', '"7"'), False, "9", "directory of version 7 is missing"),
        (FINAL.replace("/v_1/b", "/v_1/a"), False, "1", "1 of 2 have confirmed"),
        (FINAL.replace("/v_1/b", "/v_2/b"), False, "1", "of another version"),
        (FINAL[:-1] + ',"owners":{"0":"w","1":"w"}}', False, "1", "owns two slots"),
        (FINAL[:-1] + ',"owners":{"2":"w"}}', False, "1", "a slot has an owner"),
        (FINAL[:-1] + ',"waiters":["w"]}', False, "1", "1 waiting nodes are listed, 0 are counted"),
    ],
)
def test_what_the_model_cannot_reach_is_named(text: str, ttl: bool, count: str, doubt: str) -> None:
    found = doubts(FIXED, stored(text, ttl=ttl, count=count))
    assert any(doubt in one for one in found), found


def test_a_healthy_final_state_is_not_reported_as_suspicious() -> None:
    assert doubts(FIXED, stored(FINAL)) == ()
    store, _ = apply(stored(FINAL), Create(version_directory(FIXED, 1) + "/alive_w", ""))
    assert doubts(FIXED, store) == ("the lease alive_w has no TTL: it never runs out",)


def test_the_outlook_says_what_a_round_that_is_filling_waits_for() -> None:
    text = '{"status":"joinable","version":"1","participants":[0],"owners":{"0":"w"}}'
    store = stored(text, "/v_1/alive_w")
    assert describe_awaited(FIXED, store) == "1 more node to join"
    assert [one.role for one in actors(FIXED, store)] == ["participant 0"]
    told = {(one.who, one.what): one.after for one in forecast(FIXED, store)}
    assert told["w", "waiting for nodes: 1 of 2 nodes joined"] == text
    joined = told["a newcomer", "joining"]
    assert joined is not None
    assert docs.parse(joined).status == docs.FROZEN
    closed = told["anybody", "closes the run"]
    assert closed is not None
    assert docs.parse(closed).status == docs.CLOSED
    lost = expire(store, "/v_1/alive_w")
    assert not actors(FIXED, lost)[0].alive


def test_a_final_round_awaits_its_members_only_if_it_has_room_for_a_newcomer() -> None:
    waiting = FINAL.replace('waiting":0', 'waiting":1')
    elastic = Rules(2, 3)
    assert describe_awaited(elastic, stored(waiting, rules=elastic)) == "the running nodes, to admit 1 more"
    assert describe_awaited(FIXED, stored(waiting)) == "", "it is full: who waits is a spare"
    assert describe_awaited(FIXED, stored(FINAL)) == ""


def test_the_numbers_of_workers_come_from_the_document() -> None:
    document = docs.parse('{"status":"joinable","version":"1","participants":[0],"bounds":[2,5]}')
    read = rules_for(Rules(1, 1), document, expires=False)
    assert (read.min_workers, read.max_workers) == (2, 5)
    guessed = rules_for(Rules(1, 1), docs.parse(FINAL), expires=False)
    assert (guessed.min_workers, guessed.max_workers) == (1, 3)
