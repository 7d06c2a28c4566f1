"""Which files of quick tests execute a definition, according to the record of ``python -m tools.record_calls``.

The record has a checksum of each file. Wherever it knows too little, the answer errs towards more tests: a function
that is newer than the record counts as its whole file, and a file that no test has called as its whole folder.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from pathlib import Path

from rallypoint.model.errors import UnusableError
from rallypoint.spec.clauses import definitions_in
from rallypoint.spec.definitions import REST, Definition
from rallypoint.spec.sources import ROOT
from tools.review.calls import is_function
from tools.review.changes import REVIEWED_FOLDERS, Change, module_name, shipped_python

FILE = "tests/calls.json"
RECORD = "python -m tools.record_calls"


def _checksum(file: Path) -> str:
    return f"{zlib.crc32(file.read_bytes()):08x}" if file.is_file() else ""


def to_text(
    root: Path, tests: Sequence[str], sources: Sequence[str], callers: Mapping[tuple[str, str], Set[str]]
) -> str:
    """Return the record. A set of test files is a hexadecimal number, with a bit for each entry of "tests"."""
    bits = {test: 1 << number for number, test in enumerate(tests)}
    groups: dict[str, dict[str, list[str]]] = {file: {} for file in sources}
    for (file, name), found in callers.items():
        groups[file].setdefault(f"{sum(bits[test] for test in found):x}", []).append(name)
    record = {
        "tests": {test: _checksum(root / test) for test in tests},
        "sources": {file: _checksum(root / file) for file in sources},
        "calls": {file: {tests: " ".join(names) for tests, names in found.items()} for file, found in groups.items()},
    }
    return json.dumps(record, indent=0) + "\n"


class CallMap:
    """The record, as far as it fits the files in ``old_root``. Raises UnusableError if it cannot be read."""

    def __init__(self, old_root: Path) -> None:
        try:
            record = json.loads((ROOT / FILE).read_bytes())
            self.tests = list(record["tests"])
            self._checksums: dict[str, str] = record["tests"] | record["sources"]
            self._callers = {
                file: {name: int(tests, 16) for tests, names in groups.items() for name in names.split()}
                for file, groups in record["calls"].items()
            }
        except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            raise UnusableError("no record of the tests' calls", f"{FILE}: {error}", f"run `{RECORD}`") from error
        self.outdated = {
            file
            for file, checksum in self._checksums.items()
            if checksum not in (_checksum(old_root / file), _checksum(ROOT / file))
        }
        """The files that earlier changes have edited or removed since the recording."""

    @property
    def outdated_share(self) -> float:
        return len(self.outdated) / len(self._checksums)

    def tests_of(self, change: Change) -> set[str]:
        """Return the test files that call a changed function, or a function that reads another changed definition."""
        definition = change.after or change.before
        if change.is_tla or definition is None or not change.file.startswith(REVIEWED_FOLDERS):
            return set()
        bits = 0
        for user in _with_users(definition):
            bits |= self._of_definition(user)
        bits = bits or self._of_files([change.file])
        bits = bits or self._of_files(file for file in self._callers if Path(file).parent == Path(change.file).parent)
        return {test for number, test in enumerate(self.tests) if bits >> number & 1}

    def _of_definition(self, definition: Definition) -> int:
        known = self._callers.get(definition.file, {})
        if definition.name in known and definition.file not in self.outdated:
            return known[definition.name]
        return self._of_files([definition.file])

    def _of_files(self, files: Iterable[str]) -> int:
        bits = 0
        for file in files:
            for tests in self._callers.get(file, {}).values():
                bits |= tests
        return bits


def _with_users(definition: Definition) -> list[Definition]:
    """Return a definition, and unless it is a function, all that use it: directly, or through constants and classes."""
    found = [definition]
    for used in found:  # The list grows while it is read.
        if not is_function(used) and used.name != REST:
            found += [user for user in _users(used) if user not in found]
    return found


def _users(used: Definition) -> Iterator[Definition]:
    name = used.name.partition(".")[0]
    package, _, module = module_name(used.file).rpartition(".")
    imports = re.compile(rf"{package}\.{module}\b|from {package} import (\([^)]*|.*)\b{module}\b|import {module}\b")
    for file, text in shipped_python(ROOT).items():
        if name in text and (file == used.file or imports.search(text)):
            yield from (other for other in definitions_in(file).values() if name in other.uses)
