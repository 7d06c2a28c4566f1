"""The model's side of a manifest entry, of whichever module: its search, its graph, its counterexamples as rows."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Literal

import click

from rallypoint.cli.protocols.registry import model_text
from rallypoint.cli.shared.steps import heading_of, run_rows
from rallypoint.model.errors import UnusableError
from rallypoint.model.explorer import Check, Explorer
from rallypoint.model.relation import paid
from rallypoint.model.walks import wander
from rallypoint.spec import liveness
from rallypoint.spec.protocols import Protocol, of_module
from rallypoint.spec.sequence import Event
from rallypoint.tla.tools import twin
from rallypoint.tla.tools.graph import Graph
from rallypoint.tla.tools.manifest import Config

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


class Model:
    """``config``: an entry of the manifest; ``space``: the same as a configuration of its protocol's model."""

    def __init__(self, config: Config) -> None:
        self.config, self.protocol = config, of_module(config.module)
        self.space = self.protocol.twin.model_config(config)

    def rows(self, run: Sequence[Any]) -> list[dict[str, Any]]:
        """A run in words."""
        return run_rows(self.space.rules, run, model_text(self.protocol))

    def events(self, run: Sequence[Any]) -> list[Event]:
        """A run as it is drawn."""
        events, left = [], self.space.budget
        for step, row in zip(run, self.rows(run), strict=True):
            _, who, *_, after = row
            lane = "" if step.slot is None else f"{heading_of(who)} {step.slot}"
            fault = paid(left, step.state.left) not in (None, *CHOICES)
            lost: Literal["", "reply"] = "reply" if step.action == "LoseReply" else ""
            events.append(Event(lane, step.action, row["request"], row["reply"], row[after], fault, lost))
            left = step.state.left
        return events

    def whose(self, *slots: int) -> str:
        """Whose rules these workers follow; without any, all of them."""
        slots = slots or tuple(range(self.config.constants["N"]))
        owners = {"PyTorch's" if model_text(self.protocol).is_theirs(self.space, slot) else "ours" for slot in slots}
        return " and ".join(sorted(owners))

    def meaning(self, name: str) -> str:
        """The statement of a property, in words: an invariant's own, else what the configuration says of itself."""
        stated = self.protocol.properties.INVARIANTS.get(name)
        said = " ".join((stated.__doc__ or "").split()) if stated else ""
        return f"{name} says: {said}" if said else f"How {name} is violated: {self.config.about}"


@dataclass(frozen=True, slots=True)
class Found:
    """What a search found. Depth: levels, from 1; ``levels``: the states on each, where the search counts them.

    ``runs``: for each violated property, a shortest run. After random ``walks`` nothing but these violations is proved:
    edges are their steps, and depth is the longest of them.
    """

    model: Model
    runs: Mapping[str, Sequence[Any]]
    states: int
    edges: int
    depth: int
    seconds: float
    complete: bool = True
    actions: Mapping[str, int] = field(default_factory=dict)
    levels: Sequence[int] = ()
    walks: int = 0

    @property
    def config(self) -> Config:
        return self.model.config

    @property
    def sizes(self) -> dict[str, int]:
        if self.walks:
            return {"walks": self.walks, "steps": self.edges, "states": self.states, "longest walk": self.depth}
        return {"states": self.states, "edges": self.edges, "depth": self.depth}

    def drawing(self, name: str) -> tuple[str, list[Event]]:
        """Title and events of the run that violates this property."""
        run = self.runs[name]
        return f"{self.config.name}: {name} is violated in {len(run)} steps", self.model.events(run)

    @property
    def verdict(self) -> str:
        """The verdict in words; a search that was cut off is "not checked"."""
        if self.runs:
            return ", ".join(f"{name} violated in {len(run)} steps" for name, run in self.runs.items())
        if self.walks:
            return "not seen to fail"
        return "holds" if self.complete else "not checked: too many states"

    def surprises(self, *, free: bool = False) -> list[str]:
        """How it differs from the manifest, one phrase each. ``free``: the manifest says nothing about it."""
        want = self.config.expected
        if self.walks:
            return [self.verdict] if self.runs and (free or not want.property) else []
        if want.property and not free:
            if want.property not in self.runs:
                return [f"{want.property} is not violated"]
            steps = len(self.runs[want.property])
            return [] if want.steps in (None, steps) else [f"{steps} steps where {want.steps} are expected"]
        if self.runs or not self.complete:
            return [self.verdict]
        pins = {} if free else asdict(self.config.counts)
        odd = [what for what, pin in pins.items() if pin not in (None, self.sizes[what])]
        return [f"{what} {self.sizes[what]} where {pins[what]} is expected" for what in odd]


