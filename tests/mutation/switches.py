"""Writes many mutants into one copy of the sources, each behind a switch.

The switches are bytes of a file that every process maps. So they also work in real agents, guards and workers, and in
processes that were forked after their imports.
"""

from __future__ import annotations

import ast
import copy
import mmap
import textwrap
from collections.abc import Collection, Sequence
from pathlib import Path

from mutate import KINDS, Mutant, list_functions

# `print.__self__` has the real `__import__`, also in a module that the simulation has loaded.
HEADER = """\
with open({file!r}, "r+b") as _file_of_switches:
    _switches = print.__self__.__import__("mmap").mmap(_file_of_switches.fileno(), 0)
def _is_mutated(number):
    _switches[{count} + number] = _switches[2 * {count} + number] = 1
    return _switches[number]
"""


class Switches:
    """The file has three rows: which mutants are on, which were reached since ``turn_on``, and which ever."""

    def __init__(self, file: Path, count: int) -> None:
        if not file.exists():
            file.write_bytes(bytes(3 * count))
        with file.open("r+b") as opened:
            self._bytes = mmap.mmap(opened.fileno(), 0)
        self._count = count
        self.header = HEADER.format(file=str(file), count=count)
        self.turn_on(())

    def turn_on(self, numbers: Collection[int]) -> None:
        """All others are turned off."""
        self._bytes[: 2 * self._count] = bytes(number in numbers for number in range(2 * self._count))

    def reached(self) -> set[int]:
        return self._read_row(1)

    def ever_reached(self) -> set[int]:
        return self._read_row(2)

    def _read_row(self, row: int) -> set[int]:
        return {number for number in range(self._count) if self._bytes[row * self._count + number]}


def add_switches(source: str, mutants: Sequence[tuple[int, Mutant]], header: str) -> str:
    """Only the mutated functions are rewritten, because some tests look for a text in the sources."""
    tree, lines = ast.parse(source), source.splitlines(keepends=True)
    for name, definition in reversed(dict(list_functions(tree)).items()):
        nodes = list(ast.walk(definition))
        if changes := {nodes[it.at]: (number, it.kind) for number, it in mutants if it.function == name}:
            definition.decorator_list = []
            text = ast.unparse(_Switcher(changes).visit(definition))
            indented = textwrap.indent(f"{text}\n", " " * definition.col_offset)
            lines[definition.lineno - 1 : definition.end_lineno] = [indented]
    futures = (node.lineno for node in tree.body if isinstance(node, ast.ImportFrom) and node.module == "__future__")
    lines.insert(max(futures, default=0), header)
    return "".join(lines)


def _ask_switch(number: int) -> ast.expr:
    return ast.parse(f"_is_mutated({number})", mode="eval").body


class _Switcher(ast.NodeTransformer):
    def __init__(self, changes: dict[ast.AST, tuple[int, str]]) -> None:
        self._changes = changes

    def visit(self, node):
        if isinstance(node, ast.match_case):
            return self._switch_case(node)
        self.generic_visit(node)
        if node not in self._changes:
            return node
        number, kind = self._changes[node]
        switch, mutated = _ask_switch(number), copy.deepcopy(node)
        next(change for name, _, change in KINDS if name == kind)(mutated)
        if kind == "guard":  # A skipped `if` is reached only when its test is true.
            node.test = ast.BoolOp(ast.And(), [node.test, ast.UnaryOp(ast.Not(), switch)])
        elif kind == "branches":
            node.test = ast.IfExp(switch, mutated.test, node.test)
        else:
            return ast.IfExp(switch, mutated, node)
        return node

    def _switch_case(self, case: ast.match_case) -> list[ast.match_case]:
        """A pattern cannot call a switch, so add a mutated copy of the case and select one by ``if`` guards."""
        numbers = {node: self._changes.pop(node)[0] for node in ast.walk(case.pattern) if node in self._changes}
        self.generic_visit(case)
        cases = []
        for constant, number in numbers.items():
            mutated = copy.deepcopy(case, {id(constant): ast.Constant(constant.value + 1)})
            guard, switch = case.guard or ast.Constant(True), _ask_switch(number)
            mutated.guard = ast.BoolOp(ast.And(), [switch, guard])
            case.guard = ast.BoolOp(ast.And(), [ast.UnaryOp(ast.Not(), switch), guard])
            cases.append(mutated)
        return [*cases, case]
