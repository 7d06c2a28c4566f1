"""The mutants of the live code of the etcd classes, and the probes that tell which examples can notice each of them.

The population is every mutation of ``mutate.py`` in the functions of ``FILES``, except within a message: the arguments
of a log call or a warning, a formatted text in a ``raise``, and the condition of an ``if`` that only logs. Whether the
test executes a line does not matter.

Mutants and probes are compiled in when a file is imported, also by the simulator. No file is changed.
"""

from __future__ import annotations

import ast
import builtins
import hashlib
import operator
from collections.abc import Callable, Collection, Iterator
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import Any

from mutate import Mutant, list_functions, list_mutants, mutate_node

FILES = (
    *(f"core/{name}.py" for name in ("cleanup", "driver", "handler", "identity", "leases", "outage", "rendezvous")),
    "core/retry.py",
    *(f"{folder}/*.py" for folder in ("etcd", "etcd3", "dynamic", "store", "transport")),
    *(f"etcd_{name}.py" for name in ("rendezvous", "rendezvous_backend", "store")),
)
TCPSTORE_FILES = (
    "dynamic/batch.py",
    "dynamic/host.py",
    "dynamic/leader.py",
    "transport/notifier.py",
    "transport/tcpstore.py",
    "transport/tcpstore_server.py",
)
LOG_CALLS = ("logger.", "warnings.warn")
ORDERS = {ast.Lt: "lt", ast.LtE: "le", ast.Gt: "gt", ast.GtE: "ge"}


class LiveCode:
    """The files below ``impl``. A probe is named "FILE:LINE" if it stands before a statement."""

    def __init__(self, impl: Path) -> None:
        self._impl = impl.resolve()
        found = {path.relative_to(impl).as_posix() for pattern in FILES for path in impl.glob(pattern)}
        self.files = sorted(found.difference(TCPSTORE_FILES))
        self.statements: dict[str, str] = {}
        """The function of each statement, by the name of its probe."""
        self.probes: dict[Mutant, str] = {}
        """The population. An example that does not reach a mutant's probe runs as it does without the mutant."""
        for file in self.files:
            definitions = dict(list_functions(self._parse(file)))
            for function, definition in definitions.items():
                self.statements |= {f"{file}:{it.lineno}": f"{file} {function}" for it in _statements(definition)}
            messages = {node for definition in definitions.values() for node in _find_messages(definition)}
            for mutant in list_mutants(file, definitions):
                if (node := list(ast.walk(definitions[mutant.function]))[mutant.at]) not in messages:
                    self.probes[mutant] = _choose_probe(mutant, node)

    def draw(self, size: int, seed: int, excluded: Collection[str] = ()) -> list[Mutant]:
        """Return a random sample. A change of the code replaces only those of its mutants whose names change."""
        mutants = (mutant for mutant in self.probes if mutant.name not in excluded)
        return sorted(mutants, key=lambda mutant: hashlib.sha256(f"{seed} {mutant.name}".encode()).digest())[:size]

    def describe(self, mutant: Mutant) -> str:
        """Return the place and the change in one line."""
        node = _find_node(self._parse(mutant.module), mutant)
        line = node.lineno
        source = (self._impl / mutant.module).read_text(encoding="utf-8").splitlines()[line - 1].strip()
        context = f" in `{source}`" if isinstance(node, ast.Constant) else ""
        return f"impl/{mutant.module}:{line}: {mutate_node(node, mutant.kind)}{context}"

    def plant(self, mutant: Mutant) -> None:
        """Let this process import the mutant from now on."""
        self._change_imports([mutant.module], lambda _, tree: mutate_node(_find_node(tree, mutant), mutant.kind))

    def plant_probes(self, reached: set[str]) -> None:
        """Let the code that this process imports from now on add the name of each probe that it reaches to the set."""

        def compare(probe: str, order: str, left: Any, right: Any) -> Any:
            if left == right:
                reached.add(probe)
            return getattr(operator, order)(left, right)

        def add_probes(file: str, tree: ast.Module) -> None:
            mutants = [it for it, probe in self.probes.items() if it.module == file and probe == it.name]
            _ProbeWriter(file, self.statements, {_find_node(tree, it): it.name for it in mutants}).visit(tree)

        vars(builtins).update(_probe_statement=reached.add, _probe_comparison=compare)
        self._change_imports(self.files, add_probes)

    def _parse(self, file: str) -> ast.Module:
        return ast.parse((self._impl / file).read_text(encoding="utf-8"))

    def _change_imports(self, files: Collection[str], change: Callable[[str, ast.Module], object]) -> None:
        paths, get_original_code = {self._impl / file: file for file in files}, SourceFileLoader.get_code

        def get_code(loader: SourceFileLoader, name: str) -> CodeType | None:
            if (file := paths.get(Path(loader.path).resolve())) is None:
                return get_original_code(loader, name)
            change(file, tree := self._parse(file))
            return compile(ast.fix_missing_locations(tree), loader.path, "exec", dont_inherit=True)

        SourceFileLoader.get_code = get_code  # type: ignore[assignment,method-assign]


class _ProbeWriter(ast.NodeTransformer):
    def __init__(self, file: str, statements: Collection[str], comparisons: dict[ast.AST, str]) -> None:
        self._file, self._statements, self._comparisons = file, statements, comparisons

    def visit(self, node: Any) -> Any:
        self.generic_visit(node)
        if node in self._comparisons:
            names = map(ast.Constant, (self._comparisons[node], ORDERS[type(node.ops[0])]))
            return ast.copy_location(_call("_probe_comparison", *names, node.left, *node.comparators), node)
        if isinstance(node, ast.stmt) and (probe := f"{self._file}:{node.lineno}") in self._statements:
            return [ast.copy_location(ast.Expr(_call("_probe_statement", ast.Constant(probe))), node), node]
        return node


def _call(function: str, *arguments: ast.expr) -> ast.Call:
    return ast.Call(ast.Name(function, ast.Load()), list(arguments), [])


def _find_node(tree: ast.Module, mutant: Mutant) -> Any:
    return list(ast.walk(dict(list_functions(tree))[mutant.function]))[mutant.at]


def _statements(definition: ast.FunctionDef) -> Iterator[ast.stmt]:
    """Yield the statements within a function, without docstrings and ``...``."""
    for node in (node for statement in definition.body for node in ast.walk(statement)):
        if isinstance(node, ast.stmt) and not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
            yield node


def _is_log_call(node: ast.AST) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Call) and ast.unparse(node).startswith(LOG_CALLS)


def _find_messages(definition: ast.FunctionDef) -> Iterator[ast.AST]:
    for node in ast.walk(definition):
        if _is_log_call(node) or (isinstance(node, ast.If) and all(map(_is_log_call, node.body + node.orelse))):
            yield from ast.walk(node)
        elif isinstance(node, ast.Raise):
            yield from (part for text in ast.walk(node) if isinstance(text, ast.JoinedStr) for part in ast.walk(text))


def _choose_probe(mutant: Mutant, node: Any) -> str:
    """``<`` and ``<=`` differ only for equal values, and a skipped ``if`` only if it calls something or is true."""
    if mutant.kind == "comparison" and len(node.ops) == 1 and type(node.ops[0]) in ORDERS:
        return mutant.name
    if mutant.kind == "guard" and not any(isinstance(part, ast.Call | ast.NamedExpr) for part in ast.walk(node.test)):
        return f"{mutant.module}:{node.body[0].lineno}"
    return f"{mutant.module}:{mutant.lines.start}"
