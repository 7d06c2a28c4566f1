"""Examples of single decisions in the dynamic rendezvous. The mutation tests call them, so they use no fixtures."""

from __future__ import annotations

from dataclasses import replace

import pytest
from message_facts import mentions

from rallypoint.model.agent.job import NODE_FAILED
from rallypoint.model.dynamic import batch, fair, pytorch, system, variants
from rallypoint.model.dynamic import document as docs
from rallypoint.model.dynamic import worker as machine
from rallypoint.model.dynamic.document import Document
from rallypoint.model.dynamic.store import GONE, HUNG, Round, Store, Swap, View
from rallypoint.model.dynamic.system import Budget, Config, History
from rallypoint.model.dynamic.worker import MEMBER, Rules, Worker

RULES = Rules(2, 6)


def round_of(names: str, **fields: object) -> Document:
    """Return the complete round 4 with these participants."""
    ranked = tuple((name, rank) for rank, name in enumerate(names))
    return Document(4, True, participants=ranked, beating=tuple(names), size=len(names))._replace(**fields)


def member(roster: str = "ab", **fields: object) -> Worker:
    return replace(Worker("a", MEMBER, None, 4, 0, len(roster), tuple(roster)), **fields)


@pytest.mark.parametrize(
    ("worker", "document", "waiting", "is_stale", "facts"),
    [
        (member(), round_of("ab"), 0, False, ()),
        (member(), round_of("ab", waiting=("x", "y")), 2, False, (2,)),
        (member(), round_of("ab", closed=True, outcome="failed"), 1, True, (NODE_FAILED,)),
        (member(then="wait"), round_of("ab"), 1, True, (4,)),
        (member(), round_of("a", closed=True), 0, False, ()),
        (member(), round_of("ab", closed=True, round=5), 1, True, (4,)),
        (member(id="b"), round_of("a", closed=True), 1, True, (4, "b")),
        (member("abcdef"), round_of("abcdef", waiting=("x",)), 0, False, ()),
        (member(pc="closed"), Document(), 0, False, ()),
        (member(), round_of("ab", round=5), 1, True, (4,)),
        (member(), round_of("ab", complete=False), 1, True, (4,)),
        (member("abc"), round_of("a"), 1, True, (4, "b", "c")),
    ],
)
def test_a_member_gets_the_right_membership_status(
    worker: Worker, document: Document, waiting: int, is_stale: bool, facts: tuple[object, ...]
) -> None:
    """A member that must join again gets a reason, with the number of the waiting nodes or of its round."""
    status = machine.membership_status(RULES, worker, View(document))
    assert (status.waiting, status.stale, bool(status.reason)) == (waiting, is_stale, waiting > 0)
    assert mentions(status.reason, *facts)


def test_each_cause_for_joining_again_has_a_reason_of_its_own() -> None:
    causes = [
        (member(), round_of("ab", waiting=("x",))),
        (member(), round_of("ab", closed=True, outcome="failed")),
        (member(then="wait"), round_of("ab")),
        (member(), round_of("ab", round=5)),
        (member(), round_of("a")),
    ]
    reasons = {machine.membership_status(RULES, worker, View(document)).reason for worker, document in causes}
    assert len(reasons) == len(causes)


@pytest.mark.parametrize(
    ("document", "named"),
    [(round_of("ab"), ["c"]), (round_of("ab", round=5), []), (round_of("ab", complete=False), [])],
)
def test_a_member_names_only_the_nodes_that_its_own_round_has_lost(document: Document, named: list[str]) -> None:
    reason = machine.membership_status(RULES, member("abc"), View(document)).reason
    assert [node for node in "bc" if mentions(reason, node)] == named


WAITS: list[tuple[str, Document | None, tuple[object, ...]]] = [
    ("foreign", Document(bounds=(1, 3)), ("the run is for --nnodes=1:3", "--nnodes=2:6")),
    ("mismatch", None, ("TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1",)),
    ("timed_out", None, ()),
    ("find", None, ("b",)),
    ("wait", None, ()),
    ("enter", Document(), ()),
    ("wait", round_of("bcd", spares=("a",)), ()),
    ("wait", round_of("bcd", waiting=("a",)), (3,)),
    ("wait", round_of("a", complete=False), ("waiting for nodes", 1, 2)),
]
"""Each row has a node's state, what it has read, and the facts that it must give. The manual quotes the phrases."""


