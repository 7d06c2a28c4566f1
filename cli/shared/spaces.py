"""The model's side of a manifest entry, of whichever module: its search, its graph, its counterexamples as rows."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import click
from rallypoint.cli.shared.steps import run_rows
from rallypoint.model.errors import UnusableError
from rallypoint.model.explorer import Check, Explorer, Violation
from rallypoint.model.relation import paid
from rallypoint.model.walks import wander
from rallypoint.spec import liveness
from rallypoint.spec.protocols import Protocol, of_module
from rallypoint.spec.sequence import Event
from rallypoint.tla import twin
from rallypoint.tla.graph import Graph
from rallypoint.tla.manifest import Config

MAX_STATES = 1_000_000
DRAWN_STATES = 2_000

CHOICES = {"rejoins", "closes", "finishes", "restarts", "sets", "gets"}
"""Budgets that pay for what somebody chose to do; all others pay for faults."""

set_option = click.option(
    "--set",
    "changes",
    multiple=True,
    metavar="NAME=NUMBER",
    help="Another number for a constant of the named configurations, such as LostReplies=2 or N=3.",
)

Rows = list[dict[str, Any]]


@dataclass(frozen=True, slots=True)
class Found:
    """What a search found. Depth: levels, from 1; ``levels``: the states on each, where the search counts them.

    ``runs``: for each violated invariant, a shortest run as rows; ``events``: the same to be drawn. After random
    ``walks`` nothing but these violations is proved: edges are their steps, and depth is the longest of them.
    """

    states: int
    edges: int
    depth: int
    seconds: float
    complete: bool
    actions: Mapping[str, int]
    runs: Mapping[str, Rows]
    events: Mapping[str, Sequence[Event]] = field(default_factory=dict)
    levels: Sequence[int] = ()
    walks: int = 0

    @property
    def verdict(self) -> str:
        """The verdict in words; a search that was cut off is "not checked"."""
        if self.runs:
            return ", ".join(f"{name} violated in {len(rows)} steps" for name, rows in self.runs.items())
        if self.walks:
            return "not seen to fail"
        return "holds" if self.complete else "not checked: too many states"

    def surprises(self, config: Config) -> list[str]:
        """How it differs from the manifest, one phrase each."""
        want = config.expected
        if want.verdict == "violated":
            rows = self.runs.get(want.property or "")
            if rows is None:
                return [f"{want.property} is not violated"]
            return [] if want.steps in (None, len(rows)) else [f"{len(rows)} steps where {want.steps} are expected"]
        if self.runs or not self.complete:
            return [self.verdict]
        pairs = {
            "states": (self.states, config.counts.states),
            "edges": (self.edges, config.counts.edges),
            "depth": (self.depth, config.counts.depth),
        }
        return [
            f"{what} {have} where {pin} is expected" for what, (have, pin) in pairs.items() if pin not in (None, have)
        ]


def _predicates(protocol: Protocol) -> dict[str, Check]:
    return {**protocol.properties.INVARIANTS, **protocol.properties.NEVER}


def left_to_tlc(config: Config) -> str:
    """Why only TLC can judge this configuration, "" if the model can, too."""
    protocol = of_module(config.module)
    unknown = [name for name in config.invariants if name not in _predicates(protocol)]
    unknown += [name for name in config.properties if name not in protocol.properties.LIVENESS]
    if unknown:
        return f"no predicate for {', '.join(unknown)}"
    if config.specification not in ("Spec", *twin.TTLS_RUN_OUT) or (
        config.properties and config.specification == "Spec"
    ):
        return f"specification {config.specification}"
    return ""


def _refuse_if_left(config: Config) -> None:
    reason = left_to_tlc(config)
    if reason:
        raise UnusableError(f"{config.name} is left to TLC", reason, f"run `rallypoint tlc {config.name}`")


def _checks(config: Config, everything: bool) -> dict[str, Check]:
    """The predicates to judge. UnusableError if there is one that the model does not have."""
    _refuse_if_left(config)
    protocol = of_module(config.module)
    names = dict.fromkeys([*(protocol.properties.INVARIANTS if everything else ()), *config.invariants])
    return {name: _predicates(protocol)[name] for name in names}


def _fair(config: Config) -> Found:
    """The search for fair runs that violate the temporal properties of a configuration."""
    _refuse_if_left(config)
    started = time.monotonic()
    protocol = of_module(config.module)
    space = protocol.twin.model_config(config)
    ttls = twin.TTLS_RUN_OUT[config.specification]
    judged = [protocol.properties.LIVENESS[name] for name in config.properties]
    try:
        verdicts = liveness.check(space, judged, ttls=ttls)
    except MemoryError as error:
        raise UnusableError(f"{config.name} is too large for fair runs", str(error), "choose smaller numbers") from None
    violations = {name: verdict.violation for name, verdict in verdicts.items() if verdict.violation is not None}
    size = next(iter(verdicts.values()))
    seconds = time.monotonic() - started
    return Found(size.states, size.edges, size.depth, seconds, True, {}, *_shown(protocol, space, violations))


def explore(config: Config, *, everything: bool = False, on_progress: Callable[[int], None] | None = None) -> Found:
    """Search one configuration with what it checks, and with all invariants if it is not about fair runs and
    ``everything`` is asked for. ``on_progress(states)`` is called now and then.

    Where the manifest expects a violation, the search ends with it: some of these spaces have no end.
    """
    if config.properties:
        return _fair(config)
    protocol = of_module(config.module)
    space = protocol.twin.model_config(config)
    found = Explorer(space).explore(
        _checks(config, everything),
        stop_at_first=config.expected.verdict == "violated" and not everything,
        max_states=MAX_STATES,
        on_progress=on_progress,
    )
    runs, events = _shown(protocol, space, found.violations)
    sizes = found.states, found.edges, found.depth, found.seconds, found.complete
    return Found(*sizes, found.actions, runs, events, found.levels)


def sample(
    config: Config,
    *,
    walks: int,
    length: int,
    seed: int,
    everything: bool = False,
    on_progress: Callable[[int, int], None] | None = None,
) -> Found:
    """Walk through one configuration at random."""
    if config.properties:
        where = f"{config.name} is about {', '.join(config.properties)}"
        raise UnusableError("random walks judge states, not runs", where, "search it without --random")
    protocol = of_module(config.module)
    space = protocol.twin.model_config(config)
    found = wander(space, _checks(config, everything), walks=walks, length=length, seed=seed, on_progress=on_progress)
    runs, events = _shown(protocol, space, found.violations)
    return Found(found.states, found.steps, found.longest, found.seconds, False, {}, runs, events, walks=found.walks)


def _shown(
    protocol: Protocol, space: Any, violations: Mapping[str, Violation]
) -> tuple[dict[str, Rows], dict[str, list[Event]]]:
    """The runs of the violations as rows and as events."""
    runs = {name: run_rows(space.rules, violation.run, protocol.shown) for name, violation in violations.items()}
    return runs, {name: drawn(space, violation.run, runs[name]) for name, violation in violations.items()}


def drawn(space: Any, run: Sequence[Any], rows: Rows) -> list[Event]:
    """A run of the model as it is drawn. ``rows``: the same in words."""
    events, left = [], space.budget
    for step, row in zip(run, rows, strict=True):
        _, who, *_, after = row
        lane = "" if step.slot is None else f"{who} {step.slot}"
        fault = paid(left, step.state.left) not in (None, *CHOICES)
        lost: Literal["", "reply"] = "reply" if step.action == "LoseReply" else ""
        events.append(Event(lane, step.action, row["request"], row["reply"], row[after], fault, lost))
        left = step.state.left
    return events


def meaning(config: Config, name: str) -> str:
    """The statement of a property, in words: an invariant's own, else what the configuration says of itself."""
    stated = of_module(config.module).properties.INVARIANTS.get(name)
    said = " ".join((stated.__doc__ or "").split()) if stated else ""
    return f"{name} says: {said}" if said else f"How {name} is violated: {config.about}"


