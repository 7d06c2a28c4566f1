"""Find the definitions that differ between a revision in git and the files of today."""

from __future__ import annotations

import ast
import difflib
import io
import os
import re
import subprocess
import tarfile
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from rallypoint.model.errors import UnusableError
from rallypoint.spec.clauses import Clause, definitions_in
from rallypoint.spec.definitions import REST, Definition, parse_definitions
from rallypoint.spec.protocols import of_module
from rallypoint.spec.sources import ROOT
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.modules import sources

GIT_TIMEOUT_S = 60
CONTEXT_LINES = 8
REVIEWED_FOLDERS = ("model/", "spec/", "tla/", "impl/", "rallypoint/")
_WITHOUT_EFFECT_IN_TLA = re.compile(r"\\\*.*|\(\*(?:(?!\(\*)(?s:.))*?\*\)|^-{4,} *$", re.M)
"""Comments and separators. Comments nest in TLA+, so one that lacks its end does not match."""


@dataclass(frozen=True)
class Change:
    """A definition whose meaning has changed. ``before`` is None if it is new, and ``after`` if it is gone."""

    file: str
    name: str
    before: Definition | None
    after: Definition | None

    @property
    def reference(self) -> str:
        """Its name as a clause spells it."""
        return f"{self.file}{'::' if self.file.startswith('tests/') else ':'}{self.name}"

    @property
    def is_declaration(self) -> bool:
        """Is this the fields of a class, or the imports and declarations of a module? Many decisions share those."""
        statements = [node for side in (self.before, self.after) if side for node in side.statements]
        return self.name == REST or any(isinstance(node, ast.ClassDef) for node in statements)

    @property
    def is_tla(self) -> bool:
        return self.file.endswith(".tla")

    def diff(self) -> str:
        before, after = (side.text.splitlines() if side else [] for side in (self.before, self.after))
        lines = list(difflib.unified_diff(before, after, n=CONTEXT_LINES))[3:]  # Skip the header.
        return "\n".join(" ..." if line.startswith("@@") else line for line in lines)


@cache
def module_files(module: str) -> tuple[str, ...]:
    """Return the files of a TLA+ module and of all that it needs, or none if the module is missing."""
    return tuple(of_module(module).path("tla", f"{name}.tla") for name in sources(SPEC_DIR, module))


def module_name(file: str) -> str:
    """Return the name under which a shipped file or folder is imported."""
    path = f"rallypoint/{file.removeprefix('rallypoint/')}"
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


@cache
def shipped_python(root: Path) -> dict[str, str]:
    """Return the text of each shipped Python file."""
    paths = (path for folder in REVIEWED_FOLDERS for path in (root / folder).rglob("*.py"))
    own = (path for path in paths if path.is_file() and path == path.resolve())  # rallypoint/ links to the others.
    return {str(path.relative_to(root)): path.read_text(encoding="utf-8") for path in own}


def _git(*arguments: str, failure: str = "git has failed") -> bytes:
    try:
        done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, timeout=GIT_TIMEOUT_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UnusableError("git cannot be run", str(error), "install git") from error
    if done.returncode:
        where = done.stderr.decode(errors="replace").strip().partition("\n")[0] or f"git {arguments[0]}"
        raise UnusableError(failure, where, "name a commit, branch or tag of this clone, such as main or HEAD~1")
    return done.stdout


def find_base(revision: str) -> str:
    """Return the last commit that HEAD shares with the revision, as a pull request does. Raises UnusableError."""
    if not (ROOT / ".git").exists():
        raise UnusableError("--since needs git's history", str(ROOT), "get rallypoint with `git clone`")
    failure = f"no revision {revision!r} that shares a commit with HEAD"
    return _git("merge-base", "--end-of-options", revision, "HEAD", failure=failure).decode().strip()


def unpack(commit: str, folder: Path) -> None:
    """Write the regular files of a commit into a folder."""
    with tarfile.open(fileobj=io.BytesIO(_git("archive", commit))) as archive:
        for member in archive:
            if member.isfile() and ".." not in Path(member.name).parts and (content := archive.extractfile(member)):
                (folder / member.name).parent.mkdir(parents=True, exist_ok=True)
                (folder / member.name).write_bytes(content.read())


