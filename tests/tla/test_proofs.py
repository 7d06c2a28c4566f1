"""The proofs hold, they are not vacuous, and each fails with a counterexample when its specification is broken."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from functools import cache, reduce
from pathlib import Path

import pytest
from samples import slow_except

from rallypoint.cli.main import main
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.tla import find_files
from rallypoint.tla.tools import values
from rallypoint.tla.tools.toolchain import find_jar, find_java

pytest.importorskip("rallypoint.tla.tools.prover.solver", reason="not checked: no usable z3", exc_type=ImportError)
from rallypoint.tla.tools import proof
from rallypoint.tla.tools.prover import examples
from rallypoint.tla.tools.prover.actions import Walk
from rallypoint.tla.tools.prover.obligations import ATTEMPTS, INIT, PROMISES, cases
from rallypoint.tla.tools.prover.operators import either, equal
from rallypoint.tla.tools.prover.sets import listed
from rallypoint.tla.tools.prover.solver import Attempt, ask, find_example
from rallypoint.tla.tools.prover.terms import Sort, literal, variable
from rallypoint.tla.tools.prover.values import Function

load = cache(proof.load)


def edited(folder: Path, module: str, old: str, new: str) -> Path:
    for path in find_files("*.tla"):
        shutil.copy(path, folder)
    text = (folder / f"{module}.tla").read_text()
    assert text.count(old) == 1
    (folder / f"{module}.tla").write_text(text.replace(old, new))
    return folder


@pytest.mark.ci
@pytest.mark.parametrize("name", proof.PROOFS)
def test_the_proof_holds(name: str) -> None:
    """`rallypoint check` runs these proofs, too."""
    obligations = list(proof.prove(load(name)))
    assert [one.summary for one in obligations if one.verdict != HOLDS] == []
    assert len(obligations) > 100
    promised = {"RankUnique", "RanksDense", "WorldAgree", "WorldBounds"}
    if name == "job":
        promised = {"WorkerRanksUnique", "WorkerRanksDense", "RoundAgrees"}
    assert promised <= set(proof.promises(load(name)))


# --- mutants ----------------------------------------------------------------------------------------------------------

# Each mutant has its proof, a text, its replacement, and the action and the conjunct that must then fail.
MUTANTS = {
    "etcd3 writes without a compare": (
        "etcd3", '"write" -> Unchanged(s, r) /\\ Open(s)', '"write" -> Open(s)', "Arrive", "MembersAsWritten"),
    "etcd3 gives all rank 0": ("etcd3", "PlaceOf(d.members, x.id) - 1", "0", "Wait", "MembersAsWritten"),
    "etcd3 chooses from nothing": ("etcd3", '"final" /\\ x.id \\in Elements(d.members)', '"final"', "Wait", "Types"),
    "etcd3 counts revisions anew": (
        "etcd3", "[DropDoc(store) EXCEPT ", "[DropDoc(store) EXCEPT !.rev = 0, ", "LoseRun", "NumbersAreNew"),
    "etcd3 mixes bounds": ("etcd3", "/\\ Agree(x.id, id) /\\", "/\\", "Freeze", "SizesSuit"),
    "etcd3 freezes too few": (
        "etcd3", "x.seen)) >= MinOf(x.id)", "x.seen)) >= 1", "LastCallOver", "EnoughToFreeze"),
    "etcd writes without a compare": (
        "etcd", "IF store.doc = r.prev THEN", "IF TRUE THEN", "LoseReply", "TakenAsWritten"),
    "etcd gives all rank 0": (
        "etcd", "THEN RankOf(d, x.id) ELSE -1", "THEN 0 ELSE -1", "Read", "TakenAsWritten"),
    "etcd trusts a new counter": (
        "etcd", "IF store.floor > store.count THEN store.floor ELSE store.count", "store.count",
        "ReadCounter", "NumberIsNew"),
    "etcd mixes bounds": ("etcd", "d.bounds \\notin {None, Bounds(x)}", "FALSE", "Read", "KeepAlivesAgree"),
    "etcd repeats a placeholder": (
        "etcd", "THEN [x EXCEPT !.serial = @ + 1] ELSE x", "THEN x ELSE x", "Delay", "SerialsGrow"),
    "dynamic swaps without a compare": ("dynamic", " /\\ r.seen = s.document ->", " ->", "LoseReply", "WhileCurrent"),
    "dynamic has ties in ranks": (
        "dynamic", "a[1] < b[1] \\/ (a[1] = b[1] /\\ a[2] < b[2])", "a[2] < b[2]", "LoseReply", "WrittenUnique"),
    "dynamic reuses a round": ("dynamic", "!.round = @ + 1, ", "", "Tend", "WhileCurrent"),
    "dynamic joins a broken round": ("dynamic", "THEN Count(d) = d.size", "THEN TRUE", "Wait", "TakenDense"),
    "dynamic completes too few": (
        "dynamic", "Count(x.seen.document) >= MinOf(x.id)", "TRUE", "LastCallOver", "CompletesEnough"),
    "a batch overfills a round": (
        "dynamic", "Ahead(a, id)}) < BatchRoom", "Ahead(a, id)}) <= BatchRoom", "Batches", "WrittenSuits"),
    "a batch mixes bounds": ("dynamic", "(j \\in Others) = (i \\in Others)", "TRUE", "Batches", "WrittenOneKind"),
    "a batch forgets the document": (
        "dynamic", "Batched(w[i], store.document,", "Batched(w[i], Nothing,", "Batches", "WhileCurrent"),
    "job reuses a round": ("job", "ELSE r.round + 1", "ELSE r.round", PROMISES, "PlanCountsRounds"),
    "job has ties in group ranks": ("job", " \\/ (place[j] = place[i] /\\ j < i)", "", PROMISES, "FollowPlaces"),
    "job counts a node's own workers": ("job", "rank[j] < rank[i]", "rank[j] <= rank[i]", PROMISES, "PlannedFit"),
    "job assumes equal nodes": (
        "job", "first_rank |-> CountWorkers(before),", "first_rank |-> rank[i] * WorkerCount(i),",
        PROMISES, "PlannedUnique"),
    "job assumes equal nodes in the world size": (
        "job", "|-> CountWorkers(DOMAIN rank)", "|-> Cardinality(DOMAIN rank) * WorkerCount(i)",
        PROMISES, "PlannedAgree"),
    "job counts the other roles": ("job", "before \\cap alike", "before \\ alike", PROMISES, "PlannedUniqueInRole"),
    "job gives each node its own address": (
        "job", "!.given = store.mail[i],", "!.given = [store.mail[i] EXCEPT !.master = i],",
        "StartWorkers", "HeldAgree"),
    "job starts workers when it should resume": (
        "job", 'IsTold(i, "start") /\\ Free', 'IsTold(i, "resume") /\\ Free',
        "StartWorkers", "HeldUnique"),
    "job follows a round that may still run": (
        "job", "MayFollow(stopped) == stopped # {}", "MayFollow(stopped) == TRUE", PROMISES, "PlanIsFenced"),
    "job frees a port that is in use": ("job", "~UsesPort(i, port)", "TRUE", "ReleasePort", "UsedPortsAreBusy"),
    "job trusts a refused connection": ("job", 'sign # "refused"', "TRUE", "RefuseConnection", "ReportsAreTrue"),
    "job replaces no guard": ("job", "ReplacesGuard == TRUE", "ReplacesGuard == FALSE", "Block", "WorkersAreWatched"),
    "job leaves orphans": (
        "job", "KillsOrphans == TRUE", "KillsOrphans == FALSE", "KernelCleansUp", "WorkersAreWatched"),
    "job has a guard that speaks before it kills": (
        "job", '"crashed" /\\ w[i].guarded', '"killed" /\\ w[i].guarded', "HearGuard", "ReportsAreTrue"),
    "job loses the guard of a blocked agent": (
        "job", "UnguardedBlocks == FALSE", "UnguardedBlocks == TRUE", "KillGuard", "WorkersAreWatched"),
}  # fmt: skip
MUTANTS_IN_CI = ("etcd3 gives all rank 0",)


@pytest.mark.ci
@pytest.mark.parametrize("what", slow_except(MUTANTS, *MUTANTS_IN_CI))
def test_a_mutant_is_not_proved_and_has_a_counterexample(tmp_path: Path, what: str) -> None:
    name, old, new, action, conjunct = MUTANTS[what]
    module = proof.load(name, edited(tmp_path, "DynamicBatch" if action == "Batches" else proof.PROOFS[name], old, new))
    about_it = (case for case in cases(module, Walk(only=action)) if conjunct in case.goals)
    assert not all(case.proves(conjunct, ATTEMPTS[:1]) for case in about_it)
    example = examples.find_counterexample(module, action, conjunct)
    assert example is not None
    step = r"before the step:\n.*  N = [23],.*the step changes:\n  \w"
    assert re.search(r"in the state:\n  N = [23],.*  Group = \{" if action == PROMISES else step, example.text, re.S)


@pytest.mark.slow
def test_the_lemmas_of_the_job_have_no_counterexample(monkeypatch: pytest.MonkeyPatch) -> None:
    """A small instance in which the plan is undefined would refute every mutant, and the specification too."""
    monkeypatch.setattr(examples, "SIZES", (2,))
    assert examples.find_counterexample(load("job"), PROMISES) is None


# --- witnesses --------------------------------------------------------------------------------------------------------

IMPOSSIBLE = {"dynamic": {"CloseForAll"}, "etcd": {"Outage"}}
"""Only a variant without one of the rules can take these actions."""


@pytest.mark.slow
@pytest.mark.parametrize("name", proof.PROOFS)
def test_each_action_has_a_witness(name: str) -> None:
    """In a small instance, z3 finds a step of each action between two states that satisfy the invariant."""
    witnessed = set()
    for case in cases(load(name), Walk(limit=2)):
        formulas = [*case.given, *case.before.values(), *case.goals.values()]
        if case.action not in witnessed and find_example(formulas, examples.ATTEMPTS) is not None:
            witnessed.add(case.action)
    assert witnessed == {case.action for case in cases(load(name), Walk())} - IMPOSSIBLE.get(name, set())


def symbolic(value):
    if isinstance(value, int | str):
        return literal(value)
    if isinstance(value, tuple | frozenset):
        return (
            tuple(map(symbolic, value)) if isinstance(value, tuple) else listed(*map(symbolic, values.in_order(value)))
        )
    items = {key: symbolic(item) for key, item in value.items()}
    if 0 not in items:
        return items
    key = variable(Sort.INT)
    body = reduce(lambda rest, k: either(equal(key, literal(k)), items[k], rest), items, items[0])
    return Function(key, listed(*map(literal, items)), body)


def steps_of_tlc(folder: Path, name: str, constants: dict, variables: list[str], actions: set[str]) -> dict:
    """Let TLC check the invariant on random walks, and return the step with the longest text of each action."""
    module = proof.PROOFS[name]
    calls = {one: f"{one}(i)" if load(name).definition(one).parameters else one for one in sorted(actions)}
    lines = [
        f"---- MODULE Walks ----\nEXTENDS {module}Proof",
        f"State == [{', '.join(f'{one} |-> {one}' for one in variables)}]",
        "Rarely(n) == RandomElement(1 .. n) = 1",
        "Say(a) == (left' # left => Rarely(8)) /\\ (Rarely(3) => PrintT(ToString(<<a, State, State'>>)))",
        "Walk ==",
        *(f'  \\/ \\E i \\in Slots : {call} /\\ Say("{one}")' for one, call in calls.items()),
        "====",
    ]
    for path in find_files("*.tla"):
        shutil.copy(path, folder)
    (folder / "Walks.tla").write_text("\n".join(lines))
    given = " ".join(f"{one} = {values.show(value)}" for one, value in constants.items())
    if name == "job":
        given += " AgentKills = 1 GuardKills = 1 Refusals = 1 Marks = 1 Saves = 1 Announcements = 1 FatalExits = 1"
    lemmas = "StateLemmas" if load(name).defines("StateLemmas") else ""
    (folder / "Walks.cfg").write_text(f"INIT Init NEXT Walk INVARIANT Invariant Proved {lemmas} CONSTANT {given}")
    java = [find_java().path, "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", find_jar().path, "tlc2.TLC"]
    options = ["-deadlock", "-workers", "1", "-seed", "1", "-depth", "50", "-simulate", "num=200", "Walks"]
    said = subprocess.run(
        [*java, *options], cwd=folder, capture_output=True, text=True, timeout=600, check=False
    ).stdout
    assert "Error" not in said, said[said.find("Error") :][:2000]
    printed = {one: re.findall(rf'"<<."{one}.",.*', said) for one in actions}
    return {one: values.parse(json.loads(max(found, key=len)))[1:] for one, found in printed.items() if found}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["etcd", "etcd3", "dynamic", "job"])
def test_the_hypotheses_admit_the_steps_of_TLC(tmp_path: Path, name: str) -> None:
    """In the states of a real step, none of the proof's assumptions about that action is refuted."""
    steps = [case for case in cases(load(name), Walk()) if case.action not in (INIT, PROMISES)]
    variables = [one for one in steps[0].states[0].values if one.islower()]
    sizes = {"N": 3, "Min": 2, "Max": 2, "OtherMax": 2, "Addresses": True, "Bootstrap": True, "Rounds": 3}
    sizes |= {"Others": frozenset({2}), "Host": frozenset({0}), "Theirs": frozenset()}
    constants = {one: sizes.get(one, 1) for one in steps[0].states[0].values if one not in variables}
    taken = steps_of_tlc(tmp_path, name, constants, variables, {case.action for case in steps})
    assert len(taken) >= (14 if name == "job" else 20)

    def admits(case, before, after) -> bool:
        real = zip(case.states, ({**constants, **before}, after), strict=True)
        fixed = [equal(state.values[one], symbolic(value)) for state, known in real for one, value in known.items()]
        formulas = [*case.given, *case.before.values(), *case.goals.values(), *fixed]
        return ask(formulas, [Attempt(500_000, {"mbqi": False})]).satisfiable is not False

    refuted = [one for one in taken if not any(admits(case, *taken[one]) for case in steps if case.action == one)]
    assert refuted == []
    assert not any(admits(case, *taken["Crash"]) for case in steps if case.action in ("Restart", "Join"))


