"""Run the proofs that a change concerns. They take longest, so they run in the background and are reported last."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from multiprocessing.connection import Connection

from rallypoint.cli.check.proof_cache import prove_unless_unchanged
from rallypoint.cli.check.rows import Row
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, NOT_CHECKED
from rallypoint.spec.protocols import MODELLED, of_module
from rallypoint.testing.processes.child import Child, ChildError, spawn
from rallypoint.testing.processes.tree import end_with_parent
from tools.review.changes import Change, module_files
from tools.review.impact import Impact
from tools.review.results import Results

PROOF_TIMEOUT_S = 3600.0


def choose_proofs(changes: Sequence[Change], impacts: Sequence[Impact]) -> dict[str, str]:
    """Return the module of each proof, by its name, whose protocol has changed, or a module that it reads."""
    changed = {change.file for change in changes}
    protocols = {impact.protocol.name for impact in impacts if impact.python or impact.tla}
    chosen = {}
    for name, module in {"meeting": "Meeting", **{it.name: it.module for it in MODELLED}}.items():
        files = module_files(f"{module}Proof")
        if changed & {of_module(module).path("tla", f"{module}Proof.tla"), *files} or (files and name in protocols):
            chosen[name] = f"{module}Proof"
    return chosen


@contextmanager
def proving(proofs: dict[str, str], results: Results) -> Iterator[None]:
    """Run these proofs while the block runs, and add their rows after it, unless a check has failed."""
    if not proofs:
        yield
        return
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "PYTHONSAFEPATH": "1"}
    with closing(spawn(partial(_prove, list(proofs)), 0.0, environment)) as child:
        yield
        for module in () if results.has_failed else proofs.values():
            for row in _receive(child, module):
                results.add(row)
                if row.size:  # Only a proof that the prover could translate has one.
                    results.proofs.append(module)


def _prove(names: Sequence[str], pipe: Connection) -> None:
    end_with_parent()
    for name in names:
        try:
            rows = prove_unless_unchanged(name).rows
        except ImportError as error:
            rows = [Row("proof", name, "", NOT_CHECKED, 0.0, f"{error}; run `pip install z3-solver`", "proofs")]
        pipe.send(rows)


def _receive(child: Child, module: str) -> list[Row]:
    try:
        rows: list[Row] = child.receive(PROOF_TIMEOUT_S)
    except (ChildError, UnusableError) as error:
        return [Row("proof", module, "", HARNESS_FAILED, detail=str(error), subject="proofs")]
    return rows
