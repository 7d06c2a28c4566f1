"""Find the changed lines of a Python file, and decide from a record of execution which of them have run.

An import runs each ``def``, ``lambda`` and constant without trying it out. So these lines count only once the function
has been called, or the constant has been read.

Any other line counts if a part of it has run, and a deletion within a definition if the line beside it has. Deleted
definitions, imports under ``TYPE_CHECKING`` and the empty methods of interfaces have no lines to execute. A function
that has only moved within its folder is no change, and a generated file only has to be up to date.

If lines remain after the checks, a few test files run again, and the Python programs that they start are measured, too.
Without coverage.py, no changed line of Python counts.
"""

from __future__ import annotations

import ast
import difflib
import io
import tokenize
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Set
from types import CodeType

from rallypoint.spec.definitions import REST, parse_definitions

Arc = tuple[int, int]
"""A step from one line to another, as coverage.py records it. A call comes from minus the function's first line."""


class Source:
    """One version of a Python file. Raises SyntaxError if Python cannot compile it."""

    def __init__(self, file: str, text: str) -> None:
        tree = ast.parse(text, file)
        self._definitions = parse_definitions(file, text)
        self._top_level = tree.body
        self._nodes = list(ast.walk(tree))  # A node comes before those that it contains.
        self._statements = {line: node for node in self._nodes if isinstance(node, ast.stmt) for line in _span(node)}
        self._compiled = set(_compiled_lines(compile(tree, file, "exec", dont_inherit=True)))
        self._reads = _find_reads(self._nodes, self._compiled)
        self._code = _without_comments(text)
        overrides = {method for node in self._nodes for method in _possible_overrides(node)}
        for node in (node for node in self._nodes if node not in overrides):
            if isinstance(node, ast.stmt) and _is_declaration(node) and self._starts_its_line(node):
                for line in _span(node):
                    self._code.pop(line, None)

    def _starts_its_line(self, node: ast.stmt) -> bool:
        return _indentation(self._code.get(node.lineno, "")) == node.col_offset

    def code_of(self, name: str) -> dict[int, str]:
        """Return the lines of code of a definition by their numbers. Those of a class leave its methods out."""
        methods = [other for other in self._definitions if other.startswith(f"{name}.")]
        lines = self._lines_of(name).difference(*map(self._lines_of, methods))
        return {line: self._code[line] for line in sorted(lines) if line in self._code}

    def _lines_of(self, name: str) -> set[int]:
        statements = self._definitions[name].statements if name in self._definitions else ()
        return {line for statement in statements for line in _span(statement)}

    def changed_lines(self, name: str, old: Source) -> list[int]:
        """Return the lines in which a definition differs from its old version. A neighbour stands for deleted lines."""
        code = self.code_of(name)
        numbers, before, after = list(code), list(old.code_of(name).values()), list(code.values())
        changed: set[int] = set()
        for kind, old_start, _, start, end in difflib.SequenceMatcher(a=before, b=after, autojunk=False).get_opcodes():
            if kind == "delete" and after:
                has_successor = start < len(after) and _indentation(after[start]) >= _indentation(before[old_start])
                changed.add(numbers[start if has_successor else max(0, start - 1)])
            elif kind != "equal":
                changed.update(numbers[start:end])
        if before and not after:  # The function has lost its body.
            return [self._definitions[name].line] if name != REST else []
        return sorted(changed)

    def constants_in(self, lines: Set[int]) -> set[str]:
        return {name for name, span in _constants(self._top_level) if not lines.isdisjoint(span)}

    def lines_reading(self, constant: str) -> set[int]:
        """Return the lines that may read a constant of another file. Names are matched without types."""
        if constant.isidentifier() and constant in self._definitions:
            return set()
        return {line for name in (constant, f".{constant}") for line in self._reads.get(name, ())}

    def unexecuted(self, lines: Iterable[int], arcs: Set[Arc], elsewhere: Mapping[str, bool]) -> list[int]:
        """Return those of the lines that have not run, according to the arcs of this file.

        ``elsewhere`` has the constants that other files read, and says whether one of those lines has run.
        """
        reached = {line for _, line in arcs}
        unused = set(self._uncalled_lines(arcs))
        unused |= self._unread_lines(reached - unused, elsewhere)
        return [line for line in lines if line in unused or not self._is_reached(line, reached)]

    def _is_reached(self, line: int, reached: Set[int]) -> bool:
        if line in self._compiled:
            return line in reached
        statement = self._statements[line]
        match statement:
            case ast.Global() | ast.Nonlocal() | ast.AnnAssign(value=None):  # These take effect when they are compiled.
                return True
        span = _span(statement)
        if self._code[line].strip() in ("else:", "finally:"):
            span = range(line, span.stop)
        return not reached.isdisjoint(span)

    def _uncalled_lines(self, arcs: Set[Arc]) -> Iterator[int]:
        """Yield the lines of the functions and lambdas that nothing has called."""
        called = {-origin for origin, _ in arcs - {(-1, 1)} if origin < 0}  # The import itself enters line 1.
        for node in self._nodes:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda) and _span(node)[0] not in called:
                yield from _span(node)

    def _unread_lines(self, used: Set[int], elsewhere: Mapping[str, bool]) -> set[int]:
        """Return the lines of the constants that are read only on unused lines, or only for other such constants."""
        names = (name for name in (*self._reads, *elsewhere) if not elsewhere.get(name))
        unread = {name for name in names if used.isdisjoint(self._reads.get(name, ()))}
        lines = {line for name, span in _constants(self._top_level) if name in unread for line in span}
        return lines if used.isdisjoint(lines) else self._unread_lines(used - lines, elsewhere)