# --- the command ------------------------------------------------------------------------------------------------------


def run_prove(folder: Path, *arguments: str) -> tuple[int, dict]:
    code = main(["prove", *arguments, "--json", str(folder / "proof.json")])
    return code, json.loads((folder / "proof.json").read_text())["proofs"][0]


@pytest.mark.ci
def test_the_command_prints_the_action_the_conjunct_and_a_counterexample(tmp_path: Path, capsys, monkeypatch) -> None:
    monkeypatch.setattr(proof, "QUICK_ATTEMPTS", 1)  # Each attempt to prove what is false runs to its limit.
    folder = edited(tmp_path, "Meeting", "rank |-> k - 1", "rank |-> k")
    code, found = run_prove(tmp_path, "meeting", "--spec-dir", str(folder))
    assert (code, found["verdict"]) == (1, VIOLATED)
    assert ("Finish", "RanksDense") in [(one["action"], one["conjunct"]) for one in found["failures"]]
    printed = capsys.readouterr().out
    assert re.search(r"violated: Finish does not keep RankUnique\nbefore the step:\n  Workers = \{1, 2\}", printed)
    assert re.search(r"the step changes:\n(  .*\n)*.*  held = .*rank \|-> [12]", printed)
    assert "violated: Finish does not keep RanksDense" in printed
    assert printed.count("before the step:") == 1
    assert not any(re.search(r"\d\d", one["counterexample"]) for one in found["failures"])


