"""Finds out which layer of checks kills a mutant of the model.

* ``graph``: in some state of a small space, the mutant's steps or public results differ from those in TLC's graph.
* ``contracts``: a function breaks its contract on one of the arguments that hypothesis has generated.
* ``tests``: one of the protocol's examples in tests/model fails.
* ``counts``, ``invariants`` (with liveness) and ``hypothesis`` (random jobs, on etcd v2 only) need a search for each
  mutant, so they run only on request.

The first three layers consist of many small probes. Each runs once on the correct code, to record the lines that it
executes. A mutant is then planted in a child process, where only the probes that execute its statement run.
"""

from __future__ import annotations

import functools
import gc
import json
import os
import signal
import sys
import traceback
from collections import ChainMap, Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from importlib import import_module
from itertools import chain, islice, product, zip_longest
from types import FrameType, ModuleType
from typing import Any

import job_machine
import pytest
from contracts import CONTRACTS
from hypothesis import is_hypothesis_test
from mutate import Mutant, file_of, plant
from reference import Reference
from running import drawn_arguments
from subjects import Subject

from rallypoint.model.explorer import Explorer
from rallypoint.model.relation import fair_steps, relation, steps
from rallypoint.spec import liveness
from rallypoint.spec.protocols import of_module
from rallypoint.tla.tools.twin import TTLS_RUN_OUT, model_graph, numbered, public_results

QUICK_LAYERS = ("graph", "contracts", "tests")
LAYERS = (*QUICK_LAYERS, "counts", "invariants", "hypothesis")
CONTRACT_EXAMPLES = 100
JOBS = 60
PROBE_LIMIT_S = 5.0
LAYER_LIMIT_S = 120.0
"""Both are processor time. A mutant that needs more counts as one that does not end."""

Outcome = dict[str, str]
"""Maps each layer that has killed the mutant to the check that did so."""
Probe = Callable[[], bool]
"""Returns whether the code behaves like the correct code."""


class EndlessError(BaseException):
    """A mutant has used up its processor time. It is no Exception, so that the code under test does not catch it."""


class Space:
    """The model's side of one reference graph."""

    def __init__(self, reference: Reference) -> None:
        self.reference, self.name = reference, reference.config.name
        self.protocol = of_module(reference.config.module)
        self._twin = self.protocol.twin
        self._ttls = TTLS_RUN_OUT.get(reference.config.specification)
        self.right_steps: dict[Any, list[tuple[str, Any]]] = {}

    def start(self) -> Any:
        """Make the model's configuration, and return its initial state."""
        self.config = self._twin.model_config(self.reference.config)
        return relation(self.config).initial(self.config)

    def steps(self, state: Any) -> list[tuple[str, Any]]:
        if self._ttls is None:
            return [(step.action, step.state) for step in steps(self.config, state)]
        return [(step.action, step.state) for _, step in fair_steps(self.config, state, self._ttls)]

    def is_as_in_tlc(self) -> bool:
        """Is the graph of ``right_steps`` the one that TLC has found?"""
        named = {state: self._twin.tla_state(self.config, state) for state in self.right_steps}
        moves = {
            named[state]: Counter((action, named[target]) for action, target in found)
            for state, found in self.right_steps.items()
        }
        return len(moves) == len(named) and moves == self.reference.moves and self.starts_right()

    def starts_right(self) -> bool:
        state = self.start()
        return {self._twin.tla_state(self.config, state)} == self.reference.graph.initial and self.agrees_in(state)

    def agrees_in(self, state: Any) -> bool:
        """Are the steps in this state those of TLC? If they differ only in what TLA+ omits, the whole graph decides."""
        found = self.steps(state)
        if found == self.right_steps.get(state):
            return True
        named = Counter((action, self._twin.tla_state(self.config, target)) for action, target in found)
        return named == self.reference.moves.get(self._twin.tla_state(self.config, state)) and self._has_tlcs_graph

    def returns_as_in_tlc(self, state: Any) -> bool:
        """Do the public calls return in this state what they return in TLC's?"""
        expected = self.reference.graph.results[self._twin.tla_state(self.config, state)]
        return public_results(self.config, [state]) == [expected]

    @cached_property
    def _has_tlcs_graph(self) -> bool:
        signal.setitimer(signal.ITIMER_VIRTUAL, LAYER_LIMIT_S)  # This takes longer than a probe may.
        specification, graph = self.reference.config.specification, self.reference.graph
        has_more_states = any(islice(numbered(self.config, specification), len(graph.states), None))
        return not has_more_states and model_graph(self.config, self._twin.tla_state, specification) == graph

    def search(self) -> tuple[bool, list[str]]:
        """Explore the whole space. Return whether its size is right, and which properties are violated."""
        self.start()
        config, graph, properties = self.reference.config, self.reference.graph, self.protocol.properties
        size, limit = (len(graph.states), graph.edges.total()), 2 * len(graph.states)
        if self._ttls is None:
            checks = {name: properties.INVARIANTS[name] for name in config.invariants}
            found = Explorer(self.config).explore(checks, max_states=limit)
            return (found.states, found.edges) == size, list(found.violations)
        judged = [properties.LIVENESS[name] for name in config.properties]
        try:
            verdicts = liveness.check(self.config, judged, ttls=self._ttls, max_states=limit)
        except MemoryError:
            return False, []
        violated = [name for name, verdict in verdicts.items() if verdict.violation]
        return all((verdict.states, verdict.edges) == size for verdict in verdicts.values()), violated


