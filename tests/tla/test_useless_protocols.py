"""A protocol that is safe, but disturbs a healthy job or ignores a request, violates a property on both sides."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import pytest
from samples import slow_except

from rallypoint.cli.shared import spaces
from rallypoint.cli.shared.sampling import sample
from rallypoint.model.core.run import MembershipStatus
from rallypoint.model.dynamic import worker as dynamic
from rallypoint.model.etcd import worker as etcd
from rallypoint.model.etcd3 import membership as membership3
from rallypoint.model.etcd3 import worker as etcd3
from rallypoint.model.store import operation as store
from rallypoint.spec.protocols import PROTOCOLS, of_module
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools import tlc
from rallypoint.tla.tools.manifest import Expected, load_manifest, select
from rallypoint.tla.tools.modules import sources


class Mistake(NamedTuple):
    """``tla`` has a piece of the module and its replacement, and ``python`` a module, a name and its replacement."""

    config: str
    violates: str
    tla: tuple[str, str]
    python: tuple[object, str, object]


def goes_to(machine, pc, when):
    """Send a node to ``pc`` after each reply for which ``when(node before, node after)`` holds."""
    step = machine.step

    def wrong_step(rules, old, reply):
        new = step(rules, old, reply)
        return replace(new, pc=pc) if when(old, new) else new

    return machine, "step", wrong_step


def keeps_the_first_outcome(machine):
    """End a node that wants to close the run as soon as it reads a closed marker."""
    step = machine.step

    def wrong_step(rules, old, reply):
        is_late = old.pc == "close_read" and machine.is_closed(rules, reply.view)
        return step(rules, replace(old, outcome="") if is_late else old, reply)

    return machine, "step", wrong_step


def reports_a_waiter(machine):
    return machine, "membership_status", lambda *_: MembershipStatus(waiting=1, stale=False, reason="")


def aborts_waits_in_a_closed_run(machine):
    should_abort_wait = machine.should_abort_wait

    def aborts(rules, worker, view):
        return machine.is_closed(rules, view) or should_abort_wait(rules, worker, view)

    return machine, "should_abort_wait", aborts


MISTAKES = {
    "a waiter that loses its key deletes the round": Mistake(
        "lost-lease",
        "RoundStays",
        ('[Seeing(x, "queue", d) EXCEPT !.lease = None]', 'Seeing(x, "destroy", d)'),
        goes_to(etcd, "destroy", lambda old, new: (old.pc, new.pc) == ("monitor", "queue")),
    ),
    "v3: the deletion of a round has no condition": Mistake(
        "v3-address",
        "RoundStays",
        ('r.what \\in {"confirm", "drop"} ->', 'r.what = "confirm" ->'),
        (membership3, "unchanged", lambda entry: ()),
    ),
    "dynamic: a node leaves the round whose address it gets": Mistake(
        "dynamic-crash",
        "RoundStays",
        ('ELSE [x EXCEPT !.pc = "member", !.seen = NoView, !.address = reply.address]', "ELSE MeetingAgain(x)"),
        goes_to(dynamic, "wait", lambda old, new: new.pc == "member"),
    ),
    "a waiter is reported that does not exist": Mistake(
        "lost-lease",
        "AnswersAreTrue",
        ("IF Stale(x) THEN 1 ELSE", "IF TRUE THEN 1 ELSE"),
        reports_a_waiter(etcd),
    ),
    "v3: a waiter is reported that does not exist": Mistake(
        "v3-crash", "AnswersAreTrue", ("ELSE d.waiting\n", "ELSE 1\n"), reports_a_waiter(etcd3)
    ),
    "dynamic: a waiter is reported that does not exist": Mistake(
        "dynamic-crash", "AnswersAreTrue", ("ELSE Spares(x, d)\n", "ELSE 1\n"), reports_a_waiter(dynamic)
    ),
    "v3: closing a run aborts the members' waits": Mistake(
        "v3-closing",
        "AnswersAreTrue",
        ("IF store.closed # None THEN ~MayFinish(x) ELSE", "IF store.closed # None THEN TRUE ELSE"),
        aborts_waits_in_a_closed_run(etcd3),
    ),
    "store: PyTorch's add supersedes a set": Mistake(
        "store-number-beside-pytorch",
        "ResultIsTrue",
        (" /\\ (entry.is_created \\/ entry.value = Meaning!Empty)", ""),
        (store, "_is_from_set", lambda entry: entry.value is not None and not entry.mark),
    ),
    "there is no last call": Mistake(
        "lost-lease",
        "LastCallIsKept",
        ('ContinueAt(inside, "peers", d)', 'ContinueAt(inside, "freeze", d)'),
        goes_to(etcd, "freeze", lambda old, new: new.pc == "peers" and new.rank is not None),
    ),
    "v3: there is no last call": Mistake(
        "v3-crash",
        "LastCallIsKept",
        ("Len(Candidates(x, s)) >= MaxOf(x.id)", "Len(Candidates(x, s)) >= MinOf(x.id)"),
        goes_to(etcd3, "freeze", lambda old, new: old.pc == new.pc == "gather"),
    ),
    "dynamic: there is no last call": Mistake(
        "dynamic-crash",
        "LastCallIsKept",
        (" /\\ AllExpected(here, d) THEN", " THEN"),
        (dynamic.Rules, "all_expected", lambda *_: True),
    ),
    "a newcomer never asks for admission": Mistake(
        "lost-lease",
        "NobodyIsLeftOut",
        ('IF x.lease = None THEN "register"', 'IF x.lease = None THEN "wait"'),
        goes_to(etcd, "wait", lambda old, new: new.pc == "register" and new.seen),
    ),
    "each member is overruled": Mistake(
        "closed-under-way",
        "CloseTakesEffect",
        ('x.version # 0 /\\ d.status = "final" /\\ d.version # x.version', "x.version # 0"),
        goes_to(etcd, "overruled", lambda old, new: new.pc == "close" and new.outcome),
    ),
    "v3: a node returns without closing the run": Mistake(
        "v3-closing",
        "CloseTakesEffect",
        ('ELSE [x EXCEPT !.pc = "close_grant", !.seen = RunView(s)]', 'ELSE [x EXCEPT !.pc = "closed"]'),
        goes_to(etcd3, "closed", lambda old, new: new.pc == "close_grant"),
    ),
    "dynamic: a node returns without closing the run": Mistake(
        "dynamic-closing",
        "CloseTakesEffect",
        ('IF d.closed /\\ (x.outcome = "failed" => d.outcome = "failed") THEN', "IF TRUE THEN"),
        goes_to(dynamic, "closed", lambda old, new: old.pc == "close"),
    ),
    "v3: a failure does not replace a success": Mistake(
        "v3-closed-twice",
        "CloseTakesEffect",
        ('s.closed # None /\\ (x.outcome # "failed" \\/ s.closed[2] = "failed")', "s.closed # None"),
        keeps_the_first_outcome(etcd3),
    ),
    "dynamic: a failure does not replace a success": Mistake(
        "dynamic-pause-closing",
        "CloseTakesEffect",
        ('IF d.closed /\\ (x.outcome = "failed" => d.outcome = "failed") THEN', "IF d.closed THEN"),
        goes_to(dynamic, "closed", lambda old, new: new.pc == old.pc == "close" and new.seen.document.closed),
    ),
}


def config_of(mistake):
    """Return the mistake's configuration, which holds with the property, so that it checks only that property."""
    [config] = select(load_manifest(), [mistake.config])
    assert config.expected.verdict == "holds"
    assert config.time != "long"
    kept = {
        key: tuple(name for name in getattr(config, key) if name == mistake.violates)
        for key in ("invariants", "action_properties")
    }
    return replace(config, expected=Expected("violated", mistake.violates), refines="", **kept)