def describe_wait(pc: str, document: Document | None) -> str:
    """Return what node a says in this state. Node b has rank 0."""
    return machine.reason(RULES, Worker("a", pc, None if document is None else View(document), roster=("b", "c", "a")))


@pytest.mark.parametrize(("pc", "document", "facts"), WAITS)
def test_a_node_describes_what_it_waits_for(pc: str, document: Document | None, facts: tuple[object, ...]) -> None:
    reason = describe_wait(pc, document)
    assert reason
    assert mentions(reason, *facts)


def test_different_waits_have_different_descriptions() -> None:
    assert len({describe_wait(pc, document) for pc, document, _ in WAITS}) == len(WAITS)


def describe_pytorch_node(pc: str, operation: str = "") -> str:
    return system.reason(Config(RULES, 1, Budget()), Worker("0.0" + docs.PYTORCH_SUFFIX, pc, then=operation))


def test_the_states_of_a_pytorch_node_have_different_descriptions() -> None:
    descriptions = [describe_pytorch_node(pc) for pc in ("failed", "find", "barrier")]
    assert all(descriptions)
    assert len(set(descriptions)) == len(descriptions)
    assert pytorch.TABLE["find"].about in descriptions


def test_a_pytorch_node_names_its_operation_and_tells_a_wait_from_a_write() -> None:
    waiting, writing = describe_pytorch_node("sync", "join"), describe_pytorch_node("add", "join")
    assert mentions(waiting, "join")
    assert mentions(writing, "join", "add")
    assert waiting != writing.replace("add", "sync")


def test_a_node_sends_heartbeats_until_it_has_ended() -> None:
    rules = replace(RULES, keep_alive_ttl=7)
    beating = [pc for pc in ("wait", *machine.ENDED) if machine.leases(rules, Worker("a", pc)) == (("a", 7),)]
    assert beating == ["wait", MEMBER]


def test_a_node_that_withdraws_or_closes_is_leaving() -> None:
    assert [pc for pc in machine.TABLE if machine.is_leaving(Worker("a", pc))] == ["withdraw", "close"]


def test_a_node_withdraws_without_waiting_to_learn_who_is_lost() -> None:
    assert not machine.want(RULES, Worker("a", "withdraw")).must_know_lost


def test_a_pytorch_member_never_learns_that_its_round_is_stale() -> None:
    assert pytorch.membership_status(pytorch.Rules(2, 6), member(), View(Document(waiting=("x",)))) == (1, False, "")


def test_the_bounds_of_a_run_do_not_count_once_only_pytorch_nodes_are_left() -> None:
    left = Document(beating=("a", "x" + docs.PYTORCH_SUFFIX), bounds=(1, 3))
    assert RULES.bounds_agreed(Worker("a"), left)
    assert not RULES.bounds_agreed(Worker("b"), left)


def test_a_deadline_ends_a_withdrawal_and_the_wait_for_nodes_with_other_bounds() -> None:
    assert machine.deadline(RULES, Worker("a", "withdraw", then="overruled")) == Worker("a", "overruled")
    assert machine.deadline(RULES, Worker("a", "foreign")) == Worker("a", "mismatch")


def test_only_a_member_of_an_open_run_removes_lost_nodes() -> None:
    assert machine.upkeep(RULES, member(), View(round_of("ab"), ("b",))) == Swap(round_of("ab"), round_of("a", size=2))
    assert machine.upkeep(RULES, member(), View(round_of("ab", closed=True), ("b",))) is None
    assert machine.upkeep(RULES, member(pc="closed"), View(round_of("ab"), ("b",))) is None


def test_a_node_that_waits_for_a_full_round_becomes_a_standby() -> None:
    asked = docs.add_waiting(round_of("ab"), "x")
    assert machine.upkeep(Rules(2, 2), member(), View(asked)) == Swap(asked, docs.add_standby(asked, "x"))


def test_the_heartbeat_of_a_waiting_pytorch_node_removes_the_dead_nodes() -> None:
    view = View(round_of("ab", complete=False), ("b",))
    assert pytorch.decide(pytorch.Rules(2, 6), Worker("a", "sync", then="join"), view).pc == "keep"


