"""Lets TLC choose the faults: it searches all their combinations, or simulates with rare faults. See ``Faults.tla``.

The kinds of faults are read from the record ``left`` in a module's ``Init``, so a new kind needs no entry here.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from rallypoint.model.errors import UnusableError
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools import editor
from rallypoint.tla.tools.manifest import Config, Counts, Expected
from rallypoint.tla.tools.modules import read_source, settable, sources, uncommented
from rallypoint.tla.tools.tlc import Job

MODULES = ("Rendezvous", "Rendezvous3", "Dynamic", "Register", "Store")
"""The modules whose faults can be chosen, also in those that extend them."""
CALLS = ("sets", "gets", "calls")
"""These fields of ``left`` count a client's calls, and not faults."""
DEPTH = "SimulatedDepth"

_SPECIFICATION = re.compile(r"^SPECIFICATION\s+(\w+)", re.M)
_SEARCH = ("ReportFaults == Chosen!ReportCombination", "ASSUME Chosen!BeginSearch")


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of fault: its field of ``left``, the constant with its budget, and the comment of that constant."""

    name: str
    constant: str
    meaning: str


def kinds_of(config: Config) -> tuple[Kind, ...]:
    """Return the kinds of faults that the configuration's module declares, or () if they cannot be chosen."""
    texts = [text for name, text in sources(config.spec_dir, config.module).items() if name in MODULES]
    record = re.search(r"\bleft = \[(.*?)\]", uncommented(texts[-1]), re.S) if texts else None
    if record is None:
        return ()
    meanings = dict(re.findall(r"^ +(\w+),? +\\\* (.*)", texts[-1], re.M))
    pairs = re.findall(r"(\w+) *\|-> *(\w+)", record[1])
    return tuple(Kind(name, constant, meanings.get(constant, name)) for name, constant in pairs if name not in CALLS)


def with_budgets(config: Config, budget: int) -> Config:
    """Return the configuration with this budget for each kind of fault. Raises UnusableError if it has no kinds."""
    if not config.source():
        raise UnusableError(f"no module {config.module}", str(config.spec_dir), "copy the modules there with --write")
    kinds = kinds_of(config)
    if not kinds:
        todo = f"choose a configuration of one of the modules {', '.join(MODULES)}"
        raise UnusableError("its faults cannot be combined", config.name, todo)
    constants = {**config.constants, **{kind.constant: budget for kind in kinds}}
    return replace(config, constants=constants, time="long", counts=Counts(), expected=Expected("holds"))


def has_rounds(config: Config) -> bool:
    return bool(re.search(r"^Members ==", config.source(), re.M))


def is_weighted(config: Config) -> bool:
    """Was this configuration read from the files of a weighted simulation?"""
    return DEPTH in config.constants


