"""The stored kill matrix: mistakes that were planted into the model and the specification, and which checks told them.

May live here: reading it, and whether it is still about this code. Must not live here: planting anything
(``benchmarks/mutation.py`` does, and writes the matrix).
"""

from __future__ import annotations

import json
from hashlib import sha256
from typing import Any

from rallypoint.spec.clauses import ROOT

MATRIX = ROOT / "benchmarks" / "results" / "mutation.json"  # in a checkout
PLANTED_INTO = (
    *("model/fair.py", "model/relation.py", "model/etcd/*.py"),
    *("tla/Rendezvous.tla", "tla/RendezvousPyTorch.tla", "tla/RendezvousVariants.tla"),
)


def fingerprint() -> str:
    """Of the sources that mistakes are planted into."""
    files = sorted(file for pattern in PLANTED_INTO for file in ROOT.glob(pattern))
    return sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:16]


def matrix() -> dict[str, Any] | None:
    """What the page shows of it; None if there is none."""
    if not MATRIX.is_file():
        return None
    found: dict[str, Any] = json.loads(MATRIX.read_text(encoding="utf-8"))
    mutants = found["mutants"] = sorted(found["mutants"], key=lambda one: bool(one["told"]))  # survivors first
    sides = dict.fromkeys(one["side"] for one in mutants)
    groups = {side: [one for one in mutants if one["side"] == side] for side in sides}
    return {
        **found,
        "current": found["fingerprint"] == fingerprint(),
        "caught": sum(bool(one["told"]) for one in mutants),
        "unexplained": [one for one in mutants if not one["told"] and not one["reason"]],
        "sides": {
            side: {layer: sum(layer in one["told"] for one in group) for layer in found["layers"]}
            | {"planted": len(group), "caught": sum(bool(one["told"]) for one in group)}
            for side, group in groups.items()
        },
    }
