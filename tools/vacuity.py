"""``python -m tools.vacuity [PROTOCOL...]`` shows that no property holds vacuously.

For each case of each premise, TLC must reach a state or a step in a configuration that checks the property, must hold,
and is not long. No configuration that must hold may check an invariant which cannot be false in its module.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from rallypoint.model.errors import UnusableError
from rallypoint.spec.parts import Protocol
from rallypoint.spec.protocols import MODELLED, of_module
from rallypoint.tla import find_files
from rallypoint.tla.tools import tlc
from rallypoint.tla.tools.manifest import Config, load_manifest
from rallypoint.tla.tools.tables import read

from .formulas import Module
from .premises import Case, Premises, can_be_true

WITNESSES = Path(__file__).with_name("witnesses.toml")
_START_STATES = 5000  # TLC visits about this many states in the time that it needs to start.
_HEADING = """\
# The configurations that `python -m tools.vacuity` searches first, because together they reach all cases.
# That command rewrites this file. If it is out of date, the check only takes longer.
"""
_OBSERVER = r"""---- MODULE Observer ----
EXTENDS {module}, TLC
{definitions}
ASSUME \A caseNumber \in {{{numbers}}} : TLCSet(caseNumber, FALSE)
NoteCase(caseNumber) == TLCSet(caseNumber, TRUE) /\ PrintT(ToString(caseNumber))
StepsAreNoted == [][
    /\ TRUE
{notes_of_steps}
    ]_vars
SomeCaseIsMissing ==
{notes}
    /\ \E caseNumber \in {{{wanted}}} : ~TLCGet(caseNumber)
====
"""


@dataclass(frozen=True)
class Obligation:
    """One case of a property, with the names of the configurations that may reach it."""

    property: str
    case: Case
    configs: frozenset[str]


@dataclass(frozen=True)
class Report:
    """``reached`` has the configuration for each case, and ``problems`` a sentence for each vacuous verdict."""

    properties: int
    reached: Mapping[Obligation, str]
    problems: Sequence[str]

    @property
    def witnesses(self) -> list[str]:
        return sorted(set(self.reached.values()))


def check(protocol: Protocol, configs: Sequence[Config], first: Collection[str] = ()) -> Report:
    """Check the properties of a protocol in its configurations, of which those in ``first`` are searched first.

    Raises UnusableError if SANY or TLC fails.
    """
    holding = [it for it in configs if of_module(it.module) == protocol and it.expected.verdict == "holds"]
    names = dict.fromkeys([*protocol.properties.INVARIANTS, *protocol.action_properties, *protocol.properties.LIVENESS])
    names |= dict.fromkeys(name for it in holding if it.module == protocol.module for name in _checked(it))
    problems = list(_find_unfalsifiable(holding))
    premises: dict[str, Premises] = {}
    obligations = []
    for name in names:
        if not (able := _able_to_test(name, protocol, holding)):
            problems.append(f"{name} is checked by no configuration that must hold and is not long: add one.")
            continue
        module = able[0].module
        premises.setdefault(module, Premises(_parse(able[0].spec_dir, module), able[0].replaced))
        obligations += [Obligation(name, it, frozenset(c.name for c in able)) for it in premises[module].cases(name)]
    searches: list[tuple[Config, set[Obligation]]] = []
    missing = set(obligations)
    for config in sorted(holding, key=lambda it: (it.name not in first, it.counts.states or 0)):
        own = [obligation for obligation in obligations if config.name in obligation.configs]
        if missing.intersection(own):
            searches.append((config, _search(config, premises[config.module], own, missing)))
            missing -= searches[-1][1]
    problems += [
        f"{it.property} is never put to the test where {it.case}. Add a configuration that checks it and gets there, "
        "or remove a case that cannot occur."
        for it in obligations
        if it in missing
    ]
    witnesses = _choose_witnesses(searches)
    return Report(len(names), {it: witnesses[it] for it in obligations if it not in missing}, problems)


@cache
def _parse(folder: Path, module: str) -> Module:
    return Module(folder, module)


def _checked(config: Config) -> tuple[str, ...]:
    return (*config.safety, *config.properties)


def _able_to_test(name: str, protocol: Protocol, holding: Sequence[Config]) -> list[Config]:
    """Return the configurations that count for a property. PyTorch's nodes count only if ours alone never check it."""
    checking = [it for it in holding if name in _checked(it)]
    ours = [it for it in checking if it.module == protocol.module and not it.replaced]
    return [it for it in ours or checking if it.time != "long" and it.module == (ours or checking)[0].module]


