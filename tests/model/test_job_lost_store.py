"""The explorer finds each false exit and each reused port again when the rule that prevents it is taken away.

One false exit is out of its reach: the next job's nodes once waited too briefly for the last store to end, and the
model has no clock. ``tests/agent/simulation/test_job_endings.py`` covers that wait.
"""

from dataclasses import replace
from functools import cache, partial

import pytest

from rallypoint.model.agent.job import assignments, lost_store
from rallypoint.model.agent.job.machine import ending, exchanging, life, starting
from rallypoint.model.agent.job.machine.actions import CollectOffers
from rallypoint.model.agent.job.machine.events import PortsRead
from rallypoint.model.agent.job.machine.phases import ChoosingPort
from rallypoint.model.agent.job.machine.state import perform
from rallypoint.model.agent.job.record import RUNNING, Member
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.agent.job.state import Budget
from rallypoint.model.agent.job.system import Config, initial
from rallypoint.model.explorer import Explorer
from rallypoint.model.relation import steps
from rallypoint.spec.agent.job import idle_exit_is_earned, known_ports_are_avoided

pytestmark = pytest.mark.ci


def search(config, invariant, start=None):
    """Return the states of a shortest run that violates the invariant, or None if a complete search finds none."""
    explorer = Explorer(config)
    if start is not None:
        explorer.start = explorer.encode(start)
    found = explorer.explore({"it": invariant}, stop_at_first=True)
    assert found.violations or found.complete
    return found.violations["it"].run if found.violations else None


# --- false exits ------------------------------------------------------------------------------------------------------

NEXT_JOB = Config(Rules(1, 1), 2, Budget(rounds=2, finishes=1, failures=1, next_jobs=1), host=(0,), ports=2)


def forget_the_failure(explain):
    return lambda problem, node, found: explain(replace(problem, outcome=""), node, found)


def compare_only_job_ids(node, record):
    return bool(node.job_id) and record.job_id != node.job_id


FALSE_EXITS = {
    "a member closes the store of the next job": (lost_store, "may_close_store", lambda *_, **__: True),
    "a node that has never joined closes it": (ending, "_knows_own_store", lambda node: True),
    "a node forgets the failure": (ending, "_explain_closed_run", forget_the_failure(ending._explain_closed_run)),
    "a node misses the failure and the whole next job": (ending, "_has_missed_job", lambda *_: False),
    "a node has seen no job running": (ending, "_has_missed_job", compare_only_job_ids),
}


def test_no_node_exits_with_0_for_the_next_job():
    assert search(NEXT_JOB, idle_exit_is_earned) is None


@pytest.mark.parametrize("fault", FALSE_EXITS)
def test_a_false_exit_is_found_without_its_rule(fault, monkeypatch):
    monkeypatch.setattr(*FALSE_EXITS[fault])
    run = search(NEXT_JOB, idle_exit_is_earned)
    assert run is not None
    assert "StartNextJob" in [step.action for step in run]


def believe_an_empty_store(has_missed_job):
    return lambda node, record: record.job_id and has_missed_job(node, record)


def do_without_the_roster(explain):
    def explain_anyway(problem, node, found):
        return explain(problem, node, replace(found, roster=found.roster._replace(members=(Member("", "", ""),))))

    return explain_anyway


@pytest.mark.parametrize(
    ("rule", "revert"), [("_has_missed_job", believe_an_empty_store), ("_explain_closed_run", do_without_the_roster)]
)
def test_a_node_with_another_command_does_not_exit_with_0_when_the_store_ends(rule, revert, monkeypatch):
    config = replace(NEXT_JOB, budget=Budget(finishes=1, next_jobs=1), others=(1,))
    assert search(config, idle_exit_is_earned) is None
    monkeypatch.setattr(ending, rule, revert(getattr(ending, rule)))
    assert search(config, idle_exit_is_earned) is not None


def test_a_node_with_another_command_does_not_exit_with_0_when_etcd_loses_the_ended_job(monkeypatch):
    config = Config(Rules(1, 1), 2, Budget(rounds=2, finishes=2, store_losses=1), others=(1,), ports=2)
    assert search(config, idle_exit_is_earned) is None
    monkeypatch.setattr(Rules, "is_mixed_success", lambda *_: True)
    assert "LoseStore" in [step.action for step in search(config, idle_exit_is_earned)]


