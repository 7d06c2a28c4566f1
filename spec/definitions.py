"""Cut a Python or TLA+ module into its named definitions, so that they can be shown and compared."""

from __future__ import annotations

import ast
import copy
import re
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from rallypoint.tla.tools.modules import uncommented

REST = "(outside any definition)"
"""The name under which a module's imports, declarations and other statements are collected."""

_TLA_HEAD = re.compile(r"(?:LOCAL +)?(\w+) *(?:\([^=]*\)|\[[^=]*\])? *==")
_TLA_COMMENT = re.compile(r"\\\*.*|\(\*(?s:.*?)\*\)")


@dataclass(frozen=True)
class Definition:
    """A function, method, class, constant or TLA+ operator."""

    file: str
    name: str
    """A method's name includes its class, as in ``Rules.watch``."""
    line: int
    text: str
    """Its source, with the comment above it. The text of a class leaves its methods out."""
    statements: Sequence[ast.stmt] = field(default=(), compare=False, repr=False)
    """Its syntax tree, if it is written in Python."""

    @property
    def is_tla(self) -> bool:
        return self.file.endswith(".tla")

    @cached_property
    def meaning(self) -> str:
        """A text that changes with the definition, but not with its comments and docstrings."""
        if self.is_tla:  # The indentation stays, because it delimits the lists of /\ and \/.
            return "\n".join(line.rstrip() for line in uncommented(self.text).splitlines() if line.strip())
        return "\n".join(ast.dump(_WithoutDocstrings().visit(copy.deepcopy(node))) for node in self.statements)

    @cached_property
    def uses(self) -> frozenset[str]:
        """The identifiers that occur in it."""
        if self.is_tla:
            return frozenset(re.findall(r"\w+", re.sub(r'"[^"]*"', "", self.meaning)))
        nodes = [node for statement in self.statements for node in ast.walk(statement)]
        names = {node.id for node in nodes if isinstance(node, ast.Name)}
        return frozenset(names | {node.attr for node in nodes if isinstance(node, ast.Attribute)})


class _WithoutDocstrings(ast.NodeTransformer):
    def visit_Expr(self, node: ast.Expr) -> ast.Expr | None:
        return None if _is_docstring(node) else node


def _is_docstring(node: ast.stmt) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def parse_definitions(file: str, text: str) -> dict[str, Definition]:
    """Return the definitions in the text of a file by their names. Raises SyntaxError if Python cannot parse it."""
    if file.endswith(".tla"):
        found = _tla_definitions(file, text)
    else:
        found = _python_definitions(file, text.splitlines(), ast.parse(text, file).body, "")
    definitions: dict[str, Definition] = {}
    for definition in found:
        first = definitions.setdefault(definition.name, definition)
        if first is not definition:  # A property and its setter share a name, and so does all of REST.
            statements = (*first.statements, *definition.statements)
            definitions[first.name] = Definition(
                file, first.name, first.line, f"{first.text}\n{definition.text}", statements
            )
    return definitions


def _python_definitions(file: str, lines: Sequence[str], body: Sequence[ast.stmt], prefix: str) -> Iterator[Definition]:
    for node in body:
        if isinstance(node, ast.ClassDef):
            name = prefix + node.name
            methods = [child for child in node.body if isinstance(child, ast.FunctionDef | ast.ClassDef)]
            shell = copy.copy(node)
            shell.body = [child for child in node.body if child not in methods]
            of_methods = {number for method in methods for number in _line_numbers(method)}
            text = _python_text(lines, [number for number in _line_numbers(node) if number not in of_methods])
            yield Definition(file, name, node.lineno, text, (shell,))
            yield from _python_definitions(file, lines, methods, f"{name}.")
        elif not _is_docstring(node):
            text = _python_text(lines, _line_numbers(node))
            yield Definition(file, prefix + _python_name(node), node.lineno, text, (node,))


def _python_name(node: ast.stmt) -> str:
    match node:
        case ast.FunctionDef(name=name) | ast.AnnAssign(target=ast.Name(name)) | ast.Assign(targets=[ast.Name(name)]):
            return name
    return REST


def _line_numbers(node: ast.stmt) -> range:
    first = min(part.lineno for part in (node, *getattr(node, "decorator_list", ())))
    return range(first, (node.end_lineno or node.lineno) + 1)


def _python_text(lines: Sequence[str], numbers: Sequence[int]) -> str:
    return textwrap.dedent("\n".join(lines[number - 1] for number in numbers)).rstrip()


def _tla_definitions(file: str, text: str) -> Iterator[Definition]:
    """A definition starts in the first column, and ends before the next line that does."""
    lines = text.splitlines()
    code = _TLA_COMMENT.sub(lambda comment: re.sub(r".", " ", comment[0]), text).splitlines()
    starts = [index for index, line in enumerate(code) if re.match(r"\S", line)]
    for start, following in zip(starts, [*starts[1:], len(code)], strict=True):
        if code[start].startswith(("----", "====")):
            continue
        last = max(index for index in range(start, following) if code[index].strip())
        first = start
        while first > 0 and lines[first - 1].strip() and not code[first - 1].strip():
            first -= 1
        head = _TLA_HEAD.match("\n".join(code[start : last + 1]))
        yield Definition(file, head[1] if head else REST, start + 1, "\n".join(lines[first : last + 1]))