def _predicates(protocol: Protocol) -> dict[str, Check]:
    return {**protocol.properties.INVARIANTS, **protocol.properties.NEVER}


def left_to_tlc(config: Config) -> str:
    """Why only TLC can judge this configuration, "" if the model can, too."""
    protocol = of_module(config.module)
    unknown = [name for name in config.invariants if name not in _predicates(protocol)]
    unknown += [name for name in config.properties if name not in protocol.properties.LIVENESS]
    if unknown:
        return f"no predicate for {', '.join(unknown)}"
    is_plain = config.specification in ("Spec", "BatchSpec") and not config.properties
    if config.specification not in twin.TTLS_RUN_OUT and not is_plain:
        return f"specification {config.specification}"
    return ""


def explore(
    config: Config,
    *,
    everything: bool = False,
    walks: int | None = None,
    length: int = 0,
    seed: int = 0,
    on_progress: Callable[..., None] | None = None,
) -> Found:
    """Search one configuration, or take random ``walks`` through it, with what it checks; and with all invariants if it
    is not about fair runs and ``everything`` is asked for. ``on_progress(..., states)`` is called now and then.

    Where the manifest expects a violation, the search ends with it: some of these spaces have no end.
    """
    if walks and config.properties:
        where = f"{config.name} is about {', '.join(config.properties)}"
        raise UnusableError("random walks check states, not runs", where, "search it without --random")
    if reason := left_to_tlc(config):
        raise UnusableError(f"{config.name} is left to TLC", reason, f"run `rallypoint tlc {config.name}`")
    model = Model(config)
    if config.properties:
        return _fair(model)
    names = [*(model.protocol.properties.INVARIANTS if everything else ()), *config.invariants]
    checks = {name: _predicates(model.protocol)[name] for name in names}
    if walks:
        seen = wander(model.space, checks, walks=walks, length=length, seed=seed, on_progress=on_progress)
        runs = {name: violation.run for name, violation in seen.violations.items()}
        return Found(model, runs, seen.states, seen.steps, seen.longest, seen.seconds, False, walks=seen.walks)
    first = config.expected.verdict == "violated" and not everything
    it = Explorer(model.space).explore(checks, stop_at_first=first, max_states=MAX_STATES, on_progress=on_progress)
    runs = {name: violation.run for name, violation in it.violations.items()}
    return Found(model, runs, it.states, it.edges, it.depth, it.seconds, it.complete, it.actions, it.levels)


def _fair(model: Model) -> Found:
    """The search for fair runs that violate the temporal properties of a configuration."""
    config, started = model.config, time.monotonic()
    judged = [model.protocol.properties.LIVENESS[name] for name in config.properties]
    try:
        verdicts = liveness.check(model.space, judged, ttls=twin.TTLS_RUN_OUT[config.specification])
    except MemoryError as error:
        raise UnusableError(f"{config.name} is too large for fair runs", str(error), "choose smaller numbers") from None
    runs = {name: verdict.violation.run for name, verdict in verdicts.items() if verdict.violation is not None}
    size = next(iter(verdicts.values()))
    return Found(model, runs, size.states, size.edges, size.depth, time.monotonic() - started)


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
            raise UnusableError("the graph is too large", where, todo)
        words = "\n".join(
            [model_text(protocol).state_text(space.rules, state), *(f"{w.id} {w.pc}" for w in state.workers)]
        )
        style = "" if number else ', style=bold, color="#cf222e"'
        nodes.append(f"  {number} [label={json.dumps(words, ensure_ascii=False)}{style}];")
        edges += (f"  {number} -> {target} [label={json.dumps(action)}];" for action, target in steps)
    return "\n".join([f"digraph {json.dumps(config.name)} {{", *nodes, *edges, "}", ""])