# --- reused ports -----------------------------------------------------------------------------------------------------

THREE_NODES = Config(Rules(1, 2), 3, Budget(rounds=2, store_losses=1), max_restarts=1, ports=4)


@cache
def lose_the_store(history, budget):
    """Return a state in which node 1 is blocked beside its workers, and the store has just come back empty.

    Before that, nodes 0 and 1 have trained together. ``history`` has each node's last round, round by round.
    A search of four rounds from the first state on would take too long.
    """

    def is_not_yet(last_rounds, config, state):
        """Each round has a port of its own, so that an old copy of the list protects no later round by chance."""
        wanted = [(round, round, RUNNING if round == max(last_rounds) else "queuing") for round in last_rounds]
        return [(node.given.round, node.given.port, node.pc) for node in state.workers] != wanted

    state = initial(THREE_NODES)
    for expiries, last_rounds in enumerate(history):
        state = state._replace(left=Budget(rounds=1, expiries=expiries))
        state = search(THREE_NODES, partial(is_not_yet, last_rounds), state)[-1].state
    state = state._replace(left=replace(budget, blocks=1, store_losses=1))
    for wanted in ("Block", 1), ("LoseStore", 0):
        state = next(step.state for step in steps(THREE_NODES, state) if (step.action, step.slot) == wanted)
    return state


def list_no_lost_ports(monkeypatch):
    monkeypatch.setattr(exchanging, "find_lost_ports", lambda *_: ())


def leave_lost_ports_to_rank_0(monkeypatch):
    def step(phase, event, node, now):
        if isinstance(event, PortsRead) and not phase.applications:
            return perform(phase, node, CollectOffers())
        if isinstance(event, PortsRead):
            lost = assignments.find_lost_ports(phase.caller.round.record, Roster(), phase.applications)
            event = PortsRead((*lost, *event.ports))
        return starting.step_choosing_port(phase, event, node, now)

    list_no_lost_ports(monkeypatch)
    tell_stores_apart_by_job_id(monkeypatch)
    monkeypatch.setitem(life.TABLE, ChoosingPort, life.TABLE[ChoosingPort]._replace(step=step))


def tell_stores_apart_by_job_id(monkeypatch):
    def is_lost(known, record, roster):
        return known.job_id != record.job_id

    monkeypatch.setattr(assignments, "_is_of_lost_store", is_lost)


def tell_stores_apart_by_round_number(monkeypatch):
    def is_lost(known, record, roster):
        return known.job_id != record.job_id or (known.round >= record.round and known.round_id != record.round_id)

    monkeypatch.setattr(assignments, "_is_of_lost_store", is_lost)


LATE_SURVIVOR = ((1, 1, 0),), Budget(rounds=2)
BROKEN_ROUND = ((1, 1, 0),), Budget(rounds=3, expiries=1)
REPEATED_NUMBER = ((1, 0, 1), (2, 2, 1)), Budget(rounds=2)
PASSED_NUMBER = ((1, 0, 1), (2, 2, 1)), Budget(rounds=3, failures=1)


@pytest.mark.parametrize(
    ("revert", "situation"),
    [
        (list_no_lost_ports, LATE_SURVIVOR),
        pytest.param(leave_lost_ports_to_rank_0, BROKEN_ROUND, marks=pytest.mark.slow),
        (tell_stores_apart_by_job_id, REPEATED_NUMBER),
        (tell_stores_apart_by_round_number, PASSED_NUMBER),
    ],
    ids=["late survivor", "broken round", "repeated number", "passed number"],
)
def test_a_reused_port_is_found_without_its_rule(revert, situation, monkeypatch):
    start = lose_the_store(*situation)
    assert search(THREE_NODES, known_ports_are_avoided, start) is None
    revert(monkeypatch)
    assert search(THREE_NODES, known_ports_are_avoided, start) is not None


@pytest.mark.parametrize("revert", [leave_lost_ports_to_rank_0, tell_stores_apart_by_job_id])
def test_the_earlier_rules_were_enough_for_a_late_survivor(revert, monkeypatch):
    revert(monkeypatch)
    assert search(THREE_NODES, known_ports_are_avoided, lose_the_store(*LATE_SURVIVOR)) is None
