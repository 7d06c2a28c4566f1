"""TLC's graphs of the unchanged specification. They are cached in build/mutation until its text changes."""

from __future__ import annotations

import copyreg
import pickle
from collections import Counter
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from pathlib import Path

from tlc_graphs import state_graph

from rallypoint.spec.sources import ROOT
from rallypoint.tla.tools import manifest
from rallypoint.tla.tools.graph import Graph, Moves
from rallypoint.tla.tools.values import Fn, State

CACHE = ROOT / "build" / "mutation"

copyreg.pickle(Fn, lambda it: (Fn, (dict(it),)))  # It keeps its hash, which differs from process to process.


@dataclass(frozen=True)
class Reference:
    """One small configuration, and its graph according to TLC."""

    config: manifest.Config
    graph: Graph
    depth: int

    @cached_property
    def moves(self) -> dict[State, Moves]:
        return {state: Counter() for state in self.graph.states} | self.graph.moves()


def reference(config: manifest.Config, cache: Path = CACHE) -> Reference:
    """Return TLC's graph of this configuration. Liveness is left out, because it does not change the graph."""
    job = config.job(checking=False)
    file = cache / sha256((config.source() + job.cfg).encode()).hexdigest()[:16]
    if not file.is_file():
        result, graph = state_graph(job)
        assert graph is not None, f"{config.name}: {result.reason}"
        cache.mkdir(parents=True, exist_ok=True)
        file.with_suffix(".part").write_bytes(pickle.dumps((graph, result.depth)))
        file.with_suffix(".part").replace(file)
    return Reference(config, *pickle.loads(file.read_bytes()))