def test_the_timeout_of_a_pytorch_standby_starts_again_when_a_place_is_free() -> None:
    view = View(round_of("b", spares=("a",)))
    assert not pytorch.is_leaving(pytorch.decide(pytorch.Rules(2, 6), Worker("a", "sync", then="late"), view))


def test_a_store_that_has_exited_neither_hangs_nor_loses_data() -> None:
    assert system.environment(RULES, Store(away=GONE), frozenset("a")) == ()


# --- batches at their limits --------------------------------------------------------------------------------------


def test_an_open_and_a_complete_round_have_different_lists() -> None:
    workers = (Worker("a", "enter", View(round_of("b", complete=it))) for it in (True, False))
    assert [batch.list_name(RULES, worker) for worker in workers] == ["4-complete-2-6", "4-open-2-6"]


def test_a_batch_starts_the_last_call_only_by_reaching_the_minimum() -> None:
    """A node with another minimum may have left a round with enough nodes and no last call."""
    assert not batch.apply_batch(RULES, round_of("ab", complete=False), "c").last_call
    assert batch.apply_batch(RULES, round_of("a", complete=False), "c").last_call


def test_a_batch_gives_no_ranks_before_the_round_is_complete() -> None:
    assert batch.apply_batch(RULES, Document(), "ab").participants == (("a", 0), ("b", 0))


def test_a_round_that_is_too_full_has_no_room_for_a_batch() -> None:
    assert Rules(1, 1).batch_room(round_of("ab", complete=False)) == 0


@pytest.mark.parametrize(("complete", "enough"), [(True, 2), (False, 4)])
def test_a_batch_is_due_with_the_node_that_empties_or_fills_the_round(complete: bool, enough: int) -> None:
    now = round_of("ab", complete=complete)
    assert [batch.is_due(RULES, now, count, 0, 0) for count in (enough - 1, enough)] == [False, True]


@pytest.mark.parametrize(("high", "enough"), [(2, 2), (3, 4)])
def test_a_batch_counts_on_the_standbys_once_their_round_has_room(high: int, enough: int) -> None:
    now = round_of("ab")._replace(spares=("c", "d"))
    assert [batch.is_due(Rules(2, high), now, count, 0, 0) for count in (enough - 1, enough)] == [False, True]


def test_a_batch_is_due_as_soon_as_it_has_been_quiet_for_long_enough() -> None:
    assert batch.is_due(RULES, Document(), 1, 0, batch.QUIET_S_PER_NODE * RULES.max_workers)


def test_a_batch_that_has_filled_slowly_waits_longer_for_its_next_node_up_to_a_limit() -> None:
    shortest, longest = batch.QUIET_S_PER_NODE * RULES.max_workers, batch.longest_quiet(RULES)
    open_for = 0.99 * batch.window(RULES)
    assert [batch.is_due(RULES, Document(), 1, open_for, quiet) for quiet in (shortest, longest)] == [False, True]


def test_a_writer_is_overdue_when_its_list_stands_still_or_its_window_is_over() -> None:
    window = batch.window(RULES)
    assert batch.is_overdue(RULES, 0, has_changed=False)
    assert [batch.is_overdue(RULES, waited, has_changed=True) for waited in (window / 2, window)] == [False, True]


# --- the system ---------------------------------------------------------------------------------------------------

FIRST = member(id="0.0")
DESERTED = round_of("b")._replace(participants=(("0.0", 0),), beating=("0.0",))
"""A round in which only the node FIRST is left."""


def test_a_node_with_other_bounds_has_both_of_them() -> None:
    assert system.rules_of(Config(RULES, 1, Budget(), others=(0,), other_bounds=(1, 3)), FIRST) == Rules(1, 3)


def test_a_batch_may_include_any_of_our_nodes_with_the_same_bounds() -> None:
    config = Config(RULES, 5, Budget(), theirs=(3,), others=(4,), batches=True)
    moves = system.moves(config, Store(), Worker("0.0", "enter", View(Document())))
    batches = [docs.participant_names(move.store.document) for move in moves if move.action == "Batch"]
    assert batches == [("0.0", "1.0"), ("0.0", "2.0"), ("0.0", "1.0", "2.0")]