def graph(config: Config) -> Graph:
    """The model's labelled graph, to be compared with TLC's."""
    its = of_module(config.module).twin
    return twin.model_graph(its.model_config(config), its.tla_state, config.specification)


def dot(config: Config) -> str:
    """The model's graph for Graphviz. UnusableError if it has more than ``DRAWN_STATES`` states."""
    protocol = of_module(config.module)
    space = protocol.twin.model_config(config)
    nodes, edges = ["  node [shape=box, fontname=monospace, fontsize=9];"], ["  edge [fontname=monospace, fontsize=8];"]
    for number, (state, steps) in enumerate(twin.numbered(space, config.specification)):
        if number == DRAWN_STATES:
            where = f"{config.name} has more than {DRAWN_STATES:,} states"
            todo = "choose a smaller configuration, or smaller numbers with --set"
            raise UnusableError("no graph is drawn", where, todo)
        words = "\n".join([protocol.shown.state_text(space.rules, state), *(f"{w.id} {w.pc}" for w in state.workers)])
        style = "" if number else ', style=bold, color="#cf222e"'
        nodes.append(f"  {number} [label={json.dumps(words, ensure_ascii=False)}{style}];")
        edges += (f"  {number} -> {target} [label={json.dumps(action)}];" for action, target in steps)
    return "\n".join([f"digraph {json.dumps(config.name)} {{", *nodes, *edges, "}", ""])
