"""The stored kill matrix: the mutants of the model and the specification, and the checks that killed each.

This module reads it, and tells whether it is still about this code. ``benchmarks/mutation.py`` writes it.
"""

from __future__ import annotations

import json
from hashlib import sha256
from pathlib import Path
from typing import Any

from rallypoint.spec.clauses import ROOT

MATRIX = ROOT / "benchmarks" / "results" / "mutation.json"  # Only a checkout has this file.
PLANTED_INTO = (
    *("model/fair.py", "model/relation.py", "model/etcd/*.py"),
    *("tla/Rendezvous.tla", "tla/RendezvousPyTorch.tla", "tla/RendezvousVariants.tla"),
)
SOURCES = {
    "etcd": PLANTED_INTO,
    "etcd3": ("model/etcd3/*.py", "tla/Rendezvous3.tla"),
    "dynamic": ("model/dynamic/*.py", "tla/Dynamic.tla", "tla/DynamicBatch.tla", "tla/DynamicPyTorch.tla"),
    "job": ("model/core/*.py", "model/agent/job/*.py", "tla/agent/Job.tla"),
}
"""The model and the specification of each protocol. What the models share is mutated with etcd or with the job."""


def fingerprint(protocol: str = "etcd") -> str:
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


def matrix() -> dict[str, Any] | None:
    """Return what the page shows of the stored matrix, or None if there is none."""
    if not MATRIX.is_file():
        return None
    found = load(MATRIX)
    mutants = found["mutants"]
    for name, part in found["protocols"].items():
        part["planted"] = sum(one["protocol"] == name for one in mutants)
        part["current"] = part["fingerprint"] == fingerprint(name)
    sides = dict.fromkeys(one["side"] for one in mutants)
    groups = {side: [one for one in mutants if one["side"] == side] for side in sides}
    layers = [layer for layer in found["layers"] if any(layer in one["told"] for one in mutants)]
    return {
        **found,
        "date": max(part["date"] for part in found["protocols"].values()),
        "current": all(part["current"] for part in found["protocols"].values()),
        "layers": layers,
        "mutants": sorted(mutants, key=lambda one: bool(one["told"])),  # Surviving mutants come first.
        "caught": sum(bool(one["told"]) for one in mutants),
        "unexplained": [one for one in mutants if not one["told"] and not one["reason"]],
        "sides": {
            side: {layer: sum(layer in one["told"] for one in group) for layer in layers}
            | {"planted": len(group), "caught": sum(bool(one["told"]) for one in group)}
            for side, group in groups.items()
        },
    }