@pytest.mark.parametrize("name", MISTAKES)
def test_the_model_objects_to_the_mistake(name, monkeypatch):
    monkeypatch.setattr(*MISTAKES[name].python)
    assert list(spaces.explore(config_of(MISTAKES[name])).runs) == [MISTAKES[name].violates]


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except(MISTAKES, "a waiter that loses its key deletes the round"))
def test_tlc_objects_to_the_mistake_after_as_many_steps(name, monkeypatch, tmp_path):
    mistake = MISTAKES[name]
    config = config_of(mistake)
    for module, text in sources(SPEC_DIR, config.module).items():
        (tmp_path / f"{module}.tla").write_text(text, encoding="utf-8")
    text = (SPEC_DIR / f"{config.module}.tla").read_text(encoding="utf-8")
    assert text.count(mistake.tla[0]) == 1
    (tmp_path / f"{config.module}.tla").write_text(text.replace(*mistake.tla), encoding="utf-8")
    result = tlc.run(replace(replace(config, spec_dir=tmp_path).job(), coverage=False))
    monkeypatch.setattr(*mistake.python)
    assert (result.violates, result.steps) == (mistake.violates, len(spaces.explore(config).runs[mistake.violates]))


def test_each_action_property_has_a_mistake():
    planted = {(config_of(mistake).module, mistake.violates) for mistake in MISTAKES.values()}
    assert planted >= {(protocol.module, name) for protocol in PROTOCOLS for name in protocol.action_properties}


def test_random_walks_check_steps_too(monkeypatch):
    mistake = MISTAKES["dynamic: there is no last call"]
    monkeypatch.setattr(*mistake.python)
    assert list(spaces.explore(config_of(mistake), walks=50, length=20).runs) == [mistake.violates]
    assert sample(of_module("Dynamic"), walks=20).failure.startswith(f"{mistake.violates} is violated")
