"""What the manual shows of a node's machine: the diagram of its phases, and the table of its time limits."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from itertools import pairwise

from rallypoint.model.agent.job.limits import DEFAULT_LIMITS, Limits
from rallypoint.model.agent.job.machine import life
from rallypoint.model.agent.job.machine.phases import Arriving, Errand, Phase, Queuing


def phase_diagram() -> str:
    """Return the phases in Mermaid's notation. Each lists the errands that return to it."""
    lines = ["stateDiagram-v2", f"    [*] --> {Arriving.__name__}"]
    for phase, row in life.TABLE.items():
        if _has_box(phase):
            name = phase.__name__
            if errands := dict.fromkeys(_errands_of(phase)):
                lines.append(f"    {name}: {name} ({', '.join(errands)})")
            lines += [f"    {name} --> {target.__name__}" for target in row.leads_to if _has_box(target)]
    return "\n".join(lines)


def _has_box(phase: type[Phase]) -> bool:
    return phase is Queuing or not issubclass(phase, Errand)


def _errands_of(phase: type[Phase]) -> Iterator[str]:
    for target in life.TABLE[phase].leads_to:
        if not _has_box(target):
            yield target.__name__
            yield from _errands_of(target)


def limits_table() -> str:
    [definition] = ast.parse(inspect.getsource(Limits)).body
    assert isinstance(definition, ast.ClassDef)
    rows = ["| limit | seconds | meaning |", "|---|--:|---|"]
    for statements in pairwise(definition.body):
        match statements:
            case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str(sentence))):
                rows.append(f"| `{name}` | {getattr(DEFAULT_LIMITS, name):g} | {sentence.replace('``', '`')} |")
    return "\n".join(rows)
