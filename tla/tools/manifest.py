"""The manifest: which configurations TLC checks, with the verdict and the counts that each must have.

One ``[[config]]`` table per configuration of the files ``manifest*.toml``; unknown keys are errors:

    name = "two-workers-lost-reply-upstream"
    about = "One paragraph: what happens here, and why it is worth a run."
    module = "Rendezvous"              # the file Rendezvous.tla
    time = "quick"                     # or "full", or "long"
    without = ["early_lease"]          # optional: names of [variants], or members of the set constant Rules
    replace = { Step = "OtherStep" }   # optional: operators that others stand in for, or names of [variants]
    constants = { Min = 2, Owned = false, Rules = "UPSTREAM", Ranks = [0, 1] }   # a list is a set
    invariants = ["TypeOK", "RankUnique"]
    action_properties = ["RoundStays"] # optional: formulas [][A]_vars, which the model checks, too
    properties = ["EventuallyFinal"]   # optional; to learn *which* one failed, list a liveness property alone
    refines = "ImplementsOther"        # optional: a refinement that TLC checks, too; the model checks the rest
    specification = "Spec"             # optional, as are symmetry, view, constraint (names) and deadlock = true
    model_values = { Workers = ["w1", "w2"], Nobody = "Nobody" }                 # optional
    expected = { verdict = "violated", property = "RankUnique", steps = 17, states = 950 }   # or { verdict = "holds" }
    counts = { states = 1201, edges = 4096, depth = 23 }                         # each optional

``[defaults]`` may hold any of these keys except name; an entry's own key wins, and constants are merged by name.
An entry that lists its own ``invariants`` has only the ``action_properties`` that it lists, too.
``[variants]`` says for each rule which operators are replaced ``without`` it: ``watch = { Watch = "Never" }``.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any, Literal, TypeAlias

from rallypoint.model.errors import UnusableError
from rallypoint.spec.protocols import MODELLED
from rallypoint.tla import find_file, find_files
from rallypoint.tla.tools.constants import field_name
from rallypoint.tla.tools.modules import declared, settable, sources, uncommented
from rallypoint.tla.tools.output import DEADLOCK, TEMPORAL, TlcResult
from rallypoint.tla.tools.tables import filled, read, typed, wrong
from rallypoint.tla.tools.tlc import Job

Constant: TypeAlias = "int | str | bool | list[Any]"
TimeClass: TypeAlias = Literal["quick", "full", "long"]

LARGE = 20_000
"""Above this number of states, the JVM's optimising compiler is worth its slower start."""

TIMEOUT_S: Mapping[TimeClass, float] = {"quick": 300.0, "full": 300.0, "long": 3600.0}
"""How long a run of each class may take before it counts as a failed harness."""


@dataclass(frozen=True, slots=True)
class Expected:
    """The verdict that a run must have. ``steps`` is the shortest counterexample's length, or None for any."""

    verdict: Literal["holds", "violated"]
    property: str | None = None
    steps: int | None = None
    states: int | None = field(default=None, compare=False)
    """About how many states the model visits until it finds the violation. It only limits and orders the searches."""


@dataclass(frozen=True, slots=True)
class Counts:
    """The exact sizes of the state space, as ``TlcResult`` defines them. A size that is None is not checked."""

    states: int | None = None
    edges: int | None = None
    depth: int | None = None


