"""Generates a module from recorded runs, with which TLC checks that their protocol's specification allows them.

``trace_PROTOCOL.py`` has each protocol's values. ``testing/traces`` validates the same traces with the Python model,
and the two checks share no rules.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from rallypoint.spec.declarations import require_agreement
from rallypoint.spec.protocols import of_module
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.modules import declared, flattened, sources, uncommented
from rallypoint.tla.tools.output import TlcResult
from rallypoint.tla.tools.tlc import Job, run
from rallypoint.tla.tools.values import Value, parse, show

MANY = 5000  # With more events than this, a small JVM may run out of memory.
MODULE = "MCTrace"
CFG = "INIT TraceInit\nNEXT TraceNext\n"
GENEROUS = 1_000  # The budget for each kind of fault and free choice. It is meant never to limit a recorded run.


@dataclass(frozen=True, slots=True)
class Item:
    """One recorded event of the node in ``slot``. A trace has its items in etcd's order.

    ``kind`` is one of these, or else the specification's name for a request that was answered:

    * "attempt": the node starts a new attempt, in the state ``worker``.
    * "close": a member of the version in ``met`` (any node, if that is 0) begins to close the run with ``outcome``.
    * "met": next_rendezvous has returned ``address`` and ``met``, which is (version, rank, world size).
    * "lost": a request has got no reply.

    ``after`` is the node's line in its transition table at that point, or "" if that was not recorded. ``index`` is
    etcd's index, and ``by`` is the node's id. An item whose position is uncertain stands at the last possible one, and
    ``earliest`` is the first. ``has_left`` says whether the node had left its round before this attempt, or before it
    began to close.
    """

    slot: int
    kind: str
    request: Any = None
    reply: Any = None
    met: tuple[int, int, int] = (0, 0, 0)
    after: str = ""
    outcome: str = ""
    index: int = 0
    by: str = ""
    worker: Any = None
    address: str = ""
    earliest: int | None = None
    has_left: bool = False


@dataclass(frozen=True, slots=True)
class Trace:
    """One recorded run.

    ``names`` maps the id of each attempt to its slot and its number in that slot. ``others`` has, by slot, the rules of
    the nodes that were not started with ``rules``.
    """

    rules: Any
    items: Sequence[Item]
    names: dict[str, tuple[int, int]]
    others: Mapping[int, Any] = field(default_factory=dict)


class Specification(NamedTuple):
    """The modules against which TLC validates traces: ``name``, and ``name``Trace with these ``variables``.

    The constants get their values from a run's rules, or else their defaults. ``own`` returns those that have other
    values in a run. ``events`` returns each item's fields, apart from the common ones that ``Tables.event`` adds.
    ``replaced`` returns the operator replacements for a run's rules.
    """

    name: str
    variables: str
    own: Callable[[Any], Mapping[str, Any]]
    events: Callable[[Trace, Tables], Iterable[Mapping[str, str]]]
    replaced: Callable[[Any], Mapping[str, str]] = lambda rules: {}


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why TLC rejected a trace: the item's position, the node's line at that point, and what is wrong."""

    place: int
    line: str
    wrong: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Validated:
    """The result of ``validate``.

    ``refusals`` has an entry for each trace, which is None if TLC accepted it. ``states`` is the sum of the distinct
    states of both TLC runs.
    """

    refusals: tuple[Refusal | None, ...]
    states: int
    seconds: float
    failure: str = ""
    version: str = ""
    """The version of TLC, as it has printed it."""


def validate(
    traces: Sequence[Trace], specification: Specification, *, workers: int = 1, timeout_s: float = 300.0
) -> Validated:
    """Validate all traces in one run of TLC. If it rejects some, a second run finds the reasons.

    Raises UnusableError if there is no TLC, or if the specification and the model declare different names.
    """
    if not traces:
        return Validated((), 0, 0.0, "no trace to validate")
    require_agreement(of_module(specification.name))
    result = _run(specification, traces, False, workers, timeout_s)
    if result.verdict != "holds":
        return Validated((), result.states, result.seconds, result.reason or f"TLC: {result.verdict}", result.version)
    accepted = {int(line.removeprefix("accepted ")) - 1 for line in result.printed if line.startswith("accepted ")}
    left = [number for number in range(len(traces)) if number not in accepted]
    if not left:
        return Validated((None,) * len(traces), result.states, result.seconds, version=result.version)
    second = _run(specification, [traces[number] for number in left], True, 1, timeout_s)
    states, seconds = result.states + second.states, result.seconds + second.seconds
    if second.verdict != "holds":
        return Validated((), states, seconds, second.reason or f"TLC: {second.verdict}", result.version)
    said: list[Any] = [parse(line.removeprefix("wrong ")) for line in second.printed if line.startswith("wrong ")]
    reasons = {number: _refusal([it[1:] for it in said if it[0] == at]) for at, number in enumerate(left, 1)}
    return Validated(tuple(map(reasons.get, range(len(traces)))), states, seconds, version=result.version)


