"""``rallypoint prove``: prove the specifications' invariants for any number of nodes."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.table import Table

from rallypoint.cli.shared.console import coloured, table, wide_console
from rallypoint.cli.shared.options import FOLDER, json_option, write_json
from rallypoint.cli.shared.progress import activity
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools import proof
from rallypoint.tla.tools.prover import solver


@click.command("prove")
@click.argument("protocol", type=click.Choice(list(proof.PROOFS)), required=False)
@click.option("--spec-dir", type=FOLDER, default=SPEC_DIR, help="Use the modules in a folder of `tlc --write`.")
@click.option("--cvc5", "with_cvc5", is_flag=True, help="Let cvc5 prove each obligation again. Needs the extra cvc5.")
@json_option
def command(protocol: str | None, spec_dir: Path, with_cvc5: bool, json_file: Path | None) -> int:
    """Prove that a protocol keeps its safety properties for any number of nodes and faults. By default, prove all.

    z3 shows that the invariant in NAMEProof.tla holds at first, that each action of NAME.tla keeps it, and that it
    implies the properties. A counterexample is one step from a state that satisfies the invariant. If no run reaches
    that state, the invariant is too weak; otherwise the protocol is wrong. Only the first counterexample of a proof
    is printed, and --json has them all.

    The exit code is 0 only if every obligation is proved. One that exceeds z3's resource limit is "not checked".
    A proof also fails unless z3 finds constants and a first state that satisfy Given, Init, and each ASSUME
    that can be translated. The proof itself uses no ASSUME.
    With --cvc5, a counterexample of cvc5 fails the proof, too. What cvc5 gives up counts as proved by z3 alone.
    """
    tools, second_solver = {"z3": solver.VERSION}, None
    if with_cvc5:
        tools["cvc5"], second_solver = _load_cvc5()
    console = wide_console()
    proofs, errors = [], []
    for name in [protocol] if protocol else proof.PROOFS:
        try:
            proofs.append(_run_proof(name, spec_dir, second_solver, console))
        except UnusableError as error:
            errors.append(error)
            proofs.append(_untranslated(name, error))
    console.print(_table(proofs, tools))
    if alone := sum(len(one.get("not_proved_by_cvc5", ())) for one in proofs):
        console.print(f"cvc5 gave up on {alone} obligations, which are proved by z3 alone; --json names them")
    holds = all(one["verdict"] == HOLDS for one in proofs)
    write_json(json_file, {"holds": holds, "tools": tools, "proofs": proofs})
    if errors:
        raise errors[0]
    return 0 if holds else 1


def _load_cvc5() -> tuple[str, proof.Solver]:
    """Return the version of cvc5, and the function that asks it."""
    try:
        from rallypoint.tla.tools.prover import second_solver
    except ImportError as error:
        raise UnusableError(f"cvc5 cannot be loaded: {error}", "--cvc5", "pip install '.[cvc5]' in a clone") from error
    return second_solver.VERSION, second_solver.ask


def _table(proofs: Sequence[dict[str, Any]], tools: dict[str, str]) -> Table:
    heads = ["protocol", "properties", "obligations", "verdict", "seconds"]
    rows = [
        [one["protocol"], ", ".join(one["promises"]), one["obligations"], coloured(one["verdict"]), one["seconds"]]
        for one in proofs
    ]
    caption = None
    if "cvc5" in tools:
        heads.append("proved by both")
        for row, one in zip(rows, proofs, strict=True):
            row.append("" if "error" in one else f"{one['proved_by_both']} of {one['need_a_solver']}")
        caption = "The last column leaves out the obligations that are trivial, and need no solver."
    versions = ", ".join(f"{name} {version}" for name, version in tools.items())
    result = table(f"for any number of nodes and of faults ({versions})", heads, rows)
    result.caption, result.caption_justify = caption, "left"
    return result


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


def _run_proof(name: str, folder: Path, second_solver: proof.Solver | None, console: Console) -> dict[str, Any]:
    """Show the progress, and each failure as soon as it is found."""
    started, obligations = time.monotonic(), list[proof.Obligation]()
    console.print(f"proving: {name} ({proof.PROOFS[name]}Proof.tla)")
    with activity(f"{name}: parsing") as show:
        module = proof.load(name, folder)
        for one in proof.prove(module, second_solver=second_solver):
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
        **(_count_second_verdicts(obligations) if second_solver else {}),
    }


def _count_second_verdicts(obligations: Sequence[proof.Obligation]) -> dict[str, Any]:
    return {
        "need_a_solver": sum(one.verdict != HOLDS or bool(one.second_verdict) for one in obligations),
        "proved_by_both": sum(one.second_verdict == HOLDS for one in obligations),
        "not_proved_by_cvc5": [
            {"action": one.action, "conjunct": one.conjunct} for one in obligations if one.second_verdict == NOT_CHECKED
        ],
    }
