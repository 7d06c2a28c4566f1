"""Reads TLA+ modules, finds their dependencies, and merges them into one module."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

from rallypoint.model.errors import UnusableError
from rallypoint.tla import SPEC_DIR, find_file


@cache
def uncommented(text: str) -> str:
    return re.sub(r"(?m)\\\*.*|\(\*(?s:.*?)\*\)|^(?:----|====).*", "", text)


@cache
def declared(text: str) -> tuple[str, ...]:
    """Return the constants that a module declares. The text must have no comments."""
    return tuple(re.findall(r"\w+", " ".join(re.findall(r"^CONSTANTS?\b([\w\s,]*?)^(?=\S)", text, re.M))))


@cache
def settable(text: str) -> tuple[str, ...]:
    """Return the names to which a cfg file can give a value: the constants, and definitions that give a default."""
    return (*declared(text), *re.findall(r"^(\w+) == (?:0|FALSE|\{\}) *$", text, re.M))


@cache
def _needed_modules(text: str) -> tuple[str, ...]:
    lists = re.findall(r"(?:EXTENDS|INSTANCE) (\w+(?:, *\w+)*)", uncommented(text))
    return tuple(name.strip() for names in lists for name in names.split(","))


def read_source(file: Path) -> str:
    """Return the text of a module or of a cfg file. Raises UnusableError."""
    try:
        return file.read_text(encoding="utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise UnusableError(f"cannot read the file: {error}", str(file), "provide it as UTF-8 text") from error


def sources(folder: Path, module: str) -> dict[str, str]:
    """Return the texts of a module and its dependencies by name, or {} if the module is missing.

    The dependencies come first. They are the modules in the folder that it extends or instantiates.
    """
    file = find_file(f"{module}.tla", folder)
    if not file.is_file():
        return {}
    text = read_source(file)
    found: dict[str, str] = {}
    for name in _needed_modules(text):
        found |= sources(folder, name)
    return found | {module: text}


def defines(folder: Path, module: str, name: str, generated: Mapping[str, str]) -> bool:
    """Does a module, or one that it extends, define this operator without parameters? ``generated`` has more texts."""
    file = find_file(f"{module}.tla", folder)
    text = uncommented(generated.get(module) or (read_source(file) if file.is_file() else ""))
    extended = re.findall(r"\w+", " ".join(re.findall(r"^EXTENDS (\w+(?:,\s*\w+)*)", text, re.M)))
    is_here = re.search(rf"^{name}\s*==", text, re.M) is not None
    return is_here or any(defines(folder, other, name, generated) for other in extended)


def flattened(module: str, replaced: Mapping[str, str], name: str) -> str:
    """Merge one of our modules and all that it extends into the module ``name``, with operators ``replaced``.

    A cfg file replaces an operator for a whole run of TLC, whereas this lets the instances in one run differ. In both
    cases, ``Ours!Operator`` is the original definition.
    """
    texts = sources(SPEC_DIR, module)
    standard: set[str] = set()
    declarations, assumptions = [], []
    definitions: dict[str, str] = {}
    text = uncommented("".join(texts.values()))
    text = re.sub(r"Ours!(\w+)", lambda use: f"Ours_{use[1]}" if use[1] in replaced else use[1], text)
    for unit, word in re.findall(r"^((?:RECURSIVE .*\n)?(\w+).*\n(?:(?: .*)?\n)*)", text, re.M):
        if word == "EXTENDS":
            standard |= set(re.findall(r"\w+", unit)[1:]) - set(texts)
        elif word.startswith(("CONSTANT", "VARIABLE")):
            declarations.append(unit)
        elif word == "ASSUME":
            assumptions.append(unit)
        elif word != "Ours":
            definitions[word] = unit
    for old, new in replaced.items():
        head = definitions[old].partition("==")[0]
        # Indent by the length of the prefix, so that bulleted lists stay aligned.
        definitions[f"Ours_{old}"] = "Ours_" + definitions[old].replace("\n ", "\n      ")
        definitions[old] = f"{head}== {new}{head.removeprefix(old)}\n"
    uses = {
        word: [used for used in re.findall(r'"[^"]*"|\w+', unit) if used in definitions and used != word]
        for word, unit in definitions.items()
    }
    ordered = [definitions[word] for word in TopologicalSorter(uses).static_order()]
    head = f"---- MODULE {name} ----\nEXTENDS {', '.join(sorted(standard))}\n"
    return "".join([head, *declarations, *ordered, *assumptions, "====\n"])