def _refusal(said: Sequence[tuple[int, str, Iterable[str]]]) -> Refusal:
    """Return the refusal of the furthest item that TLC reached, with the reasons from all paths to that item."""
    furthest, line, _ = max(said, key=lambda it: it[0], default=(1, "", ()))
    wrong = {name for position, _, names in said if position == furthest for name in names}
    return Refusal(furthest - 1, line, tuple(sorted(wrong)))


def _run(
    specification: Specification, traces: Sequence[Trace], diagnose: bool, workers: int, timeout_s: float
) -> TlcResult:
    with tempfile.TemporaryDirectory(prefix="rallypoint-trace-") as place:
        for name, text in modules(specification, traces, diagnose).items():
            (Path(place) / f"{name}.tla").write_text(text, encoding="utf-8")
        large = sum(len(trace.items) for trace in traces) > MANY
        return run(Job(Path(place), MODULE, CFG, workers, timeout_s=timeout_s, large=large, coverage=False))


def modules(specification: Specification, traces: Sequence[Trace], diagnose: bool = False) -> dict[str, str]:
    """Return the generated modules by name. Equal documents and events are written once for all traces."""
    kinds: dict[tuple[tuple[str, str], ...], str] = {}
    tables = Tables()
    parameters: dict[str, int] = {}
    lines = []
    for trace in traces:
        own = ", ".join(f"{name} <- {show(value)}" for name, value in _constants(specification, trace).items())
        kind = kinds.setdefault(tuple(specification.replaced(trace.rules).items()), f"Kind{len(kinds)}")
        number = parameters.setdefault(f"{kind} WITH {own}", len(parameters) + 1)
        events = map(tables.event, trace.items, specification.events(trace, tables))
        lines.append(f"[parameters |-> {number}, events |-> <<{', '.join(map(str, events))}>>]")
    named = {slot for trace in traces for slot, _ in trace.names.values()}
    # A node that has left may still read, so the slots of the items count, too.
    slots = 1 + max(0, *named, *(item.slot for trace in traces for item in trace.items))
    constants = {"N": str(slots), "Diagnose": str(diagnose).upper()}
    constants |= {"D": _sequence(map(show, tables.documents)), "Events": _sequence(tables.events)}
    constants |= {"Traces": _sequence(lines)}
    parts = [f"---- MODULE {MODULE} ----", "EXTENDS Integers, Sequences", f"VARIABLES {specification.variables}"]
    parts += [f"{name} == {value}" for name, value in constants.items()]
    parts += [f"R{number} == INSTANCE {own}" for own, number in parameters.items()]
    parts += ["TraceInit == \\E k \\in DOMAIN Traces :"]
    parts += [f"  \\/ Traces[k].parameters = {number} /\\ R{number}!Started(k)" for number in parameters.values()]
    parts += ["TraceNext =="]
    parts += [f"  \\/ Traces[trace].parameters = {number} /\\ R{number}!TraceNext" for number in parameters.values()]
    texts = {kind: flattened(f"{specification.name}Trace", dict(replaced), kind) for replaced, kind in kinds.items()}
    return texts | {MODULE: "\n".join([*parts, "====", ""])}


def _constants(specification: Specification, trace: Trace) -> dict[str, Value]:
    """Return the values of the protocol's constants in one run, except for the number of nodes."""
    constants = of_module(specification.name).twin.CONSTANTS
    budgets = constants.defaults(*(kind for kind in constants.kinds if kind.__name__ == "Budget"))
    other = (trace.rules, *trace.others.values())[-1]
    values = {**constants.defaults(), **dict.fromkeys(budgets, GENEROUS), **constants.values(trace.rules)}
    values |= {"OtherMin": other.min_workers, "OtherMax": other.max_workers, **specification.own(trace)}
    needed = declared(uncommented("".join(sources(SPEC_DIR, f"{specification.name}Trace").values())))
    return {name: frozenset(it) if isinstance(it, list) else it for name, it in values.items() if name in needed}


def record(parts: Mapping[str, str]) -> str:
    """Format a TLA+ record from the texts of its fields."""
    return "[" + ", ".join(f"{name} |-> {value}" for name, value in parts.items()) + "]"


def _sequence(texts: Iterable[str]) -> str:
    return "<<\n" + ",\n".join(texts) + ">>"


@dataclass(slots=True)
class Tables:
    """Numbers the distinct documents and the distinct events, each from 1."""

    documents: dict[Value, int] = field(default_factory=dict)
    events: dict[str, int] = field(default_factory=dict)

    def document(self, value: Value) -> str:
        return f"D[{self.documents.setdefault(value, len(self.documents) + 1)}]"

    def event(self, item: Item, parts: Mapping[str, str]) -> int:
        plain = {name: show(getattr(item, name)) for name in ("kind", "slot", "after", "outcome")}
        text = record({**plain, "rank": show(item.met[1]), "world": show(item.met[2]), **parts})
        return self.events.setdefault(text, len(self.events) + 1)
