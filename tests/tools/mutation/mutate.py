"""Lists and plants single mutations of the source in model/.

A mutant is named ``module.function kind n``, such as "etcd3.worker.notice and-or 1". It is numbered within its
function, so changes elsewhere do not affect its name. Only the bodies of functions and methods are mutated.
"""

from __future__ import annotations
import __future__

import ast
import inspect
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, reduce
from importlib import import_module
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

OPPOSITE: dict[type[ast.cmpop], type[ast.cmpop]] = {
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
    ast.Lt: ast.LtE,
    ast.LtE: ast.Lt,
    ast.Gt: ast.GtE,
    ast.GtE: ast.Gt,
    ast.In: ast.NotIn,
    ast.NotIn: ast.In,
    ast.Is: ast.IsNot,
    ast.IsNot: ast.Is,
}


@dataclass(frozen=True)
class Mutant:
    """One change of one function. ``module`` is below ``rallypoint.model``, or a file in ``live_code.py``.

    ``at`` is the changed node's place in ``ast.walk`` of the function, and ``lines`` are those of its statement.
    """

    module: str
    function: str
    kind: str
    number: int
    at: int = 0
    lines: range = range(0)

    @property
    def name(self) -> str:
        return f"{self.module}.{self.function} {self.kind} {self.number}"


def _negated(test: ast.expr) -> ast.expr:
    return ast.UnaryOp(ast.Not(), test)


def _compare(node: ast.Compare) -> None:
    node.ops[0] = OPPOSITE[type(node.ops[0])]()


def _bool_op(node: ast.BoolOp) -> None:
    node.op = ast.Or() if isinstance(node.op, ast.And) else ast.And()


def _not(node: ast.UnaryOp) -> None:
    node.operand = _negated(node.operand)


def _add(node: ast.BinOp) -> None:
    node.op = ast.Sub() if isinstance(node.op, ast.Add) else ast.Add()


def _constant(node: ast.Constant) -> None:
    node.value = not node.value if isinstance(node.value, bool) else node.value + 1  # type: ignore[operator]


def _swapped(node: ast.If | ast.IfExp) -> None:
    node.test = _negated(node.test)


def _dropped(node: ast.If) -> None:
    node.test = ast.Constant(False)


KINDS: tuple[tuple[str, Callable[[ast.AST], bool], Callable[..., None]], ...] = (
    ("comparison", lambda n: isinstance(n, ast.Compare) and type(n.ops[0]) in OPPOSITE, _compare),
    ("and-or", lambda n: isinstance(n, ast.BoolOp), _bool_op),
    ("not", lambda n: isinstance(n, ast.UnaryOp) and isinstance(n.op, ast.Not), _not),
    ("plus-minus", lambda n: isinstance(n, ast.BinOp) and isinstance(n.op, ast.Add | ast.Sub), _add),
    ("constant", lambda n: isinstance(n, ast.Constant) and isinstance(n.value, bool | int), _constant),
    ("branches", lambda n: isinstance(n, ast.IfExp) or (isinstance(n, ast.If) and bool(n.orelse)), _swapped),
    ("guard", lambda n: isinstance(n, ast.If) and not n.orelse, _dropped),
)


def list_functions(tree: ast.AST, prefix: str = "") -> Iterator[tuple[str, ast.FunctionDef]]:
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.FunctionDef):
            yield prefix + node.name, node
        elif isinstance(node, ast.ClassDef):
            yield from list_functions(node, f"{node.name}.")


def _import(module: str) -> ModuleType:
    return import_module(f"rallypoint.model.{module}")


def file_of(module: str) -> str:
    return inspect.getfile(_import(module))


@cache
def _definitions(module: str) -> dict[str, ast.FunctionDef]:
    return dict(list_functions(ast.parse(Path(file_of(module)).read_text(encoding="utf-8"))))


def candidates(module: str) -> list[Mutant]:
    """Return every mutation of every function of the module, in the order of the source."""
    return list_mutants(module, _definitions(module))


def list_mutants(module: str, definitions: Mapping[str, ast.FunctionDef]) -> list[Mutant]:
    found = []
    for function, definition in definitions.items():
        places = {node: at for at, node in enumerate(ast.walk(definition))}
        lines = {  # The walk is breadth first, so the innermost statement comes last.
            node: range(statement.lineno, (statement.end_lineno or 0) + 1)
            for statement in places
            if isinstance(statement, ast.stmt)
            for node in ast.walk(statement)
        }
        numbers: Counter[str] = Counter()
        for node in (node for statement in definition.body for node in ast.walk(statement)):
            for kind in (kind for kind, fits, _ in KINDS if fits(node)):
                numbers[kind] += 1
                found.append(Mutant(module, function, kind, numbers[kind], places[node], lines[node]))
    return found


def _mutated(mutant: Mutant) -> tuple[ast.FunctionDef, str]:
    """Return the changed function, and the change as text."""
    definition = ast.parse(ast.unparse(_definitions(mutant.module)[mutant.function])).body[0]
    assert isinstance(definition, ast.FunctionDef)
    return definition, mutate_node(list(ast.walk(definition))[mutant.at], mutant.kind)


def mutate_node(node: ast.AST, kind: str) -> str:
    """Change the node in place, and return the change as text."""
    before = ast.unparse(getattr(node, "test", node))
    next(change for name, _, change in KINDS if name == kind)(node)
    return f"{before} -> {ast.unparse(getattr(node, 'test', node))}"


def describe(mutant: Mutant) -> str:
    return f"line {mutant.lines.start}: {_mutated(mutant)[1]}"


def compiled(mutant: Mutant) -> CodeType:
    """Return the code of the changed function."""
    return _compile(mutant, _mutated(mutant)[0])


def _compile(mutant: Mutant, definition: ast.FunctionDef) -> CodeType:
    """A method is compiled in a class, because it may call ``super``."""
    tree = ast.parse("class Owner: pass")
    owner = tree.body[0]
    assert isinstance(owner, ast.ClassDef)
    (owner if "." in mutant.function else tree).body = [definition]
    code = compile(ast.fix_missing_locations(tree), mutant.name, "exec", flags=__future__.annotations.compiler_flag)
    for name in ("Owner", definition.name)["." not in mutant.function :]:
        code = next(inner for inner in code.co_consts if isinstance(inner, CodeType) and inner.co_name == name)
    return code


def plant(mutant: Mutant) -> None:
    """Replace the function's code, for all that have imported it. It is not undone, so call it in a child process."""
    function_of(mutant, _import(mutant.module)).__code__ = compiled(mutant)


def function_of(mutant: Mutant, module: ModuleType) -> Any:
    """Return the plain function that the mutant changes, without its decorators."""
    function = reduce(getattr, mutant.function.split("."), module)
    function = getattr(function, "fget", None) or getattr(function, "func", function)
    return inspect.unwrap(getattr(function, "__func__", function))