class Judge:
    """The checks of one protocol. Raises AssertionError if they reject the correct code."""

    def __init__(self, subject: Subject, references: Sequence[Reference]) -> None:
        self._subject = subject
        self._files = set(map(file_of, subject.modules))
        self._probes: dict[tuple[str, str, frozenset[tuple[str, int]]], list[Probe]] = defaultdict(list)
        self._spaces = [Space(reference) for reference in references]
        gc.unfreeze()  # Frozen objects are not listed.
        self._caches = [it for it in gc.get_objects() if _is_cache_of_the_model(it)]
        for space in self._spaces:
            self._record_space(space)
        for contract in CONTRACTS[subject.name]:
            for arguments in drawn_arguments(contract, CONTRACT_EXAMPLES):
                self._record_check("contracts", contract.name, partial(contract.check, **arguments))
        for name, example in chain.from_iterable(_examples(import_module(module)) for module in subject.examples):
            self._record_check("tests", name, example)

    def judge(self, mutant: Mutant | None, *, every_layer: bool = False) -> Outcome:
        """Return the first quick layer that kills the mutant, or all layers that do. None is the unchanged code."""

        def ask() -> Outcome:
            if mutant is not None:
                plant(mutant)
            self._clear_caches()
            outcome = {}
            for layer in LAYERS if every_layer else QUICK_LAYERS:
                if where := self._ask(layer, mutant):
                    outcome[layer] = where
                    if not every_layer:
                        break
            return outcome

        return _in_child(ask)

    def _record_space(self, space: Space) -> None:
        self._clear_caches()
        with self._recording("graph", space.name, space.starts_right):
            queue = [space.start()]
        known = {queue[0]: queue[0]}
        for state in queue:
            with self._recording("graph", space.name, partial(space.agrees_in, state)):
                found = space.steps(state)
            space.right_steps[state] = [(action, known.setdefault(target, target)) for action, target in found]
            queue += list(islice(reversed(known), len(known) - len(queue)))
        assert space.is_as_in_tlc(), f"the right model differs from TLC in {space.name}"
        for state in queue:
            with self._recording("graph", space.name, partial(space.returns_as_in_tlc, state)):
                assert space.returns_as_in_tlc(state), f"the right model's results differ from TLC's in {space.name}"

    def _record_check(self, layer: str, name: str, check: Callable[[], None]) -> None:
        self._clear_caches()
        with self._recording(layer, name, partial(_passes, check)):
            try:
                check()
            except (Exception, pytest.fail.Exception) as error:
                raise AssertionError(f"the right code fails {name}: {error!r}") from error

    @contextmanager
    def _recording(self, layer: str, where: str, probe: Probe) -> Iterator[None]:
        """Register the probe under the lines that the body executes."""
        lines = set()

        def on_line(frame: FrameType, event: str, argument: object) -> Any:
            lines.add((frame.f_code.co_filename, frame.f_lineno))
            return on_line

        before = sys.gettrace()
        sys.settrace(lambda frame, *_: on_line if frame.f_code.co_filename in self._files else None)
        try:
            yield
        finally:
            sys.settrace(before)
        self._probes[layer, where, frozenset(lines)].append(probe)

    def _clear_caches(self) -> None:
        for cache in self._caches:
            cache.cache_clear()

    def _ask(self, layer: str, mutant: Mutant | None) -> str:
        """Return the check with which the layer kills the planted mutant, or "" if it survives."""
        if layer in QUICK_LAYERS:
            return next(filter(None, (_tell(*it, PROBE_LIMIT_S) for it in self._reaching(layer, mutant))), "")
        if layer == "hypothesis":
            return _tell("drawn jobs", partial(_passes, _play_jobs)) if self._subject.name == "etcd" else ""
        holds = (lambda it: it.search()[0]) if layer == "counts" else (lambda it: not it.search()[1])
        return next(filter(None, (_tell(space.name, partial(holds, space)) for space in self._spaces)), "")

    def _reaching(self, layer: str, mutant: Mutant | None) -> Iterator[tuple[str, Probe]]:
        """Yield the probes that execute the mutant's statement, first one for each path through the code."""
        lines = set() if mutant is None else {(file_of(mutant.module), line) for line in mutant.lines}
        groups = (
            [(where, probe) for probe in probes]
            for (its_layer, where, executed), probes in self._probes.items()
            if its_layer == layer and (mutant is None or not lines.isdisjoint(executed))
        )
        return filter(None, chain.from_iterable(zip_longest(*groups)))


