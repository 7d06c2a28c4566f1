"""What the runs of tests and searches say about a clause.

Evidence comes only from result files that were made from today's sources, and a search counts only for the clauses of
its own protocol. The manifest says which searches a clause needs, but never what they have found.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec import clauses
from rallypoint.spec.clauses import Clause, Place
from rallypoint.spec.protocols import of_module
from rallypoint.spec.sources import IS_CLONE, search_checksum
from rallypoint.tla.tools.manifest import Config

PASSED, FAILED, SKIPPED = "passed", "failed", "skipped"
Outcomes = Mapping[str, Counter[str]]
"""For each FILE::TEST, how often it has passed, failed and been skipped."""
Explored = Mapping[str, "Space"]
"""The result of the search of each configuration, by the configuration's name."""


@dataclass(frozen=True)
class Space:
    """The result of a search that has ended: its number of states, and the properties that it has found violated."""

    states: int | None
    violated: frozenset[str]


@dataclass(frozen=True)
class Evidence:
    """What the runs say about one clause."""

    holds: int
    """The number of searches in which its properties hold."""
    states: int
    """The states of those searches together."""
    violated: int
    """The number of searches that violate one of its properties on purpose."""
    passed: int
    failed: int
    silent: int
    """The number of its tests that were skipped, or were not part of the run."""
    cases: int
    """How often its tests have run, with each set of parameters counted."""
    ran: bool
    """There is a run of the tests."""
    contradictions: tuple[str, ...] = ()
    """A sentence for each search whose verdict is not the one that it must have."""
    unsearched: tuple[str, ...] = ()
    """The properties for which a search is missing."""

    @property
    def verdict(self) -> str:
        if self.failed or self.contradictions:
            return VIOLATED
        return NOT_CHECKED if self.gap else HOLDS

    @property
    def gap(self) -> str | None:
        """Why the clause does not count as holding, or None if it does."""
        if self.contradictions:
            others = len(self.contradictions) - 1
            return self.contradictions[0] + (f", and {others} more" if others else "")
        if self.failed:
            return f"{self.failed} of its tests failed"
        if self.silent and not self.passed:
            return "none of its tests ran"
        if self.unsearched:
            return "not all of its searches ran"
        if not self.holds and not self.passed:
            return "nothing shows it"
        if not self.violated and not self.passed:
            return "nothing shows that its check can catch a bug"
        return None


@dataclass(frozen=True)
class Reviewed:
    """A clause, the place of each name in it (None if there is no such thing), and its evidence."""

    clause: Clause
    places: Mapping[str, Place | None]
    evidence: Evidence


def read_searches(file: Path, manifest: Iterable[Config]) -> Explored:
    """Read a file of ``explore --json``, without the searches of other sources. Raises UnusableError if it is none."""
    todo = "write it with `rallypoint explore --json FILE`"
    checksums = {(config.name, search_checksum(config)) for config in manifest}
    try:
        searches = json.loads(file.read_text(encoding="utf-8"))["configurations"]
        ended = [search for search in searches if search["verdict"] in (HOLDS, VIOLATED)]
        current = [search for search in ended if (search["name"], search.get("sources")) in checksums]
        explored = {search["name"]: Space(search["states"], frozenset(search["violations"])) for search in current}
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise UnusableError("no results of searches", f"{file}: {error!r}", todo) from error
    if not ended:
        raise UnusableError("no results of searches", f"{file} has none that ended", todo)
    return explored


def configs_of(clause: Clause, manifest: Iterable[Config]) -> list[Config]:
    """Return the configurations of the clause's protocol whose search checks one of its properties."""
    protocol, properties = clause.protocol, set(clause.properties)
    return [config for config in manifest if _checked_by(config) & properties and of_module(config.module) == protocol]


def _checked_by(config: Config) -> set[str]:
    """Return what the search checks. A search for temporal properties does not evaluate the invariants."""
    return set(config.properties or config.safety)


def review(
    clause: Clause, manifest: Iterable[Config], outcomes: Outcomes | None, explored: Explored | None = None
) -> Reviewed:
    """Look up the names of a clause, and collect its evidence. None stands for no run of the tests, or no searches."""
    explored = explored or {}
    configs = configs_of(clause, manifest)
    searched = [(config, explored[config.name]) for config in configs if config.name in explored]
    held = [space for config, space in searched if not space.violated and not config.expected.property]
    tests = [(outcomes or {}).get(test, Counter[str]()) for test in clause.tests]
    evidence = Evidence(
        holds=len(held),
        states=sum(space.states or 0 for space in held),
        violated=sum(config.expected.property in space.violated for config, space in searched),
        passed=sum(1 for test in tests if test[PASSED] and not test[FAILED]),
        failed=sum(1 for test in tests if test[FAILED]),
        silent=sum(1 for test in tests if not test[PASSED] and not test[FAILED]),
        cases=sum(test[PASSED] + test[FAILED] for test in tests),
        ran=bool(outcomes),
        contradictions=tuple(text for config, space in searched for text in _contradictions(clause, config, space)),
        unsearched=tuple(name for name in clause.properties if not _is_searched(name, configs, explored)),
    )
    return Reviewed(clause, _places(clause), evidence)


def _contradictions(clause: Clause, config: Config, space: Space) -> list[str]:
    wanted = config.expected.property
    if wanted:
        return [] if wanted in space.violated else [f"{config.name} does not violate {wanted}, as it must"]
    return [f"{name} is violated in {config.name}" for name in clause.properties if name in space.violated]


def _is_searched(name: str, configs: Sequence[Config], explored: Explored) -> bool:
    """Has every search run that ``rallypoint explore`` makes for this property, and is one of them meant to hold?"""
    needed = [config for config in configs if name in _checked_by(config) and config.time != "long"]
    has_all = all(config.name in explored for config in needed)
    return has_all and any(not config.expected.property and not explored[config.name].violated for config in needed)


def _places(clause: Clause) -> dict[str, Place | None]:
    places: dict[str, Place | None] = {}
    if clause.properties and not clause.names_model(clause.protocol):
        places["code of the model that its properties are about"] = None
    for name in clause.properties:
        places[f"TLA+ {name}"] = clauses.in_tla(name, clause.protocol)
        places[f"predicate {name}"] = clauses.predicate(name, clause.protocol)
    for name in (*clause.code, *(clause.tests if IS_CLONE else ())):
        places[name] = clauses.code(name)
    if clause.defects:
        from rallypoint.defects.scenarios import DEFECTS  # This imports torch, which takes seconds.

        places.update({f"defect {name}": None for name in clause.defects if name not in DEFECTS})
    return places
