"""Which function of a model calls which, as far as the source text tells."""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path

from rallypoint.spec.clauses import definitions_in
from rallypoint.spec.definitions import REST, Definition

_MACHINES = ("machine", "handler")
"""The names under which a model calls the ``worker.py`` beside it, or a variant of that module."""


def is_function(definition: Definition) -> bool:
    return any(isinstance(statement, ast.FunctionDef) for statement in definition.statements)


def _called(definition: Definition) -> list[ast.expr]:
    nodes = (node for statement in definition.statements for node in ast.walk(statement))
    return [node.func for node in nodes if isinstance(node, ast.Call)]


def called_names(definition: Definition) -> set[str]:
    """Return the plain names that a definition calls."""
    return {name.id for name in _called(definition) if isinstance(name, ast.Name)}


def calls(caller: Definition, function: Definition) -> bool:
    """Return whether a definition calls a function directly. A method is recognised by its name alone."""
    functions, methods = _callees(caller)
    owner, _, name = function.name.rpartition(".")
    return name in methods if owner else function in functions


@cache
def _callees(caller: Definition) -> tuple[set[Definition], set[str]]:
    targets = {name: resolve(caller.file, name) for name in _called(caller)}
    methods = {name.attr for name, target in targets.items() if isinstance(name, ast.Attribute) and target is None}
    return set(filter(None, targets.values())), methods


def resolve(file: str, name: ast.expr) -> Definition | None:
    """Return the definition that ``NAME`` or ``MODULE.NAME`` stands for in a file, or None if it is unknown."""
    match name:
        case ast.Name(plain):
            return _find(file, plain)
        case ast.Attribute(ast.Name(module), attribute) if module in _MACHINES:
            return _find(str(Path(file).with_name("worker.py")), attribute)
        case ast.Attribute(ast.Name(module), attribute) if module in _imports(file):
            return _find("/".join(_imports(file)[module]) + ".py", attribute)
    return None


def _find(file: str, name: str) -> Definition | None:
    if name in _imports(file):
        module, original = _imports(file)[name]
        return _find(f"{module}.py", original)
    return definitions_in(file).get(name)


@cache
def _imports(file: str) -> dict[str, tuple[str, str]]:
    """Return the path of the module and the original name, for each name that a file imports from rallypoint."""
    rest = definitions_in(file).get(REST)
    return {
        alias.asname or alias.name: (node.module.removeprefix("rallypoint.").replace(".", "/"), alias.name)
        for node in (rest.statements if rest else ())
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("rallypoint.")
        for alias in node.names
    }