@dataclass(frozen=True, slots=True)
class Config:
    """One configuration of the manifest; the modules are those in ``spec_dir``."""

    spec_dir: Path
    name: str
    about: str
    module: str
    time: TimeClass
    constants: Mapping[str, Any]
    expected: Expected
    invariants: tuple[str, ...] = ()
    properties: tuple[str, ...] = ()
    counts: Counts = Counts()
    specification: str = "Spec"
    without: tuple[str, ...] = ()
    replaced: Mapping[str, str] = field(default_factory=dict)
    model_values: Mapping[str, Any] = field(default_factory=dict)
    symmetry: str = ""
    view: str = ""
    constraint: str = ""
    deadlock: bool = False
    refines: str = ""
    action_properties: tuple[str, ...] = ()

    @property
    def safety(self) -> tuple[str, ...]:
        """The properties of states and of steps, which both TLC and the model check."""
        return (*self.invariants, *self.action_properties)

    @property
    def _of_runs(self) -> tuple[str, ...]:
        return (*self.properties, self.refines) if self.refines else self.properties

    @property
    def tlc_properties(self) -> tuple[str, ...]:
        """The temporal formulas that TLC checks."""
        return (*self.action_properties, *self._of_runs)

    def source(self) -> str:
        """Return the text of the module and its dependencies without comments, or "" if the module is missing."""
        return "".join(map(uncommented, sources(self.spec_dir, self.module).values()))

    def cfg(self, *, checking: bool = True) -> str:
        """Return the text of the cfg file. Without ``checking`` it has no properties, so TLC visits every state."""
        lines = [f"SPECIFICATION {self.specification}"]
        lines += [f"CONSTANT {name} = {_constant(value)}" for name, value in self.constants.items()]
        lines += [f"CONSTANT {name} <- {other}" for name, other in self.replaced.items()]
        lines += [f"CONSTANT {name} = {_model_value(value)}" for name, value in self.model_values.items()]
        named = {"SYMMETRY": self.symmetry, "VIEW": self.view, "CONSTRAINT": self.constraint}
        lines += [f"{keyword} {name}" for keyword, name in named.items() if name]
        if checking:
            lines += [f"INVARIANT {name}" for name in self.invariants]
            lines += [f"PROPERTY {name}" for name in self.tlc_properties]
        return "\n".join(lines) + "\n"

    def job(self, *, workers: int = 1, checking: bool = True) -> Job:
        """Return the TLC job for this configuration. Without ``checking``, TLC explores its whole graph."""
        return Job(
            self.spec_dir,
            self.module,
            self._with_later_constants(self.cfg(checking=checking)),
            # With several threads, TLC 2.15 can miss a violation of liveness.
            workers=1 if self.properties else workers,
            deadlock=self.deadlock and checking,
            timeout_s=TIMEOUT_S[self.time],
            large=self.time == "long" or (self.counts.states or 0) > LARGE,
        )

    def _with_later_constants(self, cfg: str) -> str:
        """Add the constants that a stored cfg file lacks, with the defaults that the model gives them.

        The module cannot define them itself, because ``INSTANCE Job WITH`` substitutes only what is declared.
        A name that a module defines is left out, because TLC would override the definition.
        """
        source = self.source()
        given = {*re.findall(r"\w+", uncommented(cfg)), *re.findall(r"\b(\w+)\s*==", source)}
        missing, modules = set(declared(source)) - given, sources(self.spec_dir, self.module)
        twins = (protocol.twin for protocol in MODELLED if missing and protocol.module in modules)
        later = {name: value for twin in twins for name, value in twin.CONSTANTS.defaults().items()}
        lines = (f"CONSTANT {name} = {_constant(value)}" for name, value in later.items() if name in missing)
        return "\n".join((cfg, *lines))

    def violated(self, result: TlcResult) -> str | None:
        """Return the name of the violated property. TLC names no temporal property, but a single one is inferred."""
        if result.violates == TEMPORAL and len(self._of_runs) == 1:
            return self._of_runs[0]
        return result.violates

    def _undefined(self) -> Iterator[str]:
        """Say where to add each constant or operator that keeps TLC from starting."""
        source = self.source()
        given = re.findall(r"\w+", uncommented(self._with_later_constants(self.cfg())))
        given += re.findall(r"(\w+)\s*<-", source)  # An INSTANCE substitutes these.
        for name in (name for name in declared(source) if name not in given):
            yield (
                f"{name} has no value: give it one in this configuration, or add the field `{field_name(name)}` to the "
                "model's Rules or Budget and run `python -m tools.generate`"
            )
        for name in self.replaced.values() if source else ():
            if not re.search(rf"^{name}\b.*==", source, re.M):
                yield f"{self.module} does not define {name}: set `module` to the module of the variants"

    def surprises(self, result: TlcResult, *, workers: int = 1) -> list[str]:
        """Return one phrase for each difference between the result and the manifest.

        Depth and steps are compared only if TLC ran with one thread. With several, it may not find the shortest trace.
        """
        if result.verdict == "harness failed":
            return [result.reason, *self._undefined()]
        want, have = self.expected, (result.verdict, self.violated(result))
        if have != (want.verdict, want.property):
            return [f"{_phrase(*have)} where {_phrase(want.verdict, want.property)} is expected"]
        pairs = {"states": (result.states, self.counts.states), "edges": (result.edges, self.counts.edges)}
        if workers == 1:
            pairs |= {"depth": (result.depth, self.counts.depth), "steps": (result.steps, want.steps)}
        return [
            f"{name} {found} where {pinned} is expected"
            for name, (found, pinned) in pairs.items()
            if pinned is not None and found != pinned
        ]


