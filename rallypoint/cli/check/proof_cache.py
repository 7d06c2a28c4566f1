"""Keeps the rows of a proof that holds, in the Python environment, until anything that it depends on changes."""

from __future__ import annotations

import json
import sys
from contextlib import suppress
from dataclasses import asdict, replace
from hashlib import sha256
from pathlib import Path

from rallypoint.cli.check import formal
from rallypoint.cli.check.rows import Checked, Row
from rallypoint.model.verdicts import HOLDS
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.toolchain import find_jar

REUSED = "proved earlier from the same sources"


def prove_unless_unchanged(name: str) -> Checked:
    """Return the cached rows of a proof, or run it if its inputs have changed.

    The cache is written only in a virtual environment. If it cannot be read or written, the proof runs each time.
    """
    file, checksum = Path(sys.prefix, f"rallypoint-proof-{name}.json"), _checksum_of_inputs()
    with suppress(OSError, ValueError, LookupError, TypeError):
        if rows := [Row(**fields) for fields in json.loads(file.read_bytes())[checksum]]:
            return Checked([replace(row, size=f"{row.size}; {REUSED}", seconds=0.0) for row in rows])
    checked = formal.check_proof(name)
    is_lasting = all(row.verdict == HOLDS for row in checked.rows) and checksum == _checksum_of_inputs()
    if is_lasting and sys.prefix != sys.base_prefix:
        with suppress(OSError):
            file.write_text(json.dumps({checksum: list(map(asdict, checked.rows))}), encoding="utf-8")
    return checked


def _checksum_of_inputs() -> str:
    from rallypoint.tla.tools.prover.solver import VERSION

    digest = sha256(f"{VERSION} {find_jar().sha256}".encode())
    for file in sorted([*SPEC_DIR.rglob("*.tla"), *SPEC_DIR.rglob("*.py"), Path(formal.__file__)]):
        if file.is_file():  # An editor's lock file may be a link that leads nowhere.
            digest.update(f"\0{file.name}\0".encode() + file.read_bytes())
    return digest.hexdigest()