def _find_unfalsifiable(holding: Sequence[Config]) -> Iterator[str]:
    """Yield a sentence for each invariant that only forbids strings which its specification never assigns."""
    checking: dict[tuple[str, str], list[str]] = {}
    assigned: dict[tuple[str, ...], set[str]] = {}
    for config in (it for it in holding if it.invariants):
        module = _parse(config.spec_dir, config.module)
        key = (config.module, config.specification, *config.replaced.values())
        if key not in assigned:
            assigned[key] = module.strings(key[1:])
        values = [*config.constants.values()]
        given = {it for value in values for it in (value if isinstance(value, list) else [value])}
        for name in config.invariants:
            if not can_be_true(~module.formula(name), assigned[key] | given):
                checking.setdefault((name, config.module), []).append(config.name)
    for (name, where), configs in checking.items():
        others = f" and {len(configs) - 1} more" if len(configs) > 1 else ""
        yield f"{name} cannot be false in {where}.tla: remove it from the invariants of {configs[0]}{others}."


def _search(
    config: Config, premises: Premises, obligations: Sequence[Obligation], missing: Collection[Obligation]
) -> set[Obligation]:
    """Return the obligations that TLC reaches in a configuration. It stops once it has reached all missing ones."""
    numbered = dict(enumerate(obligations, 1))
    definitions = [*premises.definitions, *(f"IsCase{k} == {it.case.condition}" for k, it in numbered.items())]
    notes: dict[bool, list[str]] = {False: [], True: []}
    for k, it in numbered.items():
        notes[it.property in config.action_properties].append(f"    /\\ ~TLCGet({k}) /\\ IsCase{k} => NoteCase({k})")
    text = _OBSERVER.format(
        module=config.module,
        definitions="\n".join(definitions),
        numbers=", ".join(map(str, numbered)),
        notes="\n".join(notes[False]),
        notes_of_steps="\n".join(notes[True]),
        wanted=", ".join(str(k) for k, it in numbered.items() if it in missing),
    )
    with tempfile.TemporaryDirectory(prefix="rallypoint-vacuity-") as name:
        folder = Path(name)
        for file in find_files("*.tla", config.spec_dir):
            shutil.copy(file, folder)
        (folder / "Observer.tla").write_text(text, encoding="utf-8")
        observing = replace(
            config,
            spec_dir=folder,
            module="Observer",
            invariants=("SomeCaseIsMissing",),
            action_properties=("StepsAreNoted",),
            properties=(),
            refines="",
        )
        result = tlc.run(replace(observing.job(), coverage=False, deadlock=False))
    if result.verdict == "harness failed":
        todo = f"see whether `rallypoint tlc {config.name}` works"
        raise UnusableError(f"TLC cannot evaluate the premises: {result.reason}", config.name, todo)
    return {it for k, it in numbered.items() if str(k) in result.printed}


def _choose_witnesses(searches: Sequence[tuple[Config, set[Obligation]]]) -> dict[Obligation, str]:
    """Return a configuration for each obligation that was reached. Few and small ones are preferred."""
    chosen: dict[Obligation, str] = {}

    def gain(search: tuple[Config, set[Obligation]]) -> float:
        config, reached = search
        return len(reached - chosen.keys()) / (_START_STATES + (config.counts.states or 0))

    while any(map(gain, searches)):
        config, reached = max(searches, key=gain)
        chosen = dict.fromkeys(reached, config.name) | chosen
    return chosen


def main(arguments: Sequence[str] | None = None) -> int:
    protocols = {protocol.name: protocol for protocol in MODELLED}
    parser = argparse.ArgumentParser(prog="python -m tools.vacuity", description=(__doc__ or "").replace("``", "`"))
    parser.add_argument("names", nargs="*", metavar="PROTOCOL", help=f"{', '.join(protocols)}; the default is all")
    parser.add_argument("--cases", action="store_true", help="list each case with a configuration that reaches it")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.names if name not in protocols]:
        parser.error(f"no protocol {unknown[0]!r}: choose from {', '.join(protocols)}")
    has_failed = False
    try:
        witnesses = dict(read(WITNESSES))
        for name in options.names or protocols:
            report = check(protocols[name], load_manifest(), witnesses.get(name, ()))
            witnesses[name] = report.witnesses
            for obligation, config in report.reached.items() if options.cases else ():
                print(f"{obligation.property} in {config}: {obligation.case}")
            cases = f"{len(report.reached)} cases of {report.properties} properties"
            print(*report.problems, f"{name}: {cases} are reached in {', '.join(report.witnesses)}", sep="\n")
            has_failed |= bool(report.problems)
    except UnusableError as error:
        print(f"tools.vacuity: {error}", file=sys.stderr)
        return 2
    lines = (f"{name} = {json.dumps(configs)}\n" for name, configs in witnesses.items())
    WITNESSES.write_text(_HEADING + "".join(lines), encoding="utf-8")
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