def load_manifest(*paths: Path) -> tuple[Config, ...]:
    """Load the configurations of these files in order. The default is the project's manifest of each protocol.

    Raises UnusableError if a file is malformed, or if two configurations have the same name.
    """
    if not paths:
        return _load_own()
    configs = tuple(config for path in paths for config in _load(path))
    names = [config.name for config in configs]
    if twice := sorted({name for name in names if names.count(name) > 1}):
        what = f"configurations of the same name: {', '.join(twice)}"
        raise UnusableError(what, paths[-1].name, "give each [[config]] a name of its own")
    return configs


@cache
def _load_own() -> tuple[Config, ...]:
    return load_manifest(*find_files("manifest*.toml"))


@dataclass(frozen=True, slots=True)
class _File:
    config: tuple[dict[str, Any], ...] = ()
    defaults: dict[str, Any] = field(default_factory=dict)
    variants: dict[str, Any] = field(default_factory=dict)


def _load(path: Path) -> tuple[Config, ...]:
    file = filled(_File, read(path), path.name)
    if not file.config:
        raise UnusableError("no configuration", path.name, "give each [[config]] a name of its own")
    return tuple(_config(entry, file, path) for entry in file.config)


@cache
def replacements(file: str, *names: str) -> Mapping[str, str]:
    """Return the operators that these ``[variants]`` of one of our manifests replace. A later variant wins."""
    variants = read(find_file(file))["variants"]
    return {old: new for name in names for old, new in variants[name].items()}


def changed(config: Config, changes: Sequence[str]) -> Config:
    """Return the configuration with each "NAME=NUMBER" applied. Raises UnusableError for an invalid change."""
    constants = dict(config.constants)
    source = config.source()
    numbers = [name for name, value in constants.items() if type(value) is int and re.search(rf"\b{name}\b", source)]
    for change in changes:
        name, _, number = change.partition("=")
        allowed = range(1, 101) if name == "N" else range(1001)  # Larger values would exhaust the memory.
        number_fits = number.isdecimal() and len(number) <= 4 and int(number) in allowed
        if name not in numbers or not number_fits:
            known = ", ".join(sorted(numbers))
            raise UnusableError(
                f"--set {change!r}", "NAME=NUMBER", f"a whole number up to 1000 (N: 1 to 100) for one of {known}"
            )
        constants[name] = int(number)
    for low, high in (("Min", "Max"), ("OtherMin", "OtherMax")):
        lowest, highest = constants.get(low, 1), constants.get(high, 1)
        if not 1 <= lowest <= highest:
            raise UnusableError(f"{low}={lowest}, {high}={highest}", config.name, f"choose 1 <= {low} <= {high}")
    named = [slot for name in ("Theirs", "Others", "Late") for slot in constants.get(name, [])]
    if named and max(named) >= constants["N"]:
        raise UnusableError(f"N={constants['N']}", config.name, f"its workers differ: choose N > {max(named)}")
    return replace(config, constants=constants)


def select(configs: Sequence[Config], names: Sequence[str], suggested: Iterable[str] = ()) -> list[Config]:
    """Return the named configurations, in the order of the manifest.

    Raises UnusableError for an unknown name. It suggests a similar configuration, or one of the names ``suggested``.
    """
    known = [config.name for config in configs]
    unknown = [name for name in names if name not in known]
    if unknown:
        near = difflib.get_close_matches(unknown[0], [*known, *suggested], n=1)
        todo = "see `rallypoint tlc --list`" + (f"; did you mean {near[0]!r}?" if near else "")
        raise UnusableError(f"no configuration {', '.join(map(repr, unknown))}", "tla/**/manifest*.toml", todo)
    return [config for config in configs if config.name in names]


