"""Finds the decisions that the live code takes from a model, but that no comparison with TLA+ would see.

The comparison covers the states and steps of a model, and what its ``results_of`` returns in each state. So each
function of the model that the live code calls must take part in one of them, or be listed here with a reason.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path

from rallypoint.spec.parts import Protocol
from rallypoint.spec.sources import ROOT

COMPARED = ("initial", "moves", "environment", "leased", "remember", "results_of")
"""The functions of ``system.py`` from which a graph is built."""
OTHER_MACHINES = ("pytorch.py", "variants.py")

NO_RESULTS: Mapping[str, Mapping[str, str]] = {
    "etcd": {"key_to_withdraw": "It only hastens the expiry of a key whose node has gone, which TLA+ allows at once."},
    "etcd3": {
        "watched_prefix": "It selects the keys for `upkeep`, which the model gives all keys.",
        "may_be_revived": "It decides how a node finds out that its lease is lost. TLA+ lets it know at any time.",
    },
    "dynamic": {
        "heartbeats.py": "It decides when a node is found lost. TLA+ allows that at any time after its last heartbeat.",
        "leader.py": "It decides who reads the heartbeats, and when. TLA+ allows any node to find a silent one lost.",
        "leases": "It sets the pace of the heartbeats.",
        **dict.fromkeys(
            ("batch_members", "has_stage_passed", "is_due", "is_overdue", "list_name", "longest_quiet"),
            "It decides when a batch is written, and for whom. TLA+ allows any batch at any time.",
        ),
    },
    "register": {},
    "store": {"find_outdated": "It chooses which of several keys are read again. TLA+ allows any call at any time."},
    "calls": {},
}
"""For each model, the functions and whole files that need no comparison, with the reason."""


def find_uncompared(protocol: Protocol, root: Path = ROOT) -> list[str]:
    """Return a sentence for each function that the live code calls, and that neither a step nor a result depends on."""
    if protocol.name not in NO_RESULTS:
        return []
    files = [it for it in sorted((root / "model" / protocol.name).glob("*.py")) if it.name not in OTHER_MACHINES]
    uses: dict[str, set[str]] = defaultdict(set)
    homes: dict[str, str] = {}
    for file in files:
        for name, node in _definitions(ast.parse(file.read_text(encoding="utf-8"))):
            uses[name] |= set(_names_in(node)) - _local_names(node)
            if isinstance(node, ast.FunctionDef) and file.name not in NO_RESULTS[protocol.name]:
                homes[name] = file.name
    compared = list(COMPARED)
    for name in compared:
        compared += [used for used in uses[name] if used in uses and used not in compared]
    return [
        f"{caller} calls `{name}` of model/{protocol.name}/{homes[name]}, which is not compared with TLA+: return its "
        f"result from `results_of` in model/{protocol.name}/system.py and from ResultsOf in tla/{protocol.module}.tla, "
        "or say in tools/review/compared_results.py why no public call returns it."
        for name, caller in sorted(_calls_of_live_code(root, f"rallypoint.model.{protocol.name}").items())
        if name in homes and name not in compared and name not in NO_RESULTS[protocol.name]
    ]


def _definitions(scope: ast.Module | ast.ClassDef) -> Iterator[tuple[str, ast.AST]]:
    """Yield the functions, methods and tables of a module by their own names."""
    for node in scope.body:
        if isinstance(node, ast.ClassDef):
            yield from _definitions(node)
        elif isinstance(node, ast.FunctionDef):
            yield node.name, node
        elif isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(scope, ast.Module):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            yield from ((name, node) for target in targets for name in _names_in(target))


def _names_in(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Name):
            yield node.id
        elif isinstance(node, ast.Attribute):
            yield node.attr


def _local_names(definition: ast.AST) -> set[str]:
    """Return the parameters and variables of a function, unless it also uses an attribute of the same name."""
    nodes = list(ast.walk(definition))
    bound = {it.id for it in nodes if isinstance(it, ast.Name) and isinstance(it.ctx, ast.Store)}
    bound |= {it.arg for it in nodes if isinstance(it, ast.arg)}
    return bound - {it.attr for it in nodes if isinstance(it, ast.Attribute)}


def _calls_of_live_code(root: Path, package: str) -> dict[str, str]:
    """Map each name that ``impl/`` takes from a package, from one of its modules or from its rules to one such file."""
    found: dict[str, str] = {}
    for file in sorted((root / "impl").rglob("*.py")):
        if package not in (text := file.read_text(encoding="utf-8")):
            continue
        nodes = list(ast.walk(ast.parse(text)))
        imports = (it for it in nodes if isinstance(it, ast.ImportFrom) and f"{it.module}.".startswith(f"{package}."))
        imported = {alias.asname or alias.name: alias.name for node in imports for alias in node.names}
        owners = {*imported, "rules", "_rules"} if imported else set()
        attributes = (it for it in nodes if isinstance(it, ast.Attribute))
        taken = (it.attr for it in attributes if next(_names_in(it.value), "") in owners)
        found |= dict.fromkeys((*imported.values(), *taken), file.relative_to(root).as_posix())
    return found
