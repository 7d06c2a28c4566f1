"""An observer of a run's keys accepts the steps of the model, and refuses documents that were changed wrongly."""

from dataclasses import replace

import pytest

from rallypoint.model import relation
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import system
from rallypoint.model.etcd.rules import Rules, active_version_key, upstream
from rallypoint.model.etcd.store import forget_indices
from rallypoint.model.etcd.system import Budget, Config
from rallypoint.spec.etcd_changes import View, begin, observe, with_keep_alives

RULES = Rules(1, 1, "/run/rdzv")
KEY = active_version_key(RULES)


def explore(config):
    """Observe every behaviour of the model up to the close of the run, and return the distinct findings."""
    start = system.initial(config), View(Rules(1, 1))
    queue, reached, findings = [start], {start}, set()
    for state, view in queue:
        before = {key: node.value for key, node in state.store.nodes if not node.is_dir}
        for step in relation.steps(config, state):
            after, seen = {key: node.value for key, node in step.state.store.nodes if not node.is_dir}, view
            found = []
            for key in sorted(key for key in before | after if before.get(key) != after.get(key)):
                seen, finding = observe(seen, key, after.get(key), is_expiry=step.action == "ExpireDocument")
                found += [finding] if finding else []
            findings.update(found)
            is_over = any(it.verdict != "holds" or it.text == "close" for it in found)
            pair = step.state._replace(store=forget_indices(step.state.store)), seen
            if not is_over and pair not in reached:
                reached.add(pair)
                queue.append((step.state, seen))
    return findings


SPACES = {
    "close": Config(Rules(1, 2), 2, Budget(closes=1)),
    "crash": Config(Rules(1, 2), 2, Budget(crashes=1)),
    "expiry": Config(Rules(2, 2), 2, Budget(expiries=1)),
    "lost lease": Config(Rules(2, 2), 2, Budget(lost_leases=1)),
    "PyTorch": Config(upstream(Rules(1, 2)), 2, Budget(crashes=1)),
    "mixed": Config(Rules(1, 2), 2, Budget(crashes=1), theirs=(1,)),
}


@pytest.mark.ci
def test_every_step_of_the_model_holds():
    findings = set().union(*map(explore, SPACES.values()))
    assert findings == {("holds", row.name, "") for row in docs.TRANSITIONS}


@pytest.mark.ci
def test_a_lost_reply_to_pytorchs_confirmation_is_named():
    findings = explore(Config(upstream(Rules(2, 2)), 2, Budget(lost_replies=1)))
    assert {it.defect for it in findings if it.verdict != "holds"} == {"L-K"}


def keep_alive(name):
    return f"{RULES.root}/v_7/{name}"


SETUP = docs.setup(None)
OPEN = docs.join(docs.publish(7, None), None, 3)
FROZEN = docs.join(OPEN, None, 2)
HALF = docs.confirm(FROZEN, keep_alive("rank_0"), once=False)
FINAL = docs.confirm(HALF, keep_alive("rank_1"), once=False)
OURS = docs.join(docs.publish(7, (2, 3)), "a", 3)
OURS_FROZEN = docs.freeze(docs.join(OURS, "b", 3))
ALIVE = frozenset(map(keep_alive, ("rank_0", "rank_1", "alive_a", "alive_b")))
WRONG = {
    "a round without a reservation": (None, OPEN, ""),
    "an old number": (SETUP, docs.publish(7, None), "L-AC"),
    "a round that opens with a participant": (SETUP, replace(OPEN, version=8), ""),
    "a round of another creator": (docs.setup("b"), replace(OURS, version=8), ""),
    "two joins in one write": (OPEN, replace(OPEN, participants=(0, 1, 2)), ""),
    "a participant disappears": (docs.join(OPEN, None, 3), OPEN, ""),
    "a rank is given twice": (OPEN, replace(OPEN, participants=(0, 0)), ""),
    "a node owns two ranks": (OURS, docs.join(OURS, "a", 3), ""),
    "a rank is stolen": (OURS, replace(docs.join(OURS, "b", 3), owners=((0, "c"), (1, "b"))), ""),
    "frozen below the minimum": (OURS, docs.freeze(OURS), ""),
    "frozen without anybody": (docs.publish(7, None), docs.freeze(docs.publish(7, None)), ""),
    "other bounds": (OURS, replace(docs.join(OURS, "b", 2), bounds=(2, 2)), ""),
    "a join after the freeze": (FROZEN, replace(FROZEN, participants=(0, 1, 2)), ""),
    "a second confirmation": (HALF, docs.confirm(HALF, keep_alive("rank_0"), once=False), "L-K"),
    "a stranger confirms": (HALF, docs.confirm(HALF, keep_alive("rank_2"), once=False), ""),
    "one confirms for both": (FROZEN, FINAL, ""),
    "the leader forgets a node": (OURS_FROZEN, docs.confirm(OURS_FROZEN, keep_alive("alive_a"), once=True), ""),
    "final too early": (HALF, replace(HALF, status="final", num_workers_waiting=0), ""),
    "two more waiting nodes": (FINAL, replace(FINAL, num_workers_waiting=2), ""),
    "one waiting node fewer": (docs.announce(FINAL, None), FINAL, ""),
    "another number": (OPEN, replace(docs.join(OPEN, None, 3), version=8), ""),
    "a healthy round is deleted": (FINAL, None, ""),
    "the same, with a relative prefix": (
        replace(FINAL, keep_alives=tuple(key.lstrip("/") for key in FINAL.keep_alives)),
        None,
        "L-I",
    ),
    "a healthy round is replaced by a reservation": (FINAL, docs.setup("a"), ""),
    "a close that changes the round": (FINAL, docs.close(HALF), ""),
    "a closed run is opened": (docs.close(FINAL), FINAL, ""),
}


@pytest.mark.parametrize(("old", "new", "defect"), WRONG.values(), ids=WRONG)
def test_a_wrong_change_is_violated(old, new, defect):
    view = View(RULES, old, ALIVE, last_version=7)
    _, finding = observe(view, KEY, new and docs.render(new), is_expiry=False)
    assert (finding.verdict, finding.defect) == ("violated", defect)


def test_a_final_round_may_be_deleted_after_a_loss_but_never_expires():
    view, _ = observe(View(RULES, FINAL, ALIVE), keep_alive("rank_1"), None, is_expiry=True)
    assert observe(view, KEY, None, is_expiry=False)[1] == ("holds", "destroy", "")
    assert observe(view, KEY, None, is_expiry=True)[1].verdict == "violated"


@pytest.mark.parametrize(
    ("old", "new"), [(OURS, docs.setup("gc")), (docs.publish(7, None), docs.setup("gc")), (docs.setup("gc"), None)]
)
def test_the_steps_of_gc_are_not_checked(old, new):
    view = with_keep_alives(View(RULES, old), frozenset())
    assert observe(view, KEY, new and docs.render(new), is_expiry=False)[1].verdict == "not checked"


def test_the_loss_of_the_runs_directory_never_holds():
    view = View(RULES, FINAL, ALIVE)
    assert observe(view, "/run", None, is_expiry=True)[1].defect == "L-A"
    assert observe(view, "/run", None, is_expiry=False)[1].verdict == "not checked"
    assert observe(view, "/ru", None, is_expiry=False) == (view, None)


@pytest.mark.parametrize("text", ["", "[]", docs.render(replace(HALF, status="final", num_workers_waiting=0))])
def test_a_document_that_is_wrong_from_the_beginning_is_violated(text):
    assert begin(RULES, text)[1].verdict == "violated"
