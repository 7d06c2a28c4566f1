"""Generates well-typed TLA+ actions, with every operator and every nesting of types that the prover translates.

A type is written in prefix form: ``set.pair.int.text`` is a set of pairs, and ``rec.T.U`` has the fields a and b.
``space.T`` is a set that TLC cannot go through, ``step`` is an action that assigns y, and capitals stand for any type.
A ``tree`` is a number or a ``node``, which is a function from 0 .. 2 to trees. TLC cannot compare two trees.
In a template, ``$T`` is an operand of the type T, ``$T:U`` is one of the type U that can use the name ``?`` of the
type T, and ``$dead.T`` is one that TLC never evaluates, so that its parts need not fit together.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from random import Random

from rallypoint.tla.tools import values

Type = tuple
ARITY = {"set": 1, "seq": 1, "space": 1, "dead": 1, "pair": 2, "rec": 2, "fun": 2}
INT, BOOL, TEXT, STEP, TREE, NODE = ("int",), ("bool",), ("text",), ("step",), ("tree",), ("node",)
KEYS = {INT: (0, 1, 2), BOOL: (False, True), TEXT: ("a", "b")}
MAX_ITEMS = 2
MAX_ACTION_LENGTH = 700
LAST_DEPTH = -2
"""At depth 0, only names and constructors are left. Below this depth, only names are."""
DEFINITIONS = ["Two == 2", "Second(one, other) == other", "Always(one) == TRUE", "Kept == <<y>>"]

CONSTRUCTORS = {
    "int": ["0", "1", "2", "3", "Two", "\\b11", "\\h02"],
    "bool": ["TRUE", "FALSE", "$int < $int"],
    "text": ['"a"', '"b"', '""', '" "', '"a "', '"\\n"', '"\\r"', '"$Other"', 'IF $bool THEN "a" ELSE "b"'],
    "set.T": ["{}", "{$T}", "{$T, $T}"],
    "set.int": ["$int .. $int", "0 .. 2"],
    "set.bool": ["BOOLEAN"],
    "seq.T": ["<<>>", "<<$T>>", "<<$T, $T>>", "<<$T, $T, $T>>", "[? \\in 1 .. $int |-> $int:T]"],
    "pair.T.U": ["<<$T, $U>>"],
    "pair.T.T": ["[? \\in 1 .. 2 |-> $int:T]", "[? \\in {2, 1} |-> $int:T]"],
    "rec.T.T": ['[? \\in {"a", "b"} |-> $text:T]'],
    "rec.T.U": ["[a |-> $T, b |-> $U]"],
    "fun.K.T": ["[? \\in $set.K |-> $K:T]"],
    "fun.int.T": ["[? \\in 0 .. 2 |-> $int:T]"],
    "space.T": ["$set.T", "Any"],
    "space.int": ["Nat", "Int"],
    "space.text": ["STRING"],
    "space.set.T": ["SUBSET $space.T", "FiniteSubsets($set.T \\cap {$T, $T})"],
    "space.seq.T": ["Seq($space.T)"],
    "space.rec.T.U": ["[a : $space.T, b : $space.U]"],
    "space.fun.K.T": ["[$set.K -> $space.T]"],
    "tree": ["$int", "$node"],
    "node": ["[? \\in 0 .. 2 |-> $int:int]", "[? \\in 0 .. 2 |-> $int:tree]"],
    "step": ["y' = $int", "y' \\in $set.int", "UNCHANGED y", "UNCHANGED Kept"],
}
"""These end an expression, because their operands have simpler types."""

OF_EVERY_VALUE = [
    "IF $bool THEN $T ELSE $T", "IF yes THEN $T ELSE $dead.U", "IF ~yes THEN $dead.U ELSE $T",
    "IF yes THEN $T ELSE $dead.T", "IF ~yes THEN $dead.T ELSE $T",
    "CASE $bool -> $T [] $bool -> $T [] OTHER -> $T", "CASE $bool -> $T [] yes -> $T",
    "LET ? == $U IN $U:T", "LET ? == $T IN $T:T", "LET Op?(?) == $U:T IN IF $bool THEN Op?($U) ELSE Op?($U)",
    "Second($dead.U, $T)", "($pair.T.U)[1]", "($pair.U.T)[2]", "($rec.T.U).a", '($rec.U.T)["b"]',
    "<<$T, $T>>[1 + ($int % 2)]", "Head($seq.T \\o <<$T>>)",
    "LET q? == $seq.T  ? == $int IN IF ? \\in DOMAIN q? THEN q?[?] ELSE $int:T",
    "LET f? == $fun.K.T  ? == $K IN IF ? \\in DOMAIN f? THEN f?[?] ELSE $K:T",
    "LET k? == $K IN [? \\in $set.K \\cup {k?} |-> $K:T][k?]",
    "LET v? == $T IN CHOOSE ? \\in $set.T \\cup {v?} : ? = v? \\/ $T:bool",
]  # fmt: skip
OPERATORS = {
    "int": [
        "$int + $int", "$int - $int", "$int * $int", "-$int", "$int % 2", "$int \\div 2", "$int \\div (1 + ($int % 3))",
        "$int % (1 + Cardinality($set.T))", "Cardinality($set.T)", "Len($seq.T)",
        "LET S? == $set.int IN Cardinality({? \\in S? : Cardinality({z? \\in S? : z? < ?}) < $int})",
        "LET Sum?(S?) == Cardinality(UNION {{?} \\X $T:set.U : ? \\in S?}) IN Sum?($set.T) - Sum?($set.T)",
        "LET S? == $set.int \\cup {3} IN CHOOSE ? \\in S? : ? > 0 /\\ \\A z? \\in S? : z? > 0 => ? <= z?",
    ],
    "bool": [
        "$bool /\\ $bool", "$bool \\/ $bool", "/\\ $bool", "\\/ $bool", "$bool => $bool", "$bool <=> $bool", "~$bool",
        "$int <= $int", "$int > $int", "$int >= $int", "$T = $T", "$T # $T", "$T \\in $set.T", "$T \\notin $set.T",
        "$T \\in $space.T", "$T \\notin $space.T", "$set.T \\subseteq $set.T", "$set.T \\subseteq $space.T",
        "\\A ? \\in $set.T : $T:bool", "\\E ? \\in $set.T : $T:bool", "\\A z?, ? \\in $set.T : z? = ? \\/ $T:bool",
        "$seq.T \\in Seq($space.T)", "$set.T \\in SUBSET $space.T", "$set.T \\in FiniteSubsets({$T, $T})",
        "$fun.int.T \\in [$set.int -> $space.T]", "$rec.T.U \\in [a : $space.T, b : $space.U]",
        "$int \\in Int /\\ $text \\in STRING /\\ $bool \\in BOOLEAN /\\ $T \\in Any",
        "\\E z? \\in $set.T, ? \\in $set.T : z? # ? /\\ $T:bool",
        "IsNumbering([? \\in {0, 1} |-> $int:int])", "IsNumbering([? \\in {$T} |-> $T:int])",
        "IsNumbering(<<$int, $int>>)", "$rec.T.T \\in [a : $space.T]", "$fun.text.T \\in [a : $space.T, b : $space.T]",
    ],
    "set.T": [
        "$set.T \\cup $set.T", "$set.T \\cap $set.T", "$set.T \\ $set.T", "{? \\in $set.T : $T:bool}",
        "{$U:T : ? \\in $set.U}", "UNION $set.set.T", "UNION {$U:set.T : ? \\in $set.U}", "DOMAIN $fun.T.U",
    ],
    "set.int": ["DOMAIN $seq.T", "DOMAIN $pair.T.U", "$set.int \\cap Nat"],
    "set.text": ["DOMAIN $rec.T.U"],
    "set.set.T": ["SUBSET ($set.T \\cap {$T, $T})", "SUBSET {$T, $T}"],
    "set.pair.T.U": ["$set.T \\X $set.U"],
    "set.seq.T": ["{$T} \\X $set.T \\X {$T}", "$set.pair.T.T"],
    "seq.T": [
        "Append($seq.T, $T)", "$seq.T \\o $seq.T", "Tail(<<$T>> \\o $seq.T)", "Tail(Append($seq.T, $T))",
        "LET q? == $seq.T  k? == $int IN IF k? \\in 0 .. Len(q?) THEN SubSeq(q?, 1, k?) ELSE q?",
        "SubSeq($seq.T \\o <<$T, $T>>, 1, 1 + ($int % 2))", "SubSeq(<<$T, $T>>, 1 + ($int % 2), 2)",
        "SubSeq(<<$T, $T, $T>>, 1 + ($int % 4), $int % 4)", "$pair.T.T", "[? \\in DOMAIN $seq.U |-> $int:T]",
        "SelectSeq($seq.T, LAMBDA ? : $T:bool)", "SelectSeq($seq.T, Always)",
        "LET Test?(?) == $T:bool IN SelectSeq($seq.T, Test?)",
        "[Append($seq.T, $T) EXCEPT ![1] = LET ? == @ IN $T:T]", "[<<$T, $T>> EXCEPT ![1 + ($int % 2)] = $T]",
    ],
    "pair.T.U": ["[$pair.T.U EXCEPT ![1] = LET ? == @ IN $T:T]", "[$pair.T.U EXCEPT ![2] = $U, ![1] = @]"],
    "rec.T.U": ["[$rec.T.U EXCEPT !.a = $T, !.b = LET ? == @ IN $U:U]", "[$rec.T.U EXCEPT !.a = $T, !.a = @]"],
    "rec.rec.T.U.V": ["[$rec.rec.T.U.V EXCEPT !.a.b = LET ? == @ IN $U:U]"],
    "fun.K.T": ["[$fun.K.T EXCEPT ![$K] = $T]", "[$fun.K.T EXCEPT ![$K] = LET ? == @ IN $T:T]"],
    "fun.int.T": ["$seq.T"],
    "fun.text.T": ["$rec.T.T", "[a |-> $T]", "[c |-> $T, a |-> $T]"],
    "fun.pair.K.L.T": ["[$fun.pair.K.L.T EXCEPT ![$K, $L] = $T]"],
    "fun.K.rec.T.U": ["[$fun.K.rec.T.U EXCEPT ![$K].a = LET ? == @ IN $T:T]"],
    "fun.K.fun.L.T": ["[$fun.K.fun.L.T EXCEPT ![$K][$L] = LET ? == @ IN $T:T]"],
    "tree": ["$node", "$node", "$int"],
    "node": [
        "LET ? == $node IN $node:node", "IF $bool THEN $node ELSE $node", "[$node EXCEPT ![$int % 3] = $tree]",
        "[$node EXCEPT ![$int % 3] = LET ? == @ IN $tree:tree]",
        "LET ? == $node IN IF $bool THEN [? EXCEPT ![$int % 3] = $node:node] ELSE [k? \\in 0 .. 2 |-> $node:node]",
        "LET ? == $node IN [k? \\in 0 .. 2 |-> IF $bool THEN [? EXCEPT ![k?] = $node:tree] ELSE ?]",
        "LET ? == $node IN IF ~yes THEN [? EXCEPT ![1] = $node] ELSE [k? \\in 0 .. 2 |-> [? EXCEPT ![k?] = $tree]]",
    ],
    "step": [
        "$step \\/ $step", "$step /\\ $step", "$bool /\\ $step", "$step /\\ y' <= $int", "$step /\\ ~(y' = $int)",
        "IF $bool THEN $step ELSE $step", "CASE $bool -> $step [] $bool -> $step [] OTHER -> $step",
        "\\E ? \\in $set.T : $T:step", "\\E z? \\in $set.int, ? \\in $set.T : z? > 0 /\\ $T:step",
        "LET ? == $T IN $T:step", "LET Do?(?) == $T:step IN Do?($T) \\/ Do?($T)",
        "LET ? == y' + $int IN $step /\\ ? > $int", "LET Set?(?) == y' = ? IN Set?($int)",
    ],
}  # fmt: skip
ALL_TEMPLATES = [(pattern, template) for pattern, own in {"T": OF_EVERY_VALUE, **OPERATORS}.items() for template in own]
_AFTER_STEP = {"y'": INT}
_OPERAND = re.compile(r"\$(?!Other)([A-Za-z.]+)(?::([A-Za-z.]+))?")


@dataclass(frozen=True)
class Constant:
    """``declared`` is the set in which the prover knows it to be, and ``value`` is what TLC takes for it."""

    kind: Type
    declared: str
    value: values.Value


@dataclass(frozen=True)
class Problem:
    """The action assigns a number to y, and a value of the type ``kind`` to z. Before it, y is 1."""

    action: str
    kind: Type
    constants: dict[str, Constant]


def draw_problems(number: int, seed: int) -> list[Problem]:
    """The templates take turns at the top, so that a rare type has as many problems as a common one."""
    random, problems = Random(seed), []
    while len(problems) < number:
        problem = _draw_problem(random, *ALL_TEMPLATES[len(problems) % len(ALL_TEMPLATES)])
        if len(problem.action) <= MAX_ACTION_LENGTH:
            problems.append(problem)
    return problems


def _draw_problem(random: Random, pattern: str, template: str) -> Problem:
    draw, found = _Draw(random), {}
    kind, depth = draw.instance(_parse(pattern), found), random.choice([1, 1, 1, 2, 2, 3])
    if kind == STEP:
        step, kind = draw.fill(template, found, depth, {"y": INT}), draw.kind(1)
        return Problem(f"{step} /\\ z' = {draw.expression(kind, 1, _AFTER_STEP)}", kind, draw.constants)
    if kind in (TREE, NODE):
        return Problem(f"UNCHANGED y /\\ z' = {draw.fill(template, found, depth, {})}", TREE, draw.constants)
    form = random.choices(["closed", "repeated", "one operand varies"], [1, 2, 3])[0]
    if form == "one operand varies":
        draw.share_of_any = random.choice([0.3, 0.9])
        result = draw.fill(template, found, LAST_DEPTH, {}, varying=random.randrange(len(_OPERAND.findall(template))))
    else:
        result = draw.fill(template, found, depth, {"p": INT} if form == "repeated" else {})
    if form != "closed":  # A symbol that lacks one of its arguments makes these values equal.
        result = f"LET F == [p \\in 0 .. 2 |-> {result}] IN <<<<F[0], F[1], F[2]>>, <<F[0] = F[1], F[1] = F[2]>>>>"
        kind = ("pair", ("seq", kind), ("seq", BOOL))
    return Problem(f"UNCHANGED y /\\ z' = ({result})", kind, draw.constants)


def _parse(text: str) -> Type:
    def read() -> Type:
        word = next(words)
        return (word, *(read() for _ in range(ARITY.get(word, 0))))

    words = iter(text.split("."))
    return read()


def _match(pattern: Type, kind: Type, found: dict[str, Type]) -> bool:
    if pattern[0].isupper():
        return found.setdefault(pattern[0], kind) == kind
    return pattern[0] == kind[0] and all(_match(*parts, found) for parts in zip(pattern[1:], kind[1:], strict=True))


def _templates(table: dict[str, list[str]], kind: Type) -> Iterator[tuple[str, dict[str, Type]]]:
    for pattern, templates in table.items():
        if _match(_parse(pattern), kind, found := {}):
            yield from ((template, found) for template in templates)


class _Draw:
    def __init__(self, random: Random) -> None:
        self.random, self.names = random, 0
        self.share_of_any = random.choice([0, 0.2, 0.5])
        self.constants = {"yes": Constant(BOOL, "BOOLEAN", True)}

    def kind(self, depth: int) -> Type:
        if not depth:
            return self.random.choice([INT, INT, INT, INT, BOOL, TEXT])
        word = self.random.choice(["set", "set", "seq", "seq", "fun", "fun", "pair", "rec"])
        first = [self.kind(self.random.random() < 0.15) for _ in range(ARITY[word] - 1)]
        parts = [*first, self.kind(depth - 1)]
        return (word, *(parts if word == "fun" else self.random.sample(parts, len(parts))))

    def expression(self, kind: Type, depth: int, bound: dict[str, Type], is_dead: bool = False) -> str:
        if kind[0] == "dead":
            return self.expression(kind[1], depth, bound, True)
        if is_dead and kind[0] != "space" and self.random.random() < 0.2:
            kind = self.random.choice([self.kind(1), *bound.values(), *(it.kind for it in self.constants.values())])
        is_value = kind[0] not in ("space", "step", "tree", "node")
        trees = [name for name, own in bound.items() if own == kind and kind in (TREE, NODE)]
        if trees and self.random.random() < 0.5:
            return self.random.choice(trees)
        if depth <= 0 and is_value and (name := self.name(kind, bound, must=depth < LAST_DEPTH)):
            return name
        choices = [*_templates(CONSTRUCTORS, kind)]
        if depth > 0:
            choices = [*self.random.sample(choices, 1), *_templates(OPERATORS, kind)]
            if is_value and self.random.random() < 0.4:
                choices = [*_templates({"T": OF_EVERY_VALUE}, kind)]
        return self.fill(*self.random.choice(choices), depth, bound, is_dead=is_dead)

    def fill(
        self, template: str, found: dict[str, Type], depth: int, bound: dict[str, Type], *, is_dead=False, varying=-1
    ) -> str:
        """Draw the template's operands. The one at the position ``varying`` depends on p."""
        self.names += 1
        name, positions = f"x{self.names}", count()

        def operand(match: re.Match[str]) -> str:
            *of_name, own = (self.instance(_parse(it), found) for it in match.groups() if it)
            inside = {**bound, name: of_name[0]} if of_name else bound
            if next(positions) == varying:
                if own[0] not in ("space", "dead"):
                    return f"{self.constant(('fun', INT, own))}[p]"
                inside = {**inside, "p": INT}
            return self.expression(own, depth - 1 - (depth > 1 and self.random.random() < 0.4), inside, is_dead)

        found = dict(found)
        return f"({_OPERAND.sub(operand, template.replace('?', name))})"

    def instance(self, pattern: Type, found: dict[str, Type]) -> Type:
        if not pattern[0].isupper():
            return (pattern[0], *(self.instance(part, found) for part in pattern[1:]))
        return found.setdefault(pattern[0], self.kind(self.random.choice([0, 0, 0, 0, 1, 1, 2])))

    def name(self, kind: Type, bound: dict[str, Type], must: bool) -> str | None:
        """Return a bound name or a constant, or None if a constructor is to be used."""
        if (names := [name for name, own in bound.items() if own == kind]) and self.random.random() < 0.6:
            return self.random.choice(names)
        if not must and self.random.random() < 0.35:
            return None
        if "p" in bound and self.random.random() < 0.5:
            return f"{self.constant(('fun', INT, kind))}[p]"
        return self.constant(kind)

    def constant(self, kind: Type) -> str:
        if (names := [name for name, it in self.constants.items() if it.kind == kind]) and self.random.random() < 0.6:
            return self.random.choice(names)
        name = f"c{len(self.constants)}"
        self.constants[name] = Constant(kind, self.declared(kind), self.value(kind))
        return name

    def declared(self, kind: Type, must_be_plain: bool = False) -> str:
        """The prover can go through a plain set, which has no records, functions or sets as its elements."""
        word, *parts = kind
        is_plain = word == "pair" or not parts
        if (
            self.random.random() < self.share_of_any
            or (must_be_plain and not is_plain)
            or (word == "fun" and parts[0] not in KEYS)
        ):
            return "Any"
        inner = [self.declared(part, is_plain) for part in parts]
        if word == "fun":
            inner[0] = values.show(frozenset(KEYS[parts[0]]))
        forms = {
            "int": ["Int", "Int", "Int", "(-1 .. 3)", "(Int \\cup STRING)"],
            "bool": ["BOOLEAN"],
            "text": ["STRING", '{{"a", "b"}}'],
            "pair": ["({} \\X {})", "({{<<>>}} \\cup ({} \\X {}))"],
            "set": ["FiniteSubsets({})", "FiniteSubsets({})", "(SUBSET {})"],
            "seq": ["Seq({})"],
            "rec": ["[a : {}, b : {}]"],
            "fun": ["[{} -> {}]"],
        }
        return self.random.choice(forms[word]).format(*inner)

    def value(self, kind: Type) -> values.Value:
        word, *parts = kind
        if not parts:
            return self.random.choice((-1, 0, 1, 1, 2, 2, 3) if kind == INT else KEYS[kind])
        if word in ("set", "seq"):
            items = [self.value(parts[0]) for _ in range(self.random.randint(0, MAX_ITEMS))]
            return frozenset(items) if word == "set" else tuple(items)
        if word == "fun":
            return values.function({key: self.value(parts[1]) for key in KEYS.get(parts[0]) or [self.value(parts[0])]})
        items = [self.value(part) for part in parts]
        return tuple(items) if word == "pair" else values.Fn(dict(zip("ab", items, strict=True)))