def _examples(module: ModuleType) -> Iterator[tuple[str, Callable[[], None]]]:
    """Yield each case of each test of the module. Starting pytest for a mutant would take far longer than they do."""
    for name, test in vars(module).items():
        if name.startswith("test_") and not is_hypothesis_test(test):
            tables = [mark.args for mark in getattr(test, "pytestmark", ()) if mark.name == "parametrize"]
            cases = (
                [{names: row} if isinstance(names, str) else dict(zip(names, row, strict=True)) for row in rows]
                for names, rows in tables
            )
            for case in product(*cases):
                yield name, partial(test, **ChainMap(*case))


def _is_cache_of_the_model(it: object) -> bool:
    return type(it) is functools._lru_cache_wrapper and it.__module__.startswith(
        ("rallypoint.model", "rallypoint.tla.tools.twin")
    )


def _passes(check: Callable[[], None]) -> bool:
    check()
    return True


def _play_jobs() -> None:
    job_machine.play(job_machine.job_machine(job_machine.MODULES), JOBS)


def _tell(where: str, probe: Probe, limit_s: float = LAYER_LIMIT_S) -> str:
    """Return ``where`` if the probe fails, raises or does not end, and "" otherwise."""
    signal.setitimer(signal.ITIMER_VIRTUAL, limit_s)
    try:
        return "" if probe() else where
    except (AssertionError, pytest.fail.Exception):
        return where
    except (Exception, EndlessError) as error:
        return f"{where}: {type(error).__name__}"
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)


def _in_child(function: Callable[[], Any]) -> Any:
    """Return what the function returns in a forked process. If it fails there, that is an error and no kill."""

    def interrupt(*_: object) -> None:
        raise EndlessError

    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            gc.freeze()  # Otherwise the collector would copy all pages of the parent.
            signal.signal(signal.SIGVTALRM, interrupt)
            os.write(writer, json.dumps(function()).encode())
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(writer)
    try:
        with open(reader, "rb") as pipe:
            answer = pipe.read()
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    assert answer, "the process of the mutant has ended without a verdict"
    return json.loads(answer)