def _config(entry: dict[str, Any], file: _File, path: Path) -> Config:
    where = f"{path.name}: config {entry.get('name', '?')!r}"
    usual, own = (typed("constants", table.get("constants", {}), dict, where) for table in (file.defaults, entry))
    table, constants = file.defaults | entry, usual | own
    table.pop("constants", None)
    if "invariants" in entry:
        table["action_properties"] = entry.get("action_properties", [])
    instead = table.pop("replace", {})
    named = typed("replace", instead, tuple[str, ...], where) if isinstance(instead, list) else ()
    replaced = {} if isinstance(instead, list) else dict(typed("replace", instead, dict, where))
    without = typed("without", table.get("without", []), tuple[str, ...], where)
    for name in named:
        if name not in file.variants:
            raise wrong(f"replace {name!r}, which is none of the [variants]", where)
    for name in without:
        rules = constants.get("Rules")
        if isinstance(rules, list) and name in rules:
            constants["Rules"] = [rule for rule in rules if rule != name]
        elif name not in file.variants:
            raise wrong(f"without {name!r}, which Rules does not have, and which is none of the [variants]", where)
    for name in (*named, *without):
        replaced |= typed(name, file.variants.get(name, {}), dict, where)
    values = typed("model_values", table.pop("model_values", {}), dict, where)
    config: Config = filled(
        Config, table, where, spec_dir=path.parent, constants=constants, replaced=replaced, model_values=values
    )
    for fault in (*_nonsense(config), *_unknown(config, {*own, *values}, file.variants)):
        raise wrong(fault, where)
    return replace(config, about=" ".join(config.about.split()))


def _nonsense(config: Config) -> Iterator[str]:
    """Yield each mistake with which TLC would still run, but give a meaningless verdict."""
    checked = [*config.safety, *config.properties, *[DEADLOCK] * config.deadlock]
    want = config.expected
    if config.symmetry and config.properties:
        yield "symmetry together with properties: TLC's liveness check is unsound then"
    for name, value in config.model_values.items():
        if not all(isinstance(it, str) and it.isidentifier() for it in (value if isinstance(value, list) else [value])):
            yield f"model value {name} = {value!r} is no name or list of names"
    if not checked:
        yield "nothing to check: no invariant, no property"
    if want.verdict == "violated" and want.property not in [*checked, TEMPORAL]:
        yield f"expected to violate {want.property!r}, which it does not check"
    if want.verdict == "holds" and (want.property, want.steps, want.states) != (None, None, None):
        yield "expected to hold, yet with a property, steps or states of a violation"
    for name, value in config.constants.items():
        try:
            _constant(value)
        except TypeError:
            yield f"constant {name} = {value!r} is no number, text, truth value or list of these"


def _unknown(config: Config, own: set[str], variants: Mapping[str, Any]) -> Iterator[str]:
    """Yield a message for each constant or string that the module does not know. TLC accepts both silently.

    ``own`` has the constants that the entry sets itself. Only those must be declared, because the defaults serve
    several modules. The Python model also reads ``Rules``, so a module need not declare it. Its members are then names
    of ``variants``.
    """
    source = config.source()
    if not source:  # TLC reports the missing module.
        return
    known = {*settable(source), "Rules"}
    for name in sorted(own - known):
        yield f"constant {name!r}, which {config.module} does not declare"
    for name, value in config.constants.items():
        for text in value if isinstance(value, list) and name in known else ():
            if isinstance(text, str) and text not in variants and f'"{text}"' not in source:
                yield f"{name} has {text!r}, of which {config.module} knows nothing"


def _constant(value: Constant) -> str:
    if isinstance(value, bool):
        return "TRUE" if value else "FALSE"
    if isinstance(value, int):
        return str(value)
    if isinstance(value, str) and not set(value) & set('"\\\n'):
        return f'"{value}"'
    if isinstance(value, list):
        return "{" + ", ".join(map(_constant, value)) + "}"
    raise TypeError(value)


def _model_value(value: str | list[str]) -> str:
    return value if isinstance(value, str) else "{" + ", ".join(value) + "}"


def _phrase(verdict: str, named: str | None) -> str:
    return f"{named} {verdict}" if named else verdict
