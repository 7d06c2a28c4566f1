"""``rallypoint prove``: prove the specifications' invariants for any number of nodes."""

from __future__ import annotations

import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click
from rich.console import Console

from rallypoint.cli.shared.console import coloured, table, wide_console
from rallypoint.cli.shared.options import FOLDER, json_option, write_json
from rallypoint.cli.shared.progress import activity
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools import proof
from rallypoint.tla.tools.prover import solver


@click.command("prove")
@click.argument("protocol", type=click.Choice(list(proof.PROOFS)), required=False)
@click.option("--spec-dir", type=FOLDER, default=SPEC_DIR, help="Use the modules in a folder of `tlc --write`.")
@json_option
def command(protocol: str | None, spec_dir: Path, json_file: Path | None) -> int:
    """Prove that a protocol keeps its safety properties for any number of nodes and faults. By default, prove all.

    z3 shows that the invariant in NAMEProof.tla holds at first, that each action of NAME.tla keeps it, and that it
    implies the properties. A counterexample is one step from a state that satisfies the invariant. If no run reaches
    that state, the invariant is too weak; otherwise the protocol is wrong. Only the first counterexample of a proof
    is printed, and --json has them all.

    The exit code is 0 only if every obligation is proved. One that exceeds z3's resource limit is "not checked".
    """
    console = wide_console()
    proofs, errors = [], []
    for name in [protocol] if protocol else proof.PROOFS:
        try:
            proofs.append(_run_proof(name, spec_dir, console))
        except UnusableError as error:
            errors.append(error)
            proofs.append(_untranslated(name, error))
    rows = [
        (one["protocol"], ", ".join(one["promises"]), one["obligations"], coloured(one["verdict"]), one["seconds"])
        for one in proofs
    ]
    title = f"for any number of nodes and of faults (z3 {solver.VERSION})"
    console.print(table(title, ("protocol", "properties", "obligations", "verdict", "seconds"), rows))
    holds = all(one["verdict"] == HOLDS for one in proofs)
    write_json(json_file, {"holds": holds, "tools": {"z3": solver.VERSION}, "proofs": proofs})
    if errors:
        raise errors[0]
    return 0 if holds else 1


def _untranslated(name: str, error: UnusableError) -> dict[str, Any]:
    """Return the result of a proof whose modules cannot be read."""
    return {
        "protocol": name,
        "promises": [],
        "obligations": 0,
        "verdict": HARNESS_FAILED,
        "seconds": 0.0,
        "failures": [],
        "error": str(error),
    }


def _run_proof(name: str, folder: Path, console: Console) -> dict[str, Any]:
    """Show the progress, and each failure as soon as it is found."""
    started, obligations = time.monotonic(), list[proof.Obligation]()
    console.print(f"proving: {name} ({proof.PROOFS[name]}Proof.tla)")
    with activity(f"{name}: parsing", console) as show:
        module = proof.load(name, folder)
        for one in proof.prove(module):
            if one.verdict != HOLDS and one not in obligations:
                console.print(coloured(one.verdict, f"{one.verdict}: {one.summary}"), soft_wrap=True)
                if one.counterexample and not any(earlier.counterexample for earlier in obligations):
                    console.print(one.counterexample, soft_wrap=True)
            obligations.append(one)
            show(f"{name}: {len(obligations)} obligations; {one.action}, {one.conjunct}")
    return {
        "protocol": name,
        "promises": proof.promises(module),
        "obligations": len(obligations),
        "verdict": proof.overall_verdict(obligations),
        "seconds": time.monotonic() - started,
        "failures": [asdict(one) for one in dict.fromkeys(obligations) if one.verdict != HOLDS],
    }
