"""Validate one trace of each protocol that a change concerns, as ``rallypoint trace`` does.

The trace is recorded from today's code, by ``traced_run.py`` in a process of its own.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Sequence
from pathlib import Path

from rallypoint.cli.check.rows import Row
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, VIOLATED
from rallypoint.spec.agent.protocols import JOB
from rallypoint.spec.parts import Protocol
from rallypoint.spec.protocols import PROTOCOLS
from rallypoint.spec.sources import ROOT, tla_modules
from tools.review.changes import Change, module_files
from tools.review.drivers import live_protocols
from tools.review.impact import Impact
from tools.review.results import Results

TIMEOUT_S = 600.0


def choose_traces(changes: Sequence[Change], impacts: Sequence[Impact]) -> list[Protocol]:
    """Return the protocols with traces whose model, driver, specification or validation has changed."""
    changed = {change.file for change in changes}
    protocols = {impact.protocol for impact in impacts if impact.python or impact.tla}
    protocols.update(live_protocols(changes, impacts))
    return [it for it in (*PROTOCOLS, JOB) if it in protocols or changed & _validating_files(it)]


def _trace_modules(protocol: Protocol) -> list[str]:
    return [Path(file).stem for file in tla_modules(protocol) if file.endswith("Trace.tla")]


def _validating_files(protocol: Protocol) -> set[str]:
    modules = {file for module in _trace_modules(protocol) for file in module_files(module)}
    shared = "tla/tools/agent/trace_steps.py" if protocol == JOB else "tla/tools/trace.py"
    for_tlc = protocol.path("tla/tools", f"trace_{protocol.name}.py")
    for_model = f"rallypoint/testing/traces/protocol_{protocol.name}.py"
    return {*modules, for_tlc, for_model, shared, protocol.tla_file("Trace")}


def validate_trace(protocol: Protocol, results: Results) -> None:
    """Record a run of the protocol, and add the row that says whether the model and TLC accept it."""
    inputs = results.memory.of_clone(f"trace {protocol.name}")
    row = results.memory.call(inputs, lambda: _record_and_validate(protocol, results), lambda it: it.verdict == HOLDS)
    row.subject = protocol.title
    results.add(row)
    if row.verdict in (HOLDS, VIOLATED):
        results.trace_modules += _trace_modules(protocol)


def _record_and_validate(protocol: Protocol, results: Results) -> Row:
    with results.execution.measured_python() as python:
        command = [*python, "-m", f"{__package__}.traced_run", protocol.name]
        try:
            done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S, check=True)
            row = Row(**json.loads(done.stdout.splitlines()[-1]))
        except subprocess.SubprocessError as error:
            said = error.stderr.strip() if isinstance(error, subprocess.CalledProcessError) else ""
            detail = said.rpartition("\n")[2] or str(error)
            row = Row("trace", f"python {' '.join(command[-3:])}", "", HARNESS_FAILED, detail=detail)
    return row