def changed_files(commit: str) -> list[str]:
    """Return the files that differ from a commit, including those that are not committed yet."""
    tracked = _git("diff", "--name-only", "--no-renames", "-z", commit)
    new = _git("ls-files", "--others", "--exclude-standard", "-z")
    return sorted(set((tracked + new).decode(errors="replace").split("\0")) - {""})


def list_files() -> list[str]:
    """Return all files that git does not ignore, and all shipped Python, which runs even if git ignores it."""
    known = os.fsdecode(_git("ls-files", "--cached", "--others", "--exclude-standard", "-z")).split("\0")
    return sorted({*known, *shipped_python(ROOT)})


def find_git_path(name: str) -> Path:
    return ROOT / os.fsdecode(_git("rev-parse", "--git-path", name)).strip()


def changed_scenarios(commit: str) -> str:
    return _git("diff", "--no-color", "--no-ext-diff", commit, "--", "spec/agent/scenarios").decode(errors="replace")


def changed_definitions(files: Sequence[str], old_root: Path, clauses: Sequence[Clause]) -> list[Change]:
    """Return the changes of the shipped code and the specification, and of whatever else a clause names.

    A definition that has only got other comments has not changed, nor has Python that has moved within its folder.
    """
    named = {name for clause in clauses for name in (*clause.code, *clause.tests)}
    changes = [
        change
        for file in files
        if file.endswith((".py", ".tla"))
        for change in _changes_in(file, old_root)
        if file.startswith(REVIEWED_FOLDERS) or change.reference in named
    ]
    removed = Counter(_identity(change.before) for change in changes if change.before and not change.after)
    added = Counter(_identity(change.after) for change in changes if change.after and not change.before)
    moved = removed & added
    return [change for change in changes if _identity(change.before or change.after) not in moved]


def _identity(definition: Definition | None) -> tuple[Path, str, str] | None:
    """Return what a definition keeps when it moves. In TLA+, a move changes the meaning of both modules."""
    if definition is None:
        return None
    file = Path(definition.file)
    return file if definition.is_tla else file.parent, definition.name, definition.meaning


def changes_in_tests(files: Sequence[str], old_root: Path) -> list[Change]:
    """Return the changed definitions below ``tests/``, other than imports."""
    own = (file for file in files if file.startswith("tests/") and file.endswith(".py"))
    changes = (change for file in own for change in _changes_in(file, old_root))
    return [change for change in changes if change.name != REST]


def edited_tests(changes: Sequence[Change]) -> list[str]:
    """Return the tests that are new, or whose own code has changed."""
    in_files = (change for change in changes if change.after and Path(change.file).match("test_*.py"))
    tests = (f"{change.file}::{change.name.partition('.')[0]}" for change in in_files)
    return [test for test in dict.fromkeys(tests) if test.partition("::")[2].startswith(("test", "Test"))]


def _changes_in(file: str, old_root: Path) -> list[Change]:
    old_file = old_root / file
    try:
        old = parse_definitions(file, old_file.read_text(encoding="utf-8")) if old_file.is_file() else {}
        new = definitions_in(file)
    except (SyntaxError, ValueError) as error:
        raise UnusableError(f"{file} cannot be parsed", str(error), "correct the file") from error
    names = sorted({**new, **old}, key=lambda name: name == REST)
    pairs = [Change(file, name, old.get(name), new.get(name)) for name in names]
    changes = [it for it in pairs if not (it.before and it.after and it.before.meaning == it.after.meaning)]
    if changes or not (file.endswith(".tla") and old):
        return changes
    # A module also breaks if its first or last line is wrong, or if a definition moves below its first use.
    before, after = _whole_module(file, old_root), _whole_module(file, ROOT)
    return [] if before.text == after.text else [Change(file, REST, before, after)]


def _whole_module(file: str, root: Path) -> Definition:
    lines = _WITHOUT_EFFECT_IN_TLA.sub("", (root / file).read_text(encoding="utf-8")).splitlines()
    return Definition(file, REST, 1, "\n".join(line.rstrip() for line in lines if line.strip()))