def test_a_node_that_gives_up_closes_the_run_only_without_the_rule_against_it() -> None:
    for rules, actions in (RULES, []), (variants.without("leave")(2, 6), ["CloseForAll"]):
        moves = system.moves(Config(rules, 1, Budget()), Store(), Worker("0.0", "mismatch"))
        assert [move.action for move in moves] == actions


@pytest.mark.parametrize("away", ["", HUNG])
def test_a_member_learns_nothing_from_a_store_that_hangs(away: str) -> None:
    moves = system.moves(Config(RULES, 1, Budget()), Store(DESERTED._replace(closed=True), away=away), FIRST)
    assert ("SeeClosed" in [move.action for move in moves]) == (not away)


@pytest.mark.parametrize(
    ("before", "after", "is_reopened"),
    [
        (Document(closed=True), Document(round=1), True),
        (Document(4, closed=True), round_of("a", closed=True), True),
        (round_of("a", closed=True), round_of("a", closed=True, round=5), True),
        (round_of("ab", closed=True), round_of("a", closed=True), False),
        (Document(closed=True), docs.NOTHING, False),
    ],
)
def test_the_history_notices_a_closed_run_that_goes_on(before: Document, after: Document, is_reopened: bool) -> None:
    """The correct rules never do this, so no state space shows that the invariants would detect it."""
    assert system.remember(RULES, History(), Store(before), Store(after)) == History(reopened=is_reopened)


@pytest.mark.parametrize("confirmed", [(), (1,)])
def test_the_history_notices_an_address_before_all_have_confirmed(confirmed: tuple[int, ...]) -> None:
    before = Store(round_of("ab"), (Round(4, confirmed),))
    after = before.with_round(Round(4, confirmed, "a@4"))
    assert system.remember(RULES, History(), before, after) == History(unconfirmed=not confirmed)


def test_each_node_that_comes_or_goes_is_a_reason_for_one_more_round() -> None:
    """A paused node both leaves and arrives."""
    reasons = {"restarts": 1, "pauses": 2, "crashes": 1, "rejoins": 1, "deadlines": 1, "lost_runs": 1, "hangs": 1}
    assert {name: fair.max_round(Config(RULES, 3, Budget(**{name: 1}))) - 2 for name in reasons} == reasons


@pytest.mark.parametrize(
    ("store", "rejoins", "joins_again"),
    [
        (Store(DESERTED), 4, True),
        (Store(DESERTED), 3, False),
        (Store(DESERTED, away=HUNG), 4, False),
        (Store(DESERTED, silent=("0.0",)), 4, False),
    ],
)
def test_a_member_joins_again_if_it_can_learn_of_a_reason(store: Store, rejoins: int, joins_again: bool) -> None:
    config = Config(RULES, 1, Budget(rejoins=rejoins))
    state = system.State(store, (FIRST,), Budget(), History())
    assert ("MeetAgain" in [step.action for _, step in fair.steps(config, state, True)]) == joins_again


def test_fairness_requires_the_stores_answer_and_no_fault() -> None:
    config = Config(RULES, 1, Budget(crashes=1))
    state = system.State(Store(DESERTED, away=HUNG), (FIRST,), config.budget, History())
    owed = {step.action: who for who, step in fair.steps(config, state, True)}
    assert owed == {"Crash": None, "AnswerAgain": fair.STORE}


def test_the_wait_of_a_pytorch_node_times_out_when_no_other_step_is_due() -> None:
    config = Config(RULES, 2, Budget(), theirs=(1,))
    state = start = system.initial(config)
    for action in ("Sync", "Write", "TimesOut"):
        [state] = [step.state for _, step in fair.steps(config, state, True) if (step.slot, step.action) == (1, action)]
    assert state.workers == (start.workers[0], Worker("1.0" + docs.PYTORCH_SUFFIX, "sync", then="late"))


def test_a_batch_expects_no_more_nodes_once_its_round_is_completed_or_replaced() -> None:
    later = Document(last_call=True), Document(complete=True), Document(round=1)
    assert [batch.has_stage_passed(Document(), now) for now in later] == [False, True, True]