@dataclass(frozen=True, slots=True)
class FaultChoice:
    """How TLC chooses the faults of a configuration.

    ``most`` limits the number of all faults in a behaviour. ``depth`` is the length of a behaviour in a weighted
    simulation, or None for a search.
    """

    most: int | None = None
    depth: int | None = None

    def applies_to(self, config: Config) -> bool:
        """Is there anything to choose, which the configuration's own files do not choose already?"""
        is_wanted = _behaviours(config) if self.depth else self.most
        return bool(is_wanted and kinds_of(config)) and "Faults" not in sources(config.spec_dir, config.module)

    def module_name(self, config: Config) -> str:
        ending = "Simulation" if self.depth else "Faults"
        return editor.module_name(config) + ending * self.applies_to(config)

    def tlc_options(self, config: Config) -> tuple[str, ...]:
        """Return the options that plain TLC needs for the configuration's ``files``."""
        if not self.applies_to(config):
            return ()
        return ("-simulate", "-depth", str(self.depth)) if self.depth else ("-deadlock",)

    def files(self, config: Config) -> Mapping[str, str]:
        """Return the text of an MC module and of its cfg file, by file name."""
        if not self.applies_to(config):
            return editor.files(config)
        known, name = settable(config.source()), self.module_name(config)
        config = replace(config, constants={name: value for name, value in config.constants.items() if name in known})
        return {f"{name}.tla": self._module(config), f"{name}.cfg": self._cfg(config, config.cfg())}

    def job(self, config: Config, workers: int = 1) -> Job:
        """Return the run of TLC. For a simulation, the caller adds its settings."""
        if is_weighted(config):
            config = replace(config, constants={**config.constants, DEPTH: self.depth})
        job, name = config.job(workers=workers), self.module_name(config)
        if not self.applies_to(config):
            return job
        modules = {name: self._module(config), "Faults": read_source(SPEC_DIR / "Faults.tla")}
        return replace(job, module=name, cfg=self._cfg(config, job.cfg), generated=modules, coverage=False)

    def _module(self, config: Config) -> str:
        kinds = kinds_of(config)
        lines = [
            f"---- MODULE {self.module_name(config)} ----",
            *textwrap.wrap(config.about, 100, initial_indent=r"\* ", subsequent_indent=r"\* "),
            rf"\* Run TLC with {' '.join(self.tlc_options(config))}. Faults.tla says how it chooses the faults.",
            f"EXTENDS {config.module}",
            "",
            "FaultBudgets ==",
            _wrapped("[" + ", ".join(f"{kind.name} |-> {kind.constant}" for kind in kinds) + "]"),
            "Chosen == INSTANCE Faults WITH Budgets <- FaultBudgets",
        ]
        conditions = ["Chosen!IsDue(kind)"] if self.depth else []
        if self.most:
            lines += ["FaultsSoFar ==", _wrapped(" + ".join(f"({it.constant} - left.{it.name})" for it in kinds))]
            conditions.append(f"FaultsSoFar < {self.most}")
        allowed = r" /\ ".join(conditions)
        lines.append(rf"PayIfChosen(kind) == (Chosen!IsFault(kind) => {allowed}) /\ Chosen!Pay(kind)")
        lines += _simulation(config) if self.depth else _SEARCH
        return "\n".join([*lines, "====", ""])

    def _cfg(self, config: Config, plain: str) -> str:
        lines = ["CONSTANT Pay <- PayIfChosen", "INVARIANT ReportFaults"]
        if self.depth:
            plain = _SPECIFICATION.sub("SPECIFICATION Simulated", plain)
            lines += [f"CONSTANT {DEPTH} = {self.depth}", *["CONSTANT Arrive <- ArriveLate"] * _has_arrivals(config)]
        return "\n".join([plain.rstrip(), *lines, ""])


def _simulation(config: Config) -> list[str]:
    """Return the lines that only the module of a simulation has."""
    arrivals = [f"Plain == INSTANCE {config.module}", r'ArriveLate == Chosen!IsDue("arrival") /\ Plain!Arrive']
    return [
        *arrivals * _has_arrivals(config),
        "",
        r"\* TLC prints a line for each behaviour that has this length.",
        f"CONSTANT {DEPTH}",
        f"ReportFaults == Chosen!ReportBehaviour({DEPTH}, {'Members # {}' if has_rounds(config) else 'FALSE'})",
        "",
        r"\* A step in which nothing happens lets a behaviour wait for its next fault.",
        "Simulated == " + editor.with_idle_steps(_behaviours(config)),
    ]


def _has_arrivals(config: Config) -> bool:
    return bool(re.search(r"^Arrive ==", config.source(), re.M))


def _behaviours(config: Config) -> str:
    """Return the definition of the configuration's specification, or "" unless its steps can be found in it."""
    named, definitions = _SPECIFICATION.search(config.cfg()), dict(re.findall(r"(?m)^(\w+) == (.*)", config.source()))
    formula = definitions.get(named[1], "") if named else ""
    formula = re.sub(r"^Spec\b", lambda _: definitions.get("Spec", ""), formula)
    return formula if editor.STEPS.search(formula) else ""


def _wrapped(formula: str) -> str:
    """Indent a formula, and break its lines only between its terms."""
    lines = textwrap.wrap(re.sub(r" (\|->|-) ", "~\\1~", formula), 116, break_on_hyphens=False)
    return textwrap.indent("\n".join(lines).replace("~", " "), "    ")


@dataclass(frozen=True, slots=True)
class Tally:
    """What ``Faults.tla`` has printed in one run.

    ``faults`` has the faults of each simulated behaviour, or each combination that a search has reached. A kind is
    repeated if it has happened several times. ``rounds`` counts the behaviours in which a node has got its rank.
    """

    faults: tuple[tuple[str, ...], ...]
    rounds: int

    @classmethod
    def read(cls, printed: Sequence[str]) -> Tally:
        found = [line for line in printed if re.match(r"((no )?round, )?faults \[", line)]
        counts = (sorted(re.findall(r"(\w+) \|-> (\d+)", line)) for line in found)
        faults = tuple(tuple(kind for kind, times in each for _ in range(int(times))) for each in counts)
        return cls(faults, sum(line.startswith("round") for line in found))

    def combinations(self, size: int) -> set[tuple[str, ...]]:
        return {faults for faults in self.faults if len(faults) == size}
