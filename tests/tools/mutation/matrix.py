"""The stored kill matrix. It has a record for each mutant, and the date and sources of each protocol's run."""

from __future__ import annotations

import json
from datetime import datetime, timezone
from hashlib import sha256
from pathlib import Path
from typing import Any

from layers import LAYERS, Outcome
from mutate import Mutant
from rich.table import Table
from subjects import SOURCES
from survivors import REASONS
from tla_mutants import TlaMutant

from rallypoint.spec.sources import ROOT

Record = dict[str, Any]
MATRIX = ROOT / "benchmarks/results/mutation.json"


def fingerprint(protocol: str) -> str:
    """Return a checksum of the protocol's sources."""
    files = sorted(file for pattern in SOURCES[protocol] for file in ROOT.glob(pattern))
    return sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:16]


def load(file: Path) -> dict[str, Any]:
    """Read a stored matrix. It may cover only etcd, and lack the total of mutants."""
    found: dict[str, Any] = json.loads(file.read_text(encoding="utf-8"))
    if "protocols" not in found:
        found["protocols"] = {"etcd": {"date": found["date"], "fingerprint": found["fingerprint"], "possible": None}}
        found["mutants"] = [{**one, "protocol": "etcd"} for one in found["mutants"]]
    return found


def record(protocol: str, mutant: Mutant | TlaMutant, outcome: Outcome) -> Record:
    side = "TLA+" if isinstance(mutant, TlaMutant) else mutant.module
    reason = "" if outcome else REASONS.get(mutant.name, "")
    return {"name": mutant.name, "protocol": protocol, "side": side, "told": outcome, "reason": reason}


def stored(file: Path, protocol: str, *, current: bool = True) -> dict[str, Record]:
    """Return the protocol's records by name. With ``current``, there are none unless they are about today's sources."""
    found = load(file) if file.is_file() else {"protocols": {}, "mutants": []}
    if current and found["protocols"].get(protocol, {}).get("fingerprint") != fingerprint(protocol):
        return {}
    return {one["name"]: one for one in found["mutants"] if one["protocol"] == protocol}


def store(file: Path, protocol: str, records: list[Record], *, possible: int, head: dict[str, Any]) -> None:
    """Replace the protocol's records, and keep those of the others. ``possible`` is how many mutants it has in all."""
    before = load(file) if file.is_file() else {"protocols": {}, "mutants": []}
    today = datetime.now(timezone.utc).date().isoformat()
    protocols = before["protocols"] | {
        protocol: {"date": today, "fingerprint": fingerprint(protocol), "possible": possible}
    }
    mutants = [one for one in before["mutants"] if one["protocol"] != protocol] + records
    mutants.sort(key=lambda one: list(SOURCES).index(one["protocol"]))
    fields = {**head, "layers": LAYERS, "protocols": {name: protocols[name] for name in SOURCES if name in protocols}}
    lines = [f"  {json.dumps(name)}: {json.dumps(value)}," for name, value in fields.items()]
    rows = ",\n".join(f"    {json.dumps(one)}" for one in mutants)
    unfinished = file.with_suffix(".part")
    unfinished.write_text("\n".join(["{", *lines, '  "mutants": [', rows, "  ]", "}", ""]), encoding="utf-8")
    unfinished.replace(file)


def summary(protocol: str, records: list[Record]) -> Table:
    """Return a table with a row for each mutated module: how many mutants each layer has killed, and how many live."""
    table = Table("mutated", "mutants", *LAYERS, "killed", "survive", title=f"Kill matrix of {protocol}")
    groups = {side: [one for one in records if one["side"] == side] for side in (one["side"] for one in records)}
    for name, group in {**groups, "all": records}.items():
        by_layer = [sum(layer in one["told"] for one in group) for layer in LAYERS]
        killed = sum(bool(one["told"]) for one in group)
        table.add_row(name, *map(str, (len(group), *by_layer, killed, len(group) - killed)))
    return table
