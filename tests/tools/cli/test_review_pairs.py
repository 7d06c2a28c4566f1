"""A review shows a function beside its own TLA+ or beside none, and a helper with the actions that use it."""

import random
import sys
from collections import defaultdict
from dataclasses import replace
from functools import cache

import pytest

from rallypoint.model.relation import Event, Move, Step, steps
from rallypoint.spec.clauses import definitions_in
from rallypoint.spec.protocols import MODELLED, of_module
from rallypoint.spec.sources import ROOT
from rallypoint.tla.tools.graph import RESULTS
from rallypoint.tla.tools.manifest import load_manifest
from tools.review import pairs
from tools.review.beside import change_blocks
from tools.review.changes import Change
from tools.review.document import Listing, SideBySide
from tools.review.pairs import Pairing, declared_names, pairing, twins_of

PROTOCOLS = {protocol.name: protocol for protocol in MODELLED}
each_etcd_model = pytest.mark.parametrize("name", ["etcd", "etcd3", "register", "store"])


def find(reference):
    file, _, name = reference.partition(":")
    return definitions_in(file)[name]


def watch(function, *arguments):
    """Return the code that has run for each step that the function builds, by its action. The rest is under None."""
    ran, pending = defaultdict(set), set()

    def on_event(frame, event, value):
        if event == "call":
            pending.add(frame.f_code)
        elif event == "return" and frame.f_code.co_filename == "<string>" and isinstance(value, Move | Event | Step):
            ran[value.action] |= {*pending, frame.f_back.f_code}
            pending.clear()

    before = sys.getprofile()
    sys.setprofile(on_event)
    try:
        function(*arguments)
    finally:
        sys.setprofile(before)
    return {**ran, None: pending}


def unusual_states(system, config, seen):
    """Walk through a model at random, and yield each state in which a kind of step is possible for the first time."""
    choose, state = random.Random(len(seen)).choice, system.initial(config)
    for _ in range(60):
        possible = list(steps(config, state))
        kinds = {
            (step.action, state.workers[step.slot or 0].pc, step.state.workers[step.slot or 0].pc) for step in possible
        }
        if not kinds <= seen:
            seen |= kinds
            yield state
        if not possible:
            return
        state = choose(possible).state


@cache
def observed(name):
    """Run the model in its configurations. Return the actions and invariants for which each function has run."""
    protocol, code = PROTOCOLS[name], defaultdict(set)
    parts, seen = protocol.load(), set()
    for entry in (entry for entry in load_manifest() if of_module(entry.module) == protocol and not entry.replaced):
        config = parts.twin.model_config(entry)
        code["Init"] |= watch(parts.system.initial, config)[None]
        for state in unusual_states(parts.system, config, seen):
            for action, ran in watch(list, steps(config, state)).items():
                code[action] |= ran
            for invariant, holds in parts.properties.INVARIANTS.items():
                code[invariant] |= watch(holds, config, state)[None]
            for worker in state.workers if hasattr(parts.system, "results_of") else ():
                code[RESULTS] |= watch(parts.system.results_of, config, state.store, worker)[None]
    labels = defaultdict(set)
    for label in filter(None, code):
        for ran in code[label]:
            labels[(ROOT / ran.co_filename).resolve(), ran.co_name].add(label)
    return {found: labels[ROOT / found.file, found.name.rpartition(".")[2]] for found in pairing(protocol).python}


class Unpaired(Pairing):
    """Finds the actions of a function from its callers alone, so that a pair cannot be its own evidence."""

    def twins(self, definition):
        return []


@each_etcd_model
def test_a_function_runs_in_a_step_or_an_invariant_that_uses_its_twin(name):
    known, ran_for = pairing(PROTOCOLS[name]), observed(name)
    of_our_node = [pair for pair in known.pairs if not pair.python.file.endswith(("/pytorch.py", "/variants.py"))]
    unpaired = Unpaired(known.protocol)
    confirmed = 0
    for function, operator, state in of_our_node:
        if state or not function.file.startswith("model/"):
            continue
        assert operator.file == known.protocol.tla_file() or operator.name in known.actions, (
            f"{function.file}:{function.name} belongs to our node, so its twin must be in {known.protocol.module}.tla."
        )
        if ran_for[function] and operator.name in known.used_by(ran_for[function]):
            confirmed += 1
            continue
        # The walks may have missed the step, so the source text must show that the model can take it.
        calling, using = ({*unpaired.actions_using(side)} for side in (function, operator))
        is_shared = calling & using or (not calling | using and operator.name in known.used_by(known.properties))
        is_declared_and_not_run = declared_names(function) and not ran_for[function]
        assert is_shared or is_declared_and_not_run, (
            f"{function.file}:{function.name} is paired with {operator.name}, but no step of the model that runs this "
            "function uses that operator. If the two are only spelled alike, rename one, or write `# TLA+: none` above "
            "the function. If they are twins, use them in the same action on both sides."
        )
    assert confirmed > len(known.actions), "the walks have confirmed too few pairs to show anything"


@each_etcd_model
def test_each_action_has_a_function_that_runs_when_the_model_takes_it(name):
    known, ran_for = pairing(PROTOCOLS[name]), observed(name)
    taken = set().union(*ran_for.values()) - {"Init", RESULTS, *known.properties}
    assert taken
    for action in sorted(taken | known.actions):
        assert action in known.operators, (
            f"The model labels a step {action}. Define an action of that name in {known.protocol.module}.tla."
        )
        twins = known.twins(known.operators[action])
        assert any(action in ran_for[twin] or action not in taken for twin in twins), (
            f"No function that runs in the step {action} is paired with that action. Give it a row in TABLE, or write "
            f"`# TLA+: {action}` above the function that decides the step."
        )


