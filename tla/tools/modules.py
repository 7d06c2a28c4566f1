"""The texts of TLA+ modules: which ones a module needs, and all of them as one."""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

from rallypoint.model.errors import UnusableError
from rallypoint.tla import SPEC_DIR


@cache
def uncommented(text: str) -> str:
    return re.sub(r"(?m)\\\*.*|\(\*(?s:.*?)\*\)|^(?:----|====).*", "", text)


@cache
def declared(text: str) -> tuple[str, ...]:
    """The constants of a text without comments."""
    return tuple(re.findall(r"\w+", " ".join(re.findall(r"^CONSTANTS?\b([\w\s,]*?)^(?=\S)", text, re.M))))


@cache
def settable(text: str) -> tuple[str, ...]:
    """Return the names to which a cfg file can give a value: the constants, and definitions that give a default."""
    return (*declared(text), *re.findall(r"^(\w+) == (?:0|FALSE) *$", text, re.M))


@cache
def _needed_modules(text: str) -> tuple[str, ...]:
    lists = re.findall(r"(?:EXTENDS|INSTANCE) (\w+(?:, *\w+)*)", uncommented(text))
    return tuple(name.strip() for names in lists for name in names.split(","))


def read_source(file: Path) -> str:
    """Return the text of a module or of a cfg file. Raises UnusableError."""
    try:
        return file.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise UnusableError(f"cannot read the file: {error}", str(file), "provide it as UTF-8 text") from error


def sources(folder: Path, module: str) -> dict[str, str]:
    """Name -> text of a module, after those in the folder that it extends or instantiates; {} if it is not there."""
    file = folder / f"{module}.tla"
    if not file.is_file():
        return {}
    text = read_source(file)
    found: dict[str, str] = {}
    for name in _needed_modules(text):
        found |= sources(folder, name)
    return found | {module: text}


def flattened(module: str, replaced: Mapping[str, str], name: str) -> str:
    """A module of ours with all that it extends as the one module ``name``, in which operators are ``replaced``.

    A cfg file does that for a whole run of TLC; this is for a run with several instances that differ. As there,
    ``Ours!Operator`` is the definition that was replaced.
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
        definitions[f"Ours_{old}"] = "Ours_" + definitions[old].replace("\n ", "\n      ")  # lists stay aligned
        definitions[old] = f"{head}== {new}{head.removeprefix(old)}\n"
    uses = {
        word: [used for used in re.findall(r'"[^"]*"|\w+', unit) if used in definitions and used != word]
        for word, unit in definitions.items()
    }
    ordered = [definitions[word] for word in TopologicalSorter(uses).static_order()]
    head = f"---- MODULE {name} ----\nEXTENDS {', '.join(sorted(standard))}\n"
    return "".join([head, *declarations, *ordered, *assumptions, "====\n"])
