"""Warnings about the changes that no check can decide: another value for a constant, and a change of a check itself."""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator, Sequence

from rallypoint.spec.definitions import Definition
from tools.review.changes import Change

MAX_VALUE_LENGTH = 60
MAX_NAMES_SHOWN = 5
CHECKERS = ("rallypoint/testing/", "rallypoint/cli/review/", "tla/tools/", "tools/")


def list_some(names: Sequence[str]) -> str:
    """Quote the first names, and count the others."""
    others = f" and {len(names) - MAX_NAMES_SHOWN} more" if len(names) > MAX_NAMES_SHOWN else ""
    return ", ".join(f"`{name}`" for name in names[:MAX_NAMES_SHOWN]) + others


def value_warnings(changes: Iterable[Change]) -> Iterator[str]:
    """Name each changed constant and default. Tests must survive the tuning of a value, so they may not notice it."""
    for change in changes:
        before, after = (dict(_values(side)) if side else {} for side in (change.before, change.after))
        for name, new in after.items():
            if (old := before.get(name, new)) != new and max(len(old), len(new)) <= MAX_VALUE_LENGTH:
                own = "" if name == change.name else f"the default of `{name}` in "
                yield f"Another value: {own}`{change.reference}` was `{old}`, and is now `{new}`."


def _values(definition: Definition) -> Iterator[tuple[str, str]]:
    for statement in definition.statements:
        for node in statement.body if isinstance(statement, ast.ClassDef) else [statement]:
            match node:
                case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)) if node.value:
                    yield name, ast.unparse(node.value)
                case ast.FunctionDef(args=arguments):
                    positional = reversed([*arguments.posonlyargs, *arguments.args])
                    pairs = [
                        *zip(positional, reversed(arguments.defaults), strict=False),
                        *zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True),
                    ]
                    yield from ((argument.arg, ast.unparse(value)) for argument, value in pairs if value)


def check_warnings(files: Sequence[str], in_tests: Sequence[Change]) -> Iterator[str]:
    """Name the tests and the checking code that a change edits. They pass whether or not they have become weaker."""
    if removed := [change.reference for change in in_tests if not change.after]:
        yield f"Removed from the tests: {list_some(removed)}."
    edited = [change.reference for change in in_tests if change.before and change.after]
    edited += [file for file in files if file.startswith(CHECKERS) and file.endswith(".py")]
    if edited:
        yield f"These checks have changed. Make sure that they have not become weaker: {list_some(edited)}."
