"""A batch writes what its nodes would have written one after the other."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rallypoint.model.dynamic import batch
from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic import worker as machine
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.store import View
from rallypoint.model.dynamic.worker import Rules, Worker

NODES = st.sets(st.sampled_from("abcdefg"), min_size=1)


def after_own_write(rules, now, node, pc):
    return machine.want(rules, Worker(node, pc, View(now))).document


def one_by_one(rules, now, nodes):
    leaving = sorted(nodes.intersection(docs.participant_names(now))) if now.complete else []
    others = sorted(nodes.difference(docs.participant_names(now)))
    now = docs.remove_nodes(now, leaving, rules.min_workers)
    for node in (*leaving, *others):
        now = after_own_write(rules, now, node, "enter")
    return now


@settings(max_examples=300)
@given(st.integers(1, 3), st.integers(0, 2), st.lists(st.tuples(NODES, st.booleans()), max_size=5))
@pytest.mark.ci
def test_a_batch_equals_the_writes_of_its_nodes_in_sequence(low, more, batches):
    rules, now = Rules(low, low + more), Document()
    for nodes, last_call_ends in batches:
        expected = one_by_one(rules, now, nodes)
        assert batch.apply_batch(rules, now, nodes) == expected
        now = (
            docs.complete_round(expected, len(expected.participants))
            if last_call_ends and expected.last_call
            else expected
        )


def test_one_write_ends_a_round_and_completes_the_next_with_its_members_first():
    rules = Rules(2, 2)
    first = batch.apply_batch(rules, Document(), "bc")
    second = batch.apply_batch(rules, first, "abc")
    assert (second.round, second.complete, docs.members_by_rank(second), second.spares) == (1, True, ("b", "c"), ("a",))


@pytest.mark.parametrize("history", [["ab"], ["a", "b"], ["ab", "c"], ["abc", "abc"], ["abc", "a"], ["abc", "d", "ad"]])
def test_a_trace_may_show_each_batch_but_no_other_change_as_one(history):
    rules, before, after = Rules(2, 3), Document(), Document()
    for nodes in history:
        before, after = after, batch.apply_batch(rules, after, nodes)
    assert batch.is_batch(rules, before, after)
    assert not batch.is_batch(rules, after, after)
    assert not batch.is_batch(rules, before, after._replace(round=after.round + 1))


def test_the_batch_that_ends_a_round_includes_the_nodes_that_have_already_left():
    rules = Rules(2, 2)
    broken = batch.apply_batch(rules, batch.apply_batch(rules, Document(), "ab"), "a")
    after = batch.apply_batch(rules, broken, batch.batch_members(broken, "b"))
    assert (broken.waiting, after.round, after.complete, docs.members_by_rank(after)) == (("a",), 1, True, ("a", "b"))


@pytest.mark.parametrize(
    ("pc", "lost", "may"), [("enter", (), True), ("leave", ("b",), False), ("complete", (), False)]
)
def test_only_ordinary_entries_and_departures_wait_for_a_batch(pc, lost, may):
    assert batch.may_batch(Worker("a", pc, View(Document(), lost))) == may


LARGE = Rules(1000, 1000)
WINDOW_S, QUIET_S = batch.window(LARGE), batch.QUIET_S_PER_NODE * LARGE.max_workers


@pytest.mark.parametrize(
    ("count", "open_for", "quiet_for", "due"),
    [
        (999, 0.99 * WINDOW_S, 0, False),
        (1000, 0, 0, True),
        (5, WINDOW_S, 0, True),
        (5, QUIET_S, QUIET_S, True),
        (5, QUIET_S, 0.99 * QUIET_S, False),
    ],
)
def test_a_batch_is_due_when_it_is_full_or_old_or_has_stopped_growing(count, open_for, quiet_for, due):
    assert batch.is_due(LARGE, Document(), count, open_for, quiet_for) == due


def test_a_member_that_has_withdrawn_since_it_listed_itself_is_left_out():
    assert batch.batch_members(Document(beating=("a",)), newcomers="n", named="ab") == {"a", "n"}


@pytest.mark.parametrize(("roster", "is_broken"), [("", False), ("a", True), ("ab", False)])
def test_a_larger_round_with_the_same_number_is_not_a_members_own(roster, is_broken):
    larger = Document(complete=True, participants=(("a", 0), ("b", 1)))
    assert machine.is_broken(Worker("a", version=0, roster=tuple(roster)), larger) == is_broken
