"""What a rendezvous is: ``Meeting.tla`` keeps its promises, z3 reads it as TLC does, and the protocols implement it."""

from __future__ import annotations

import re
import shutil
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from samples import slow_except

from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools import tlc
from rallypoint.tla.tools.graph import Graph
from rallypoint.tla.tools.manifest import load_manifest, select
from rallypoint.tla.tools.values import Fn, ModelValue, State

pytest.importorskip("rallypoint.tla.tools.prover.solver", reason="not checked: no usable z3", exc_type=ImportError)
import z3
from rallypoint.tla.formulas import Formula, any_of

from rallypoint.tla import proof

FEW = r"""
---- MODULE MeetingFew ----
EXTENDS MeetingProof
CONSTANT Choosy
FewSizes == [x \in Workers |-> IF x = Choosy THEN {2} ELSE {1, 2}]
FewVersions ==
    [number : 0 .. 2, participants : UNION {[1 .. n -> Workers] : n \in 0 .. 2},
     confirmed : SUBSET Workers, final : BOOLEAN]
====
"""
CFG = f"""SPECIFICATION Spec
CONSTANTS Workers = {{w0, w1}} Choosy = w1 Sizes <- FewSizes Versions <- FewVersions
INVARIANT Invariant
PROPERTIES {" ".join(proof.STEPS)}
"""
SIZES = {"w0": {1, 2}, "w1": {2}}


@pytest.mark.slow
def test_the_proof_holds_and_needs_each_conjunct() -> None:
    findings = [*proof.proved(), *proof.needed()]
    assert [finding.what for finding in findings if not finding.good] == []
    assert len(findings) == 7 + 8, "Init and 6 actions, and their conjuncts that assign no variable"


# --- the prover's interface of earlier releases reads the text as TLC does --------------------------------------------


@pytest.mark.ci
def test_a_wrong_definition_is_found_for_any_number_of_workers() -> None:
    module = proof.meeting()
    [twice] = [part for part in module.parts("Propose") if "NobodyTwice" in module.text(part)]
    assert proof.broken(module, "Propose", without=twice) == "OneSlotEach"


@pytest.fixture(scope="module")
def graph(tmp_path_factory: pytest.TempPathFactory) -> Graph:
    """Return the graph of the definition for two nodes and two version numbers."""
    folder = tmp_path_factory.mktemp("meeting")
    (folder / "MeetingFew.tla").write_text(FEW)
    for module in ("Meeting", "MeetingProof", "ProofTypes"):
        shutil.copy(SPEC_DIR / f"{module}.tla", folder)
    result, graph = tlc.state_graph(tlc.Job(folder, "MeetingFew", CFG))
    assert graph is not None, result
    return graph


def same(ours: Any, theirs: Any, workers: dict[str, Formula]) -> Formula:
    """Return a formula that says that our value equals the one that TLC has printed."""
    if isinstance(theirs, ModelValue):
        return ours == workers[theirs.name]
    if isinstance(theirs, frozenset):
        return z3.And([ours.has(worker) == (ModelValue(name) in theirs) for name, worker in workers.items()])
    if isinstance(theirs, tuple):
        places = [same(ours.at(z3.IntVal(place)), one, workers) for place, one in enumerate(theirs, 1)]
        return z3.And(ours.length == len(theirs), *places)
    if isinstance(theirs, Fn):
        parts = [(ours.at(workers[key.name]) if isinstance(key, ModelValue) else ours[key], key) for key in theirs]
        return z3.And([same(part, theirs[key], workers) for part, key in parts])
    return ours == theirs


@pytest.mark.slow
def test_z3_and_TLC_see_the_same_steps(graph: Graph) -> None:
    """They agree on each action in each state of the small space. They disagree if z3 skips a conjunct."""
    module = proof.meeting(few=2)
    sort = any_of(module.constants["Workers"], "worker").sort()
    workers = {name: sort.constructor(index)() for index, name in enumerate(SIZES)}
    solver = z3.Solver()

    def marks(variables: dict[str, Any], word: str) -> dict[State, Formula]:
        """Return a flag for each state, which is true if the variables have that state's values."""
        signs = {state: z3.Bool(f"{word} {number}") for number, state in enumerate(graph.states)}
        for state, sign in signs.items():
            solver.add(sign == z3.And([same(value, state[name], workers) for name, value in variables.items()]))
        return signs

    before, after = (marks(module.states[index], word) for index, word in enumerate(("from", "to")))
    moves = defaultdict(list)
    for state, action, target in graph.edges:
        moves[action].append(z3.And(before[state], after[target]))
    sizes = module.constants["Sizes"]
    solver.add(
        [sizes.at(workers[name]).has(z3.IntVal(n)) == (n in own) for name, own in SIZES.items() for n in range(4)]
    )
    solver.add(module.states[1]["version"]["number"] <= 2, z3.Or([*before.values()]))
    assert {module.symbol(part) for part in module.parts("Next")} == moves.keys()
    for action, steps in moves.items():
        assert solver.check(module.formula(action) != z3.Or(steps)) == z3.unsat, action
    [unseen] = [part for part in module.parts("Confirm") if not module.assigns(part)]
    assert solver.check(module.formula("Confirm", without=unseen) != z3.Or(moves["Confirm"])) == z3.sat


# --- the protocols ----------------------------------------------------------------------------------------------------

REFINED = ("lost-reply-meeting", "v3-lost-reply-meeting")


@pytest.mark.slow
@pytest.mark.parametrize("name", slow_except(REFINED, "v3-lost-reply-meeting"))
def test_history_variables_change_no_step(name: str) -> None:
    """The protocol has the same steps without the variables that the mapping adds."""
    [config] = select(load_manifest(), [name])
    alone = replace(config, module=config.module.removesuffix("Meeting"), specification="Spec", properties=())
    seen = []
    for _, result, found in sorted(tlc.state_graphs([alone.job(checking=False), config.job(checking=False)], 2)):
        assert found is not None, result
        seen.append(found)
    protocol, noted = seen
    own = next(iter(protocol.states)).keys()
    cut = {state: Fn({variable: state[variable] for variable in own}) for state in noted.states}
    assert {(cut[source], cut[target]) for source, _, target in noted.edges} == {(a, b) for a, _, b in protocol.edges}


@pytest.mark.slow
def test_each_action_of_the_definition_is_needed(tmp_path: Path) -> None:
    """The definition must not allow an action that the protocol never takes, because that would weaken it."""
    [config] = select(load_manifest(), ["v3-closing-meeting"])
    text = (SPEC_DIR / "Meeting.tla").read_text()
    jobs = {}
    for action in ("Propose", "Confirm", "Finish", "Leave", "Close", "Lose"):
        folder = shutil.copytree(SPEC_DIR, tmp_path / action, ignore=shutil.ignore_patterns("*.py", "__pycache__"))
        (folder / "Meeting.tla").write_text(re.sub(rf"(?m)^(Next ==.*)\b{action}\b", r"\1FALSE", text))
        jobs[action] = replace(config, spec_dir=folder).job()
    results = {list(jobs)[index]: result.verdict for index, result in tlc.run_all([*jobs.values()], 2)}
    assert results == dict.fromkeys(jobs, "violated")