def actions_of(known, name):
    """Return the actions that an operator is a disjunction of."""
    operator = known.operators[name]
    formula = operator.meaning.partition("==")[2]
    parts = sorted((operator.uses & known.operators.keys()) - {name, "Slots"})
    if "/\\" in formula or "\\/" not in formula:
        return {name}
    return set().union(*(actions_of(known, part) for part in parts))


@each_etcd_model
def test_each_action_of_the_specification_labels_a_step_of_the_model(name):
    known = pairing(PROTOCOLS[name])
    specified = actions_of(known, "Next")
    assert "LoseReply" in specified
    missing = specified - known.actions
    assert not missing, (
        f"The model has no step for {', '.join(sorted(missing))}. Add a row with that name to TABLE, or a Move or an "
        f"Event with that name to model/{name}/system.py."
    )


@each_etcd_model
def test_each_function_that_runs_in_a_step_has_a_twin_or_is_shown_with_its_actions(name):
    known = pairing(PROTOCOLS[name])
    for function, labels in observed(name).items():
        decides_nothing = function.name == "remember" or function.text.endswith('"""\n    return ()')
        if labels & known.actions and not decides_nothing and "." not in function.name:
            assert known.twins(function) or known.actions_using(function), (
                f"{function.file}:{function.name} runs in the step {min(labels & known.actions)}, but a review cannot "
                "see that. Call it by its name, or name its operator in a comment `# TLA+: Name` above it."
            )


@pytest.mark.parametrize("name", PROTOCOLS)
def test_each_declared_operator_exists(name):
    assert list(pairing(PROTOCOLS[name]).unknown_names()) == []


def test_a_misspelled_declaration_is_reported_and_pairs_nothing(monkeypatch):
    function = find("model/register/operation.py:lost")
    monkeypatch.setattr(pairs, "declared_names", lambda found: ["Lots"] if found == function else None)
    known = Pairing(PROTOCOLS["register"])
    (sentence,) = known.unknown_names()
    assert "operation.py:lost` names `Lots`" in sentence
    assert known.twins(function) == []


@pytest.mark.parametrize(
    ("function", "operator"),
    [
        ("model/etcd/worker.py:_start_over", "tla/Rendezvous.tla:Enter"),
        ("model/etcd/worker.py:_become_member", "tla/Rendezvous.tla:BecomeMember"),
        ("model/etcd/worker.py:_on_bump", "tla/Rendezvous.tla:Bump"),
        ("model/etcd/document.py:freeze", "tla/Rendezvous.tla:Frozen"),
        ("model/etcd/pytorch.py:_start_over", "tla/RendezvousPyTorch.tla:StartOver"),
        ("model/etcd/pytorch.py:cut_off", "tla/RendezvousPyTorch.tla:TheirCutOff"),
        ("model/etcd3/worker.py:_decide_as_leader", "tla/Rendezvous3.tla:DecideAsLeader"),
        ("model/register/operation.py:_on_write", "tla/Register.tla:OnWrite"),
        ("model/dynamic/rules.py:Rules.leave", "tla/Dynamic.tla:Leaves"),
        ("model/dynamic/pytorch.py:want", "tla/DynamicPyTorch.tla:MixedWant"),
        ("spec/etcd3.py:lease_kept", "tla/Rendezvous3.tla:LeaseKept"),
    ],
)
def test_twins_find_each_other(function, operator):
    assert twins_of(find(function))[0] == find(operator)
    assert twins_of(find(operator))[0] == find(function)


@pytest.mark.parametrize(
    "reference",
    [
        "model/etcd/worker.py:addressed",
        "model/etcd/document.py:FINAL",
        "model/etcd3/document.py:freeze",
        "model/etcd3/system.py:told",
        "spec/etcd.py:_counted",
        "model/dynamic/batch.py:_place_of",
        "model/dynamic/variants.py:without",
        "model/dynamic/worker.py:_rejoin",
        "model/agent/job/inquiries.py:fail",
        "model/agent/job/machine/state.py:perform",
        "model/agent/job/planning.py:_refused",
    ],
)
def test_a_definition_is_not_paired_with_an_operator_that_is_only_spelled_alike(reference):
    assert twins_of(find(reference)) == []


def edited(reference, old="", new=""):
    """Return a change that has replaced the text ``old`` by ``new``, which the definition has today."""
    after = find(reference)
    assert new in after.text
    return Change(after.file, after.name, replace(after, text=after.text.replace(new, old)), after)


def shown(*changes):
    return list(change_blocks(PROTOCOLS["etcd"], changes, changes, lambda change: Listing(change.name, "")))


def test_changes_that_are_not_twins_do_not_stand_side_by_side():
    blocks = shown(edited("model/etcd/table.py:counter_value"), edited("tla/Rendezvous.tla:Fitting"))
    assert not any(isinstance(block, SideBySide) for block in blocks)
    _, of_function, _, of_operator = blocks
    assert of_function.text == find("tla/Rendezvous.tla:ReadCounter").text
    assert "AwaitPeers(i) ==" in of_operator.text


def test_changed_twins_are_shown_once():
    (block,) = shown(edited("model/etcd/worker.py:_start_over"), edited("tla/Rendezvous.tla:Enter"))
    assert block == SideBySide([Listing("_start_over", "")], [Listing("Enter", "")])


def test_a_changed_case_stands_beside_the_function_of_its_state():
    (block,) = shown(edited("tla/Rendezvous.tla:Want", "Final(x.seen)", "Frozen(x.seen)"))
    assert [listing.title.split()[0] for listing in block.left] == [
        "model/etcd/requests.py:freeze",
        "model/etcd/worker.py:want",
    ]