@pytest.mark.ci
def test_running_out_of_resources_is_not_checked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proof, "ATTEMPTS", [Attempt(1)])
    monkeypatch.setattr(examples, "SIZES", ())
    code, found = run_prove(tmp_path, "meeting")
    assert (code, found["verdict"]) == (1, NOT_CHECKED)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("rank |-> k - 1", "rank |-> k ^ 1", "does not support ^ (Meeting.tla, line"),
        ("\nRankUnique ==", "\nNumberIsNew == TRUE\nRankUnique ==", "NumberIsNew already defined"),
        pytest.param("rank |-> k - 1", "rank |-> nothing", "SANY rejects MeetingProof.tla", marks=pytest.mark.slow),
        pytest.param(
            "TRUE /\\ UNCHANGED <<version, held, last>>",
            "TRUE",
            "Close and the types disagree about held",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_a_module_that_cannot_be_translated_is_an_error(tmp_path: Path, capsys, old, new, message) -> None:
    assert main(["prove", "meeting", "--spec-dir", str(edited(tmp_path, "Meeting", old, new))]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.ci
def test_a_step_that_leaves_the_types_does_not_vanish(tmp_path: Path) -> None:
    module = proof.load("meeting", edited(tmp_path, "Meeting", "closed' = TRUE", "closed' = 7"))
    assert proof.Obligation("Close", "TypeOK", HOLDS) not in list(proof.prove(module, "Close"))
