"""The replay explains a reply by writes that got none, but only by those that had been sent by then."""

import pytest

from rallypoint.model.etcd.rules import Rules
from rallypoint.model.etcd.store import (
    ALREADY_EXISTS,
    COMPARE_FAILED,
    Cas,
    Create,
    Done,
    Failed,
    Get,
    List,
    Listing,
    Put,
)
from rallypoint.model.etcd3 import store as etcd3
from rallypoint.model.etcd3 import worker as machine3
from rallypoint.testing.traces.record import ASK, Record
from rallypoint.testing.traces.replay import RejectedError, replay


def history(*exchanges):
    return [Record(number, ASK, *exchange) for number, exchange in enumerate(exchanges)]


def written(key, value, index):
    return Put(key, value), Done(value), index


def lost(request):
    return request, None, 0


def test_a_write_that_was_sent_later_explains_nothing():
    reader = history((Get("/a"), Done("1"), 5))
    assert replay(Rules(1, 1), [reader, history(written("/b", "", 4), lost(Put("/a", "1")))]).lost == 1
    with pytest.raises(RejectedError):
        replay(Rules(1, 1), [reader, history(written("/b", "", 6), lost(Put("/a", "1")))])


@pytest.mark.parametrize("winner", ["1", "2"])
def test_a_refusal_is_explained_by_the_write_whose_value_it_shows(winner):
    racers = [history(lost(Cas("/a", "0", value))) for value in "12"]
    refused = Cas("/a", "0", "3"), Failed(COMPARE_FAILED, 2, winner), 2
    assert (
        replay(Rules(1, 1), [history(written("/a", "0", 1), refused, (Get("/a"), Done(winner), 2)), *racers]).lost == 1
    )


@pytest.mark.parametrize("winner", ["1", "2"])
def test_a_refusal_without_a_value_is_explained_by_the_write_that_is_seen_next(winner):
    racers = [history(lost(Create("/a", value))) for value in "12"]
    refused = Create("/a", "3"), Failed(ALREADY_EXISTS, 1), 1
    assert replay(Rules(1, 1), [history(refused, (Get("/a"), Done(winner), 1)), *racers]).lost == 1


def test_a_reply_that_none_of_many_writes_explains_is_rejected():
    """A long outage leaves that many. Trying them in every order would not end within the test's time."""
    creator = history(*(lost(Create("/a", str(number), 5)) for number in range(300)))
    with pytest.raises(RejectedError):
        replay(Rules(1, 1), [history((Get("/a"), Done("other"), 1)), creator])


def test_a_lost_write_may_give_a_key_the_ttl_whose_end_lets_a_late_creation_succeed():
    writers = [history(lost(Cas("/a", "0", "1", 5))), history(lost(Create("/a", "2", 5)))]
    assert replay(Rules(1, 1), [history(written("/a", "0", 1), (Get("/a"), Done("2"), 4)), *writers]).lost == 2


def test_one_reply_can_show_two_writes():
    writers = [history(lost(Put(key, ""))) for key in ("/d/a", "/d/b")]
    assert replay(Rules(1, 1), [history((List("/d"), Listing(("/d/a", "/d/b")), 2)), *writers]).lost == 2


def test_a_late_join_may_have_registered_in_a_round_that_nobody_has_seen():
    """On etcd v3, the late join of a opens a round, and that of b registers. The round expires before c looks."""
    rules = machine3.Rules(1, 3)
    joins = {name: machine3.want(rules, machine3.Worker(name, "join", lease=name)) for name in "abc"}
    store = etcd3.Store(leases=tuple(joins), revision=1)
    for name in "ab":
        store = etcd3.apply(store, joins[name])[0]
    store, joined = etcd3.apply(etcd3.expire(store, "a"), joins["c"])
    look = etcd3.Await("/", None)
    seen = (joins["c"], joined, store.revision), (look, etcd3.apply(store, look)[1], store.revision)
    rest = {"a": [lost(joins["a"])], "b": [lost(joins["b"])], "c": seen}
    histories = [history((etcd3.Grant(name, 2), etcd3.Done(), 1), *rest[name]) for name in joins]
    assert replay(rules, histories).lost == 1
