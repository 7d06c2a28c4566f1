"""The parts of ``rallypoint check`` that start no job: the proofs, the model, and TLC.

``rallypoint review`` uses them, too, so this module must not import torch, which takes seconds.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence

from rallypoint.cli.check.rows import Checked, Row, checking
from rallypoint.cli.check.summary import MEETING
from rallypoint.cli.shared import spaces
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec.protocols import of_module
from rallypoint.testing.processes.imports import lasting_objects
from rallypoint.tla.tools.graph import Graph, compare
from rallypoint.tla.tools.manifest import Config
from rallypoint.tla.tools.modules import sources
from rallypoint.tla.tools.tlc import state_graphs

MAX_GROWTH = 4  # A bug can make a state space infinite, so a search ends at this multiple of its known size.


def is_refinement(config: Config) -> bool:
    """Does this configuration only check the steps against an abstract module, which has no model in Python?"""
    is_atomic = not {"ImplementsAtomicRegister", "ImplementsAtomicStore"}.isdisjoint(config.properties)
    return is_atomic or "Meeting" in sources(config.spec_dir, config.module)


def why_not_modelled(config: Config) -> str:
    """Say what the model lacks to search this configuration, and where to add it, or return "" if it lacks nothing."""
    reason, file = spaces.left_to_tlc(config), of_module(config.module).spec_file
    if reason.startswith("no predicate"):
        return f"the model has {reason}; add it to {file}"
    return reason and f"the model does not know the {reason}; use Spec, or a formula of tla/tools/twin.py"


def check_proof(name: str) -> Checked:
    from rallypoint.tla.tools import proof

    started = time.monotonic()
    subject = MEETING if name == "meeting" else of_module(proof.PROOFS[name]).title
    try:
        module = proof.load(name)
        with lasting_objects():  # A proof keeps most of its terms to the end.
            obligations = list(proof.prove(module))
    except UnusableError as error:
        what = f"{proof.PROOFS[name]} keeps its properties in every step"
        return Checked([Row("proof", what, "", HARNESS_FAILED, time.monotonic() - started, str(error), subject)])
    what = f"{proof.PROOFS[name]} keeps these properties in every step: {', '.join(proof.promises(module))}"
    detail = "; ".join(dict.fromkeys(one.summary for one in obligations if one.verdict != HOLDS))
    detail += f"; `rallypoint prove {name}` tells more" if detail else ""
    verdict, seconds = proof.overall_verdict(obligations), time.monotonic() - started
    rows = [Row("proof", what, "any number of nodes", verdict, seconds, detail, subject)]
    if name == "meeting":
        what = "Meeting without any one of its conditions breaks one, as it must"
        with checking(MEETING, "proof", what, "2 or 3 nodes") as row:
            row.detail = "; ".join(finding.what for finding in proof.needed() if not finding.good)
        rows.append(row)
    return Checked(rows)


def check_model(configs: Sequence[Config]) -> Checked:
    checked = Checked([])
    for config in configs:
        if reason := why_not_modelled(config):
            checked.rows.append(Row("model", _claim(config), "", NOT_CHECKED, detail=reason, subject=_subject(config)))
            continue
        with checking(_subject(config), "model", _claim(config)) as row:
            found = spaces.explore(config, max_states=config.counts.states and MAX_GROWTH * config.counts.states)
            checked.seen.spaces.append(found)
            row.size, row.detail = f"{found.states:,} states, {found.edges:,} edges", "; ".join(found.surprises())
        checked.rows.append(row)
    return checked


def check_tla(configs: Sequence[Config]) -> Checked:
    """Run TLC on every configuration, two at a time, and compare each complete graph with the model's."""
    checked = Checked([])
    jobs, is_compared = [config.job() for config in configs], list(map(_is_compared, configs))
    for index, result, graph in state_graphs(jobs, min(2, os.cpu_count() or 1), is_compared):
        config = configs[index]
        checked.tools["TLC"] = result.version
        odd = config.surprises(result)
        verdict = HARNESS_FAILED if result.verdict == HARNESS_FAILED else VIOLATED if odd else HOLDS
        size = f"{result.states:,} states, {result.edges:,} edges"
        checked.rows.append(Row("TLC", _claim(config), size, verdict, result.seconds, "; ".join(odd), _subject(config)))
        if is_compared[index]:
            checked.rows.append(_compared(config, graph))
    return checked


def _is_compared(config: Config) -> bool:
    return config.expected.verdict == HOLDS and not is_refinement(config)


def _compared(config: Config, graph: Graph | None) -> Row:
    what = f"{config.name}: the same graph as the model"
    if (reason := why_not_modelled(config)) or graph is None:
        detail = reason or "TLC gave no complete graph"
        return Row("TLC = model", what, "", NOT_CHECKED, detail=detail, subject=_subject(config))
    with checking(
        _subject(config), "TLC = model", what, f"{len(graph.states):,} states, {graph.edges.total():,} edges"
    ) as row:
        row.detail = compare(graph, spaces.graph(config))
    return row


def _subject(config: Config) -> str:
    return of_module(config.module).title


def _claim(config: Config) -> str:
    """Say what the manifest expects of a configuration, whether that is a violation or none."""
    want = config.expected
    if want.verdict == "violated":
        steps = "" if want.steps is None else f", in {want.steps} steps"
        return f"{config.name}: {want.property} is violated{steps}, as it must be"
    invariants = [f"{len(config.invariants)} invariants"] if config.invariants else []
    return f"{config.name}: {', '.join((*invariants, *config.tlc_properties))}"
