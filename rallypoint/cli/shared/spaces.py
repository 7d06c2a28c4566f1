"""Searches the Python model of any manifest entry, and describes its state graph and its counterexamples."""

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
from rallypoint.model.explorer import Check, Explorer, collector_off
from rallypoint.model.relation import paid
from rallypoint.model.walks import wander
from rallypoint.spec import liveness
from rallypoint.spec.parts import Protocol
from rallypoint.spec.protocols import of_module
from rallypoint.spec.sequence import Event
from rallypoint.tla.tools import twin
from rallypoint.tla.tools.faults import CALLS
from rallypoint.tla.tools.graph import Graph
from rallypoint.tla.tools.manifest import Config

MAX_STATES = 1_000_000
DRAWN_STATES = 2_000

CHOICES = {"rejoins", "closes", "finishes", "restarts", *CALLS}
"""The budgets for steps that a node chooses to take. All other budgets limit faults."""

set_option = click.option(
    "--set",
    "changes",
    multiple=True,
    metavar="NAME=NUMBER",
    help="Another number for a constant of the named configurations, such as LostReplies=2 or N=3.",
)


class Model:
    """An entry of the manifest (``config``), and the same configuration in its model's form (``space``)."""

    def __init__(self, config: Config, protocol: Protocol | None = None) -> None:
        self.config, self.protocol = config, protocol or of_module(config.module)
        self.space = self.protocol.twin.model_config(config)

    def __reduce__(self) -> tuple[type[Model], tuple[Config]]:
        """Pickle only the configuration, from which the rest can be built again."""
        return Model, (self.config,)

    def rows(self, run: Sequence[Any]) -> list[dict[str, Any]]:
        """Describe each step of a run as a row of a table."""
        return run_rows(self.space.rules, run, model_text(self.protocol))

    def events(self, run: Sequence[Any]) -> list[Event]:
        """Describe each step of a run as an event of a sequence diagram."""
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
        """Say whose rules the nodes in these slots follow. Without a slot, this covers all nodes."""
        slots = slots or tuple(range(self.space.workers))
        owners = {"PyTorch's" if model_text(self.protocol).is_theirs(self.space, slot) else "ours" for slot in slots}
        return " and ".join(sorted(owners))

    def meaning(self, name: str) -> str:
        """Explain a property by its docstring, or else by the configuration's description."""
        statement = self.protocol.statement(name)
        return f"{name} says: {statement}" if statement else f"How {name} is violated: {self.config.about}"


@dataclass(frozen=True, slots=True)
class Found:
    """The result of a search.

    ``runs`` has a shortest run for each violated property. ``depth`` counts the levels of the search from 1, and
    ``levels`` has the number of states on each, if the search counts them. Random ``walks`` prove nothing but the
    violations. For them, ``edges`` counts the steps, and ``depth`` is the length of the longest walk.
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
        """Return the title and the events of the run that violates this property."""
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
        """List the differences from the manifest. With ``free``, ignore its expectations."""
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
        differing = [what for what, pin in pins.items() if pin not in (None, self.sizes[what])]
        return [f"{what} {self.sizes[what]} where {pins[what]} is expected" for what in differing]


def _predicates(protocol: Protocol) -> dict[str, Check]:
    return {**protocol.properties.INVARIANTS, **protocol.properties.NEVER}


def left_to_tlc(config: Config) -> str:
    """Return why only TLC can check this configuration, or "" if the model can check it, too."""
    protocol = of_module(config.module)
    unknown = [name for name in config.invariants if name not in _predicates(protocol)]
    unknown += [name for name in config.action_properties if name not in protocol.action_properties]
    unknown += [name for name in config.properties if name not in protocol.properties.LIVENESS]
    if unknown:
        return f"no predicate for {', '.join(unknown)}"
    is_plain = config.specification in ("Spec", "BatchSpec") and not config.properties
    if config.specification not in twin.TTLS_RUN_OUT and not is_plain:
        return f"specification {config.specification}"
    return ""


@collector_off()  # Otherwise it would scan all states once more, just before they are freed.
def explore(
    config: Config,
    *,
    everything: bool = False,
    walks: int | None = None,
    length: int = 0,
    seed: int = 0,
    on_progress: Callable[..., None] | None = None,
    max_states: int | None = None,
    protocol: Protocol | None = None,
) -> Found:
    """Search one configuration for violations of its properties, or take a number of random ``walks`` through it.

    With ``everything``, all safety properties are checked, unless the configuration is about liveness. The last
    argument of ``on_progress`` is the number of states so far. If the manifest expects a violation, the search stops
    there, because some of these state spaces are infinite. A search that exceeds ``max_states`` returns as incomplete.
    A ``protocol`` supplies other predicates than the usual ones.
    """
    if walks and config.properties:
        where = f"{config.name} is about {', '.join(config.properties)}"
        raise UnusableError("random walks check states, not runs", where, "search it without --random")
    if reason := left_to_tlc(config):
        raise UnusableError(f"{config.name} is left to TLC", reason, f"run `rallypoint tlc {config.name}`")
    model = Model(config, protocol)
    if config.properties:
        return _search_fair_runs(model, max_states)
    names = [*(model.protocol.properties.INVARIANTS if everything else ()), *config.invariants]
    checks = {name: _predicates(model.protocol)[name] for name in names}
    known = model.protocol.action_properties
    of_steps = known if everything else {name: known[name] for name in config.action_properties}
    if walks:
        seen = wander(
            model.space,
            checks,
            walks=walks,
            length=length,
            seed=seed,
            action_properties=of_steps,
            on_progress=on_progress,
        )
        runs = {name: violation.run for name, violation in seen.violations.items()}
        return Found(model, runs, seen.states, seen.steps, seen.longest, seen.seconds, False, walks=seen.walks)
    first = config.expected.verdict == "violated" and not everything
    limit = max_states or MAX_STATES
    it = Explorer(model.space).explore(
        checks, action_properties=of_steps, stop_at_first=first, max_states=limit, on_progress=on_progress
    )
    runs = {name: violation.run for name, violation in it.violations.items()}
    return Found(model, runs, it.states, it.edges, it.depth, it.seconds, it.complete, it.actions, it.levels)


def _search_fair_runs(model: Model, max_states: int | None) -> Found:
    """Search for fair runs that violate the temporal properties of a configuration."""
    config, started = model.config, time.monotonic()
    properties = [model.protocol.properties.LIVENESS[name] for name in config.properties]
    limit = {"max_states": max_states} if max_states else {}
    try:
        verdicts = liveness.check(model.space, properties, ttls=twin.TTLS_RUN_OUT[config.specification], **limit)
    except MemoryError as error:
        if max_states:
            return Found(model, {}, max_states, 0, 0, time.monotonic() - started, complete=False)
        raise UnusableError(f"{config.name} is too large for fair runs", str(error), "choose smaller numbers") from None
    runs = {name: verdict.violation.run for name, verdict in verdicts.items() if verdict.violation is not None}
    size = next(iter(verdicts.values()))
    return Found(model, runs, size.states, size.edges, size.depth, time.monotonic() - started)


def graph(config: Config) -> Graph:
    """Return the model's labelled state graph, for a comparison with TLC's."""
    twin_module = of_module(config.module).twin
    return twin.model_graph(twin_module.model_config(config), twin_module.tla_state, config.specification)


def dot(config: Config) -> str:
    """Return the model's graph for Graphviz. Raises UnusableError if it has more than ``DRAWN_STATES`` states."""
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
