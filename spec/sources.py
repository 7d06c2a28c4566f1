"""Finds the project's files, and those that the result of a check depends on.

A stored result counts only while their checksum is the same.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator
from functools import cache
from hashlib import sha256
from pathlib import Path

import rallypoint.model
from rallypoint.model.errors import UnusableError
from rallypoint.spec.parts import Protocol
from rallypoint.spec.protocols import of_module
from rallypoint.tla.tools.manifest import Config

ROOT = Path(rallypoint.model.__path__[0]).resolve().parent
"""The folder that holds ``model/``, ``impl/`` and, in a clone, ``tests/``."""
IS_CLONE = (ROOT / "tests").is_dir()


def put_clone_on_path(command: str) -> None:
    """Make ``tools`` importable for this command. Raises UnusableError outside a clone."""
    if not IS_CLONE:
        todo = f"in a git clone, run `make setup`, and then `.venv/bin/{command}`"
        raise UnusableError("this needs a clone of rallypoint", f"this one runs from {ROOT}", todo)
    sys.path.insert(0, str(ROOT))


def tla_modules(protocol: Protocol) -> list[str]:
    """Return the files of a protocol's specification, its main module first."""
    modules = sorted(file.stem for file in ROOT.glob(protocol.tla_file("*")))
    return [protocol.path("tla", f"{module}.tla") for module in modules if of_module(module) == protocol]


@cache
def protocol_files(protocol: Protocol) -> frozenset[str]:
    """Return the files of a protocol's model, properties and specification, with the shared ones that they import."""
    files = [str(file.relative_to(ROOT)) for file in ROOT.glob(f"{protocol.model_folder}/*.py")]
    files += [protocol.spec_file, protocol.path("tla/tools", f"twin_{protocol.name}.py")]
    for file in files:  # The list grows while it is read.
        files += sorted(set(_imported_files(file)) - set(files))
    return frozenset([*files, *tla_modules(protocol)])


def _imported_files(file: str) -> Iterator[str]:
    text = (ROOT / file).read_text(encoding="utf-8")
    pattern = r"^from rallypoint\.((?:model|spec)[\w.]*) import (\([^)]*\)|.*)"
    for module, names in re.findall(pattern, text, re.M):
        path = module.replace(".", "/")
        candidates = [f"{path}.py", f"{path}/__init__.py", *(f"{path}/{name}.py" for name in re.findall(r"\w+", names))]
        yield from (candidate for candidate in candidates if (ROOT / candidate).is_file())


def search_checksum(config: Config) -> str:
    """Return the checksum of all that a search of this configuration depends on, its constants included."""
    text = _protocol_checksum(of_module(config.module)) + config.module + repr(config.without) + config.cfg()
    return sha256(text.encode()).hexdigest()[:16]


@cache
def _protocol_checksum(protocol: Protocol) -> str:
    return checksum_files(ROOT / file for file in protocol_files(protocol))


def checksum_files(files: Iterable[Path]) -> str:
    digest = sha256()
    for file in sorted(files):
        if file.is_file():  # An editor's lock file may be a link that leads nowhere.
            digest.update(f"{file.relative_to(ROOT)}\0".encode() + file.read_bytes())
    return digest.hexdigest()[:16]
