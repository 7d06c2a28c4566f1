"""The translation is trusted, so it is compared with TLC: it must admit each value that TLC computes."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st
from samples import slow_except

from rallypoint.model.errors import UnusableError
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools import values
from rallypoint.tla.tools.toolchain import find_jar, find_java

pytest.importorskip("rallypoint.tla.tools.prover.solver", reason="not checked: no usable z3", exc_type=ImportError)
from rallypoint.tla.tools.prover import sets
from rallypoint.tla.tools.prover.expressions import Scope, State
from rallypoint.tla.tools.prover.solver import Attempt, ask
from rallypoint.tla.tools.prover.spaces import pick
from rallypoint.tla.tools.prover.syntax import Module
from rallypoint.tla.tools.prover.terms import ZERO, negate

pytestmark = pytest.mark.ci

ATTEMPTS = [Attempt(300_000, {"mbqi": False}), Attempt(300_000)]
HEAD = "EXTENDS Integers, Sequences, FiniteSets, ProofTypes\n"
VARIABLES = {
    "n": ("int", "Int"),
    "m": ("int", "Int"),
    "b": ("bool", "BOOLEAN"),
    "t": ("text", "STRING"),
    "S": ("set", "FiniteSubsets(Int)"),
    "T": ("set", "FiniteSubsets(Int)"),
    "P": ("pairs", "FiniteSubsets(Int \\X Int)"),
    "q": ("seq", "Seq(Int)"),
    "r": ("record", "[a : Int, s : FiniteSubsets(Int)]"),
    "f": ("function", "[0 .. 2 -> Int]"),
    "o": ("optional", "{<<>>} \\cup (Int \\X Int)"),
    "u": ("int", "Any"),
    "U": ("set", "Any"),
}
# $kind is an operand. In %kind, the variable ? is bound to a number. TLC can evaluate each of them in each state.
GRAMMAR = {
    "int": [
        "Cardinality({? \\in $set : Cardinality({other? \\in $set : other? < ?}) < $int})",
        "$int * $int", "Cardinality($set \\X $set)",
        "LET Sum?(A?) == Cardinality(UNION {{?} \\X (1 .. %int) : ? \\in A?}) IN Sum?($set) - Sum?($set)",
        "$int + $int", "$int - $int", "-$int", "$int % 2", "Cardinality($set)", "Cardinality($pairs)", "Len($seq)",
        "$int \\div (1 + ($int % 3))", "$int % (1 + Cardinality($set))",
        "$record.a", "$function[$int % 3]", "Head($seq \\o <<$int>>)", "$pair[2]", "LET ? == $int IN %int",
        "CASE $bool -> $int [] $bool -> $int [] OTHER -> $int", "CHOOSE ? \\in $set \\cup {2} : ? = 2 \\/ %bool",
        "LET ? == $int IN IF ? \\in DOMAIN q THEN q[?] ELSE %int", "IF o = <<>> THEN $int ELSE o[1]",
        "CHOOSE ? \\in S \\cup {3} : ? > 0 /\\ \\A other? \\in S \\cup {3} : other? > 0 => ? <= other?",
    ],
    "bool": [
        "$bool /\\ $bool", "$bool \\/ $bool", "$bool => $bool", "$bool <=> $bool", "~$bool", "$int < $int",
        "$int <= $int", "$int > $int", "$int >= $int", "$int \\in $set", "$int \\notin $set", "$pair \\in $pairs",
        "$set \\subseteq $set", "\\A ? \\in $set : %bool", "\\E ? \\in $set : %bool", "$int \\in Nat",
        "$set \\in SUBSET $set", "$seq \\in Seq($set)", "$function \\in [0 .. 2 -> $set]", "$int # $int",
        "$record \\in [a : $set, s : SUBSET $set]", "\\E ? \\in SUBSET $set : Cardinality(?) = $int",
        "IsNumbering($function)", "IsNumbering([? \\in S |-> %int])",
        *(f"${kind} = ${kind}" for kind in ("int", "text", "set", "pairs", "seq", "record", "function", "optional")),
    ],
    "text": [],
    "set": [
        "{$int, $int}", "$int .. $int", "$set \\cup $set", "$set \\cap $set", "$set \\ $set", "DOMAIN $seq",
        "{? \\in $set : %bool}", "{%int : ? \\in $set}", "{?[1] : ? \\in $pairs}", "UNION {%set : ? \\in $set}",
        "$record.s",
    ],
    "pair": ["<<$int, $int>>", "[$pair EXCEPT ![1] = $int]"],
    "pairs": ["$set \\X $set", "{<<?, %int>> : ? \\in $set}", "$pairs \\cup {$pair}", "{? \\in $pairs : ?[1] < $int}"],
    "seq": [
        "Append($seq, $int)", "$seq \\o $seq", "Tail(<<$int>> \\o $seq)",
        "SubSeq($seq \\o <<1, 2>>, 2, 1 + ($int % 2))",
        "SelectSeq($seq, LAMBDA ? : %bool)", "[? \\in 1 .. $int |-> %int]", "[<<0>> \\o $seq EXCEPT ![1] = @ + $int]",
    ],
    "record": ["[a |-> $int, s |-> $set]", "[$record EXCEPT !.a = @ + $int, !.s = @ \\cup $set]"],
    "function": ["[? \\in 0 .. 2 |-> %int]", "[$function EXCEPT ![$int % 3] = @ - $int]"],
    "optional": ["$pair"],
}  # fmt: skip
numbers = st.integers(-1, 3)
LITERALS = {
    "int": numbers,
    "bool": st.booleans(),
    "text": st.sampled_from(["", "a", "b"]),
    "set": st.frozensets(numbers, max_size=3),
    "pair": st.tuples(numbers, numbers),
    "pairs": st.frozensets(st.tuples(numbers, numbers), max_size=3),
    "seq": st.lists(numbers, max_size=3).map(tuple),
    "record": st.fixed_dictionaries({"a": numbers, "s": st.frozensets(numbers, max_size=2)}).map(values.Fn),
    "function": st.fixed_dictionaries(dict.fromkeys(range(3), numbers)).map(values.Fn),
    "optional": st.just(()) | st.tuples(numbers, numbers),
}


def written(value) -> str:
    if isinstance(value, values.Fn) and 0 in value:
        return f"[k \\in 0 .. 2 |-> {written(tuple(value[k] for k in range(3)))}[k + 1]]"
    return values.show(value)


@st.composite
def expressions(draw, kind: str, depth: int, bound: tuple[str, ...] = ()) -> str:
    if not depth:
        names = [name for name, (own, _) in VARIABLES.items() if own == kind] + [*bound] * 3 * (kind == "int")
        return (
            draw(st.sampled_from(names))
            if names and draw(st.integers(0, 4)) < 4
            else f"({written(draw(LITERALS[kind]))})"
        )
    name = f"x{depth}"
    template = draw(st.sampled_from([*GRAMMAR[kind], f"IF $bool THEN ${kind} ELSE ${kind}"])).replace("?", name)

    def operand(match: re.Match[str]) -> str:
        inside = (*bound, name) if match[1] == "%" else bound
        return draw(expressions(match[2], depth - 1 - (depth > 1 and draw(st.booleans())), inside))

    return f"({re.sub(r'([$%])([a-z]+)', operand, template)})"


@st.composite
def problems(draw) -> tuple[str, dict[str, str]]:
    kind = draw(st.sampled_from(["int", "bool", "set", "seq", *GRAMMAR]))
    state = {name: written(draw(LITERALS[own])) for name, (own, _) in VARIABLES.items()}
    return draw(expressions(kind, draw(st.integers(1, 3)))), state


def draw_problems(count: int, number: int) -> list[tuple[str, dict[str, str]]]:
    """Hypothesis only generates: a start of Java for each example would take minutes."""
    found = {}

    @seed(number)
    @settings(
        max_examples=6 * count,
        database=None,
        deadline=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(problems())
    def collect(problem):
        found[problem[0]] = problem

    collect()
    return list(found.values())[:: max(1, len(found) // count)][:count]


def write_module(folder: Path, name: str, lines: list[str]) -> Path:
    shutil.copy(SPEC_DIR / "ProofTypes.tla", folder)
    (folder / f"{name}.tla").write_text(f"---- MODULE {name} ----\n{HEAD}" + "\n".join(lines) + "\n====\n")
    return folder / f"{name}.tla"


def evaluated_by_tlc(folder: Path, drawn: list[tuple[str, dict[str, str]]]) -> list[str]:
    lines = []
    for k, (text, state) in enumerate(drawn):
        definitions = " ".join(f"{name} == {value}" for name, value in state.items())
        lines.append(f"ASSUME LET {definitions} IN PrintT(ToString(<<{k}, {text}>>))")
    write_module(folder, "Evaluate", lines).with_suffix(".cfg").write_text("")
    command = [find_java().path, "-XX:TieredStopAtLevel=1", "-cp", find_jar().path, "tlc2.TLC", "Evaluate"]
    said = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=600, check=False).stdout
    printed = dict(values.parse(json.loads(line)) for line in re.findall(r'^"<<.*', said, re.M))
    assert len(printed) == len(drawn), said[-2000:]
    return [written(printed[k]) for k in range(len(drawn))]


def symbolic_state(module: Module, limit: int | None) -> Scope:
    types = {name: Scope(State(module, {})).evaluate(module.definition(f"TypeOf{name}").body) for name in VARIABLES}
    return Scope(State(module, {name: pick(of, limit=limit) for name, of in types.items()}))


def declarations() -> list[str]:
    return [f"CONSTANTS {', '.join(VARIABLES)}", *(f"TypeOf{name} == {of}" for name, (_, of) in VARIABLES.items())]


def translated(folder: Path, drawn: list[tuple[str, dict[str, str]]]) -> Module:
    lines = declarations()
    for k, ((text, state), value) in enumerate(zip(drawn, evaluated_by_tlc(folder, drawn), strict=True)):
        fixed = [f"{name} = {state[name]}" for name in VARIABLES if re.search(rf"(?<![\w.\"])\b{name}\b", text)]
        fixed = [one if one[0] != "U" else f"U \\subseteq {one[4:]} /\\ {one[4:]} \\subseteq U" for one in fixed]
        lines += [f"State{k} == " + " /\\ ".join(["TRUE", *fixed]), f"Claim{k} == {text} = ({value})"]
    return Module(write_module(folder, "Claims", lines))


def compare(module: Module, count: int, limit: int | None) -> tuple[list[str], int]:
    """Return the true claims that the translation refutes, and how many it proves."""
    refuted, proved = [], 0
    for k in range(count):
        scope, bodies = (
            symbolic_state(module, limit),
            [module.definition(f"{one}{k}").body for one in ("State", "Claim")],
        )
        state, claim = map(scope.holds, bodies)
        if ask([state, claim], ATTEMPTS).satisfiable is False:
            refuted.append(" => ".join(map(module.text, bodies)))
        proved += ask([state, negate(claim)], ATTEMPTS).satisfiable is False
    return refuted, proved


@pytest.mark.slow
@pytest.mark.parametrize(("count", "number"), [(100, 0), (400, 1), (400, 2)])
def test_the_translation_admits_what_TLC_evaluates(tmp_path: Path, count: int, number: int) -> None:
    """This covers any size and a small instance. An empty translation would pass, so most values must be proved."""
    drawn = draw_problems(count, number)
    assert len(drawn) == count
    module = translated(tmp_path, drawn)
    for limit in (None, 3):
        refuted, proved = compare(module, count, limit)
        print(f"limit {limit}: {proved} of {count} values are proved")
        assert refuted == []
        assert proved > count * 2 // 3


LAWS = [
    "LET Sum(A) == Cardinality(UNION {{x} \\X (1 .. x) : x \\in A}) IN <<Sum(S), Sum(T)>>",
    "LET Size(A) == Cardinality(UNION {x .. x + 1 : x \\in A}) IN <<Size(S), Size(T)>>",
    "{<<y, Cardinality(UNION {{x} \\X S : x \\in {z \\in T : z < y}})>> : y \\in T}",
    "Cardinality({x \\in T : Cardinality({z \\in S : z < x}) < 2})",
    "Cardinality({x \\in T : Cardinality({z \\in T : z < x}) < Cardinality(S)})",
    "<<IsNumbering([x \\in S |-> x - 1]), IsNumbering([x \\in T |-> x % 2]), Cardinality(S \\X T)>>",
]


@pytest.mark.slow
def test_the_laws_of_sums_and_numberings_admit_what_TLC_evaluates(tmp_path: Path) -> None:
    """Generated sets are seldom subsets of each other, and only then do these laws say something."""
    pairs = [("{}", "{2}"), ("{1}", "{1, 2}"), ("{1, 2}", "{1, 2}"), ("{1, 3}", "{0, 1, 2, 3}"), ("{2, 3}", "{1, 3}")]
    drawn = [(text, {"S": one, "T": other}) for text in LAWS for one, other in pairs]
    assert compare(translated(tmp_path, drawn), len(drawn), None)[0] == []


@pytest.mark.slow
def test_a_wrong_translation_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    drawn = [("Cardinality(S \\cup T)", {"S": "{1}", "T": "{2}"}), ("Len(q)", {"q": "<<1>>"})]
    module = translated(tmp_path, drawn)
    assert compare(module, 2, None)[0] == []
    monkeypatch.setattr(sets, "plus", lambda one, other: ZERO)
    assert compare(module, 2, None)[0] == ["TRUE /\\ S = {1} /\\ T = {2} => Cardinality(S \\cup T) = (2)"]


SUM = "LET Sum(A) == Cardinality(UNION {{x} \\X (1 .. 2) : x \\in A}) IN "
# Each is false in some state, or rests on a value that TLA+ leaves undefined.
FALSE_CLAIMS = [
    "m < 0 => n % m >= 0",
    "n \\div m \\in Int",
    "n % 0 \\in Int",
    "m > 0 => n % m = 0",
    "FALSE",
    "(CHOOSE x \\in S : x > 0) \\in Int",
    "S # {} => (CHOOSE x \\in S : TRUE) = (CHOOSE x \\in S \\cup T : TRUE)",
    "\\A x, y \\in S : (CHOOSE z \\in S : z = x) = (CHOOSE z \\in S : z = y)",
    "\\E x \\in Int : \\A y \\in S : Cardinality({z \\in S : z < y}) = x",
    "\\E x \\in Int : \\A y \\in S : f[y] = x",
    "\\E x \\in BOOLEAN : \\A y \\in S : (y < u) = x",
    "\\E x \\in BOOLEAN : \\A y \\in S : (y \\in U) = x",
    "LET g == [k \\in Int |-> u + k] IN g[1] = g[2]",
    "(CHOOSE x \\in {y \\in Int : y < 0} : x < 0 /\\ \\A y \\in Int : y < 0 => x <= y) \\in Int",
    "Cardinality(Nat) >= 0",
    "Cardinality(U) >= 0",
    "Nat \\in FiniteSubsets(Int)",
    "Cardinality(S \\cup T) = Cardinality(S) + Cardinality(T)",
    "Cardinality({x % 2 : x \\in S}) = Cardinality(S)",
    "Cardinality({n, m}) = 2",
    "LET Size(A) == Cardinality(UNION {{x} : x \\in A}) IN n \\notin S => Size(S) + 2 <= Size(S \\cup {n})",
    f"{SUM}S \\subseteq T /\\ n \\in T => Sum(S) + 2 <= Sum(T)",
    f"{SUM}S \\subseteq T /\\ n \\notin S => Sum(S) + 2 <= Sum(T)",
    f"{SUM}n \\in T \\ S => Sum(S) + 2 <= Sum(T)",
    f"{SUM}S \\subseteq T /\\ n \\in T \\ S => Sum(S) + 3 <= Sum(T)",
    f"{SUM}\\A x, y \\in T : Sum({{z \\in T : z < x}}) <= Sum({{z \\in T : z < y}})",
    "LET Size(A) == Cardinality(UNION {x .. x + m : x \\in A}) IN n \\notin S => Size(S) + m <= Size(S \\cup {n})",
    "Cardinality(S \\X T) = Cardinality(S)",
    "Cardinality(S \\X Nat) >= 0",
    "Cardinality({x \\in S : Cardinality({z \\in S : z < x}) < n}) <= n",
    "n > 0 => Cardinality({x \\in S : Cardinality({z \\in S : z < x}) < n}) < n",
    "n > 0 => Cardinality({x \\in S : Cardinality({z \\in T : z < x}) < n}) <= n",
    "n > 0 => Cardinality({x \\in S : Cardinality({z \\in S : z % 2 < x % 2}) < n}) <= n",
    "n > 0 => Cardinality({x \\in S : Cardinality({z \\in S : z < x}) < n \\/ x \\in T}) <= n",
    "n > 0 => Cardinality({x \\in S : Cardinality({z \\in S : z < x}) > n}) <= n",
    "n > 0 => Cardinality({x \\in S : Cardinality({z \\in Int : z < x}) < n}) <= n",
    "n * m >= n",
    "u * 0 = 0",
    "IsNumbering([x \\in S |-> 0])",
    "IsNumbering([x \\in S |-> Cardinality({z \\in S : z <= x})])",
    "IsNumbering(f) => f[0] = 0",
    "IsNumbering(f) => \\E x \\in 0 .. 2 : f[x] = 3",
    "\\A x, y \\in S : IsNumbering(<<x>>) = IsNumbering(<<y>>)",
    "Cardinality(UNION {Nat : x \\in S}) >= 0",
    "Cardinality({x \\in S : x > 0}) < Cardinality(S)",
    "IF n \\in T THEN Cardinality({x \\in {n} \\cup S : x \\in T}) > 0 ELSE n \\notin S",
    "IF n \\in T THEN Cardinality({x \\in T : x \\in {n} \\cup S}) > 0 ELSE n \\notin S",
    "IF n \\in T THEN Cardinality({(x \\in T) : x \\in {n} \\cup S}) > 0 ELSE n \\notin S",
    "q[n] \\in Int",
    "[k \\in 1 .. 2 |-> 7][3] = 7",
    "[f EXCEPT ![3] = 1][3] = 1",
    "[r EXCEPT !.c = 1].c = 1",
    "r.c \\in Int",
    "o[1] \\in Int",
    "Head(q) \\in Int",
    "Len(Tail(q)) >= 0",
    "SubSeq(q, 1, 2) \\in Seq(Int)",
    "SelectSeq(q, LAMBDA x : x > 0) = q",
    "Len(SelectSeq(q, LAMBDA x : x > n)) = Len(SelectSeq(q, LAMBDA x : x > m))",
    "(CASE n > 0 -> 1) = 1",
    "u + 1 \\in Int",
    "u # <<1, 2>>",
    "u # q",
    "t # 1",
    "q # <<>>",
    "\\A part \\in SUBSET S : part = S",
    "S \\in SUBSET Nat",
    "[k \\in S |-> 0] = [k \\in T |-> 0]",
]
TRUE_CLAIMS = [
    "S # {} => (CHOOSE x \\in S : TRUE) \\in S",
    "S # {} => (CHOOSE x \\in S : x \\in Int /\\ \\A y \\in S : x <= y) \\in S",
    "n \\in S => Cardinality(S \\ {n}) < Cardinality(S)",
    "LET rank == [k \\in S |-> Cardinality({z \\in S : z < k})] IN \\A x, y \\in S : x < y => rank[x] < rank[y]",
    "\\A k \\in DOMAIN q : Append(q, n)[k] = q[k]",
    "o # <<>> => o[1] \\in Int",
    f"{SUM}S \\subseteq T /\\ n \\in T \\ S => Sum(S) + 2 <= Sum(T)",
    "Cardinality({n} \\X S) = Cardinality(S)",
    "n >= 0 => Cardinality({x \\in S : Cardinality({z \\in S : z < x}) < n}) <= n",
    "IsNumbering([x \\in S |-> x]) /\\ Cardinality(S) > 5 => 5 \\in S",
    "m > 0 => n % m \\in 0 .. (m - 1)",
    "m > 0 => m * (n \\div m) + (n % m) = n",
    "(-7) \\div 2 = -4 /\\ (n = -7 /\\ m = 2 => n \\div m = -4 /\\ n % m = 1)",
]
UNSUPPORTED = {
    "n ^ 2 = 4": "as a product",
    "IsNumbering([k \\in Nat |-> k])": "proofs.md lists",
    "IsNumbering(u)": "proofs.md lists",
    "\\E x : x = n": "bind one name to a set",
    "\\E <<x, y>> \\in P : x = y": "for a pair",
    "{x + y : x \\in S, y \\in T} = {}": "one variable at a time",
    "\\E g \\in [S -> T] : TRUE": "each field or value",
    "Total(n) = 0": "without recursion",
    "Twice(Id, n) = n": "a definition of its own",
    "(1 :> 2) = f": "with EXCEPT",
    "IsFiniteSet(S)": "FiniteSubsets",
    "LET g[k \\in Nat] == k IN g[1] = 1": "define it as",
    "Step = 1": "add a conjunct such as `Step .in Nat` to Given in Claims.tla",
}


@pytest.fixture(scope="module")
def claims(tmp_path_factory: pytest.TempPathFactory):
    texts = [*FALSE_CLAIMS, *TRUE_CLAIMS, *UNSUPPORTED]
    lines = [
        *declarations(),
        "CONSTANT Step",
        "RECURSIVE Total(_)",
        "Total(k) == IF k = 0 THEN 0 ELSE k + Total(k - 1)",
    ]
    lines += ["Id(k) == k", "Twice(F(_), k) == F(F(k))", *(f"Claim{k} == {text}" for k, text in enumerate(texts))]
    module = Module(write_module(tmp_path_factory.mktemp("claims"), "Claims", lines))
    return lambda text: symbolic_state(module, None).holds(module.definition(f"Claim{texts.index(text)}").body)


@pytest.mark.parametrize("claim", slow_except(FALSE_CLAIMS, *FALSE_CLAIMS[::8]))
def test_a_false_claim_is_not_proved(claims, claim: str) -> None:
    assert ask([negate(claims(claim))], ATTEMPTS).satisfiable is not False


@pytest.mark.parametrize("claim", TRUE_CLAIMS)
def test_a_true_claim_is_proved(claims, claim: str) -> None:
    assert ask([negate(claims(claim))], ATTEMPTS).satisfiable is False


@pytest.mark.parametrize("claim", UNSUPPORTED)
def test_unsupported_syntax_is_an_error_that_says_what_to_write(claims, claim: str) -> None:
    with pytest.raises(UnusableError, match=f"does not support.*Claims.tla.*: .*{UNSUPPORTED[claim]}"):
        claims(claim)
