"""The translation proves no false claim and no unspecified one, and says what it does not support."""

from __future__ import annotations

import pytest
from samples import slow_except

from rallypoint.model.errors import UnusableError

pytest.importorskip("rallypoint.tla.tools.prover.solver", reason="not checked: no usable z3", exc_type=ImportError)
from prover_comparison import write_module

from rallypoint.tla.tools.prover.expressions import Scope, State
from rallypoint.tla.tools.prover.solver import Attempt, ask
from rallypoint.tla.tools.prover.spaces import pick
from rallypoint.tla.tools.prover.syntax import Module
from rallypoint.tla.tools.prover.terms import negate

pytestmark = pytest.mark.ci

ATTEMPTS = [Attempt(300_000, {"mbqi": False}), Attempt(300_000)]
TYPES = {
    "n": "Int",
    "m": "Int",
    "t": "STRING",
    "S": "FiniteSubsets(Int)",
    "T": "FiniteSubsets(Int)",
    "P": "FiniteSubsets(Int \\X Int)",
    "q": "Seq(Int)",
    "r": "[a : Int, s : FiniteSubsets(Int)]",
    "f": "[0 .. 2 -> Int]",
    "o": "{<<>>} \\cup (Int \\X Int)",
    "u": "Any",
    "U": "Any",
}


def symbolic_state(module: Module) -> Scope:
    types = {name: Scope(State(module, {})).evaluate(module.definition(f"TypeOf{name}").body) for name in TYPES}
    return Scope(State(module, {name: pick(of) for name, of in types.items()}))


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
    "[f EXCEPT ![1] = f][1][2] = f[1]",
    "LET g == IF n = 0 THEN f ELSE [j \\in 0 .. 2 |-> f] IN n # 0 => g[1][2] = f[1]",
]
CAPTURE = "(IF n = 0 THEN [f EXCEPT ![1] = [j \\in 0 .. 2 |-> 0]] ELSE [k \\in 0 .. 2 |-> [f EXCEPT ![1] = k]])"
ONCE_PROVED = [
    "LET g == [k \\in 1 .. 2 |-> SubSeq(<<k>>, 1, u)] IN g[1] = g[2]",
    "LET g == [k \\in 1 .. 2 |-> SubSeq(<<k>>, u, 1)] IN g[1] = g[2]",
    f"n # 0 => {CAPTURE}[2][1] = 1",
    "(CASE n > 0 -> 1 [] n > 1 -> 2 [] OTHER -> 1) = 1",
    "(CASE TRUE -> 1 [] TRUE -> 2) = 1",
    "LET g == [k \\in 1 .. 2 |-> CASE n > k -> 1] IN n < 0 => g[1] = g[2]",
    'u = 1 => u # "a"',
    "u = 1 => u # TRUE",
    "u = 1 => u # <<>>",
    'u = "" => u # <<>>',
    "u \\in Int => u \\notin STRING",
    "~5",
    "(IF 5 THEN 1 ELSE 2) = 2",
]
"""Each of these is false or unspecified, so it must not be proved."""
TRUE_CLAIMS = [
    f"n # 0 => {CAPTURE}[2][1] = 2",
    "[f EXCEPT ![1] = f][1][2] = f[2]",
    "(CASE n > 0 -> 1 [] n > 1 -> 2 [] OTHER -> 1) \\in {1, 2}",
    "n = 1 => (CASE n > 0 -> 1 [] n > 1 -> 2 [] OTHER -> 3) = 1",
    "u = 1 => u # 2",
    "u = <<1>> => u # <<>> /\\ u # <<2>>",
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
    texts = [*FALSE_CLAIMS, *ONCE_PROVED, *TRUE_CLAIMS, *UNSUPPORTED]
    lines = [
        f"CONSTANTS Step, {', '.join(TYPES)}",
        *(f"TypeOf{name} == {of}" for name, of in TYPES.items()),
        "RECURSIVE Total(_)",
        "Total(k) == IF k = 0 THEN 0 ELSE k + Total(k - 1)",
    ]
    lines += ["Id(k) == k", "Twice(F(_), k) == F(F(k))", *(f"Claim{k} == {text}" for k, text in enumerate(texts))]
    module = Module(write_module(tmp_path_factory.mktemp("claims"), "Claims", lines))
    return lambda text: symbolic_state(module).holds(module.definition(f"Claim{texts.index(text)}").body)


@pytest.mark.parametrize("claim", [*slow_except(FALSE_CLAIMS, *FALSE_CLAIMS[::8]), *ONCE_PROVED])
def test_a_false_claim_is_not_proved(claims, claim: str) -> None:
    assert ask([negate(claims(claim))], ATTEMPTS).satisfiable is not False


@pytest.mark.parametrize("claim", TRUE_CLAIMS)
def test_a_true_claim_is_proved(claims, claim: str) -> None:
    assert ask([negate(claims(claim))], ATTEMPTS).satisfiable is False


@pytest.mark.parametrize("claim", UNSUPPORTED)
def test_unsupported_syntax_is_an_error_that_says_what_to_write(claims, claim: str) -> None:
    with pytest.raises(UnusableError, match=f"does not support.*Claims.tla.*: .*{UNSUPPORTED[claim]}"):
        claims(claim)