def _constants(body: Iterable[ast.stmt], prefix: str = "") -> Iterator[tuple[str, range]]:
    """Yield the name and the lines of each constant. A class's constants and defaults are spelled as in ".name"."""
    for statement in body:
        match statement:
            case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name), value=ast.expr()):
                yield prefix + name, _span(statement)
            case ast.ClassDef():
                yield from _constants(statement.body, ".")


def _find_reads(nodes: Iterable[ast.AST], compiled: Set[int]) -> dict[str, set[int]]:
    """Return the lines that read each name, and each attribute as ".name"."""
    reads = defaultdict(set)
    for node in nodes:
        if isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Load) and node.lineno in compiled:
            reads[node.id if isinstance(node, ast.Name) else f".{node.attr}"].add(node.lineno)
    return reads


def _is_declaration(node: ast.stmt) -> bool:
    """Is this a docstring, or a statement that only a type checker reads?"""
    match node:
        case ast.Expr(value=ast.Constant()) | ast.If(test=ast.Name("TYPE_CHECKING"), orelse=[]):
            return True
        case ast.FunctionDef(body=body):  # This is the method of an interface, or an overload.
            return all(map(_is_declaration, body))
    return False


def _possible_overrides(node: ast.AST) -> list[ast.FunctionDef]:
    """Return the plain methods of a subclass. An empty one is no declaration: it switches off the inherited one."""
    if not isinstance(node, ast.ClassDef) or not node.bases or any("Protocol" in ast.unparse(it) for it in node.bases):
        return []
    return [child for child in node.body if isinstance(child, ast.FunctionDef) and not child.decorator_list]


def _span(node: ast.stmt | ast.expr) -> range:
    first = min(part.lineno for part in (node, *getattr(node, "decorator_list", ())))
    return range(first, (node.end_lineno or node.lineno) + 1)


def _indentation(line: str) -> int:
    return len(line) - len(line.lstrip())


def _compiled_lines(code: CodeType) -> Iterator[int]:
    yield from (line for _, _, line in code.co_lines() if line)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _compiled_lines(constant)


def _without_comments(text: str) -> dict[int, str]:
    lines = dict(enumerate(text.split("\n"), 1))
    for token in tokenize.generate_tokens(io.StringIO(text).readline):
        if token.type == tokenize.COMMENT:
            number, column = token.start
            lines[number] = lines[number][:column]
    return {number: line.rstrip() for number, line in lines.items() if line.strip()}


def format_ranges(lines: Iterable[int]) -> str:
    """Spell ascending numbers as in "3, 7-9"."""
    ranges: list[list[int]] = []
    for line in lines:
        if ranges and ranges[-1][-1] == line - 1:
            ranges[-1][1:] = [line]
        else:
            ranges.append([line])
    return ", ".join("-".join(map(str, ends)) for ends in ranges)
