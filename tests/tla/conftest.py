"""Real runs of TLC on the toy specifications. Each runs once, and many tests check its result."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import pytest
from tlc_graphs import state_graph
from toys import job

from rallypoint.tla.tools.graph import Graph
from rallypoint.tla.tools.output import TlcResult
from rallypoint.tla.tools.tlc import Job, run_all


def _jobs() -> dict[str, Job]:
    return {
        "holds": job(checked="INVARIANTS InRange NamedRight"),
        "invariant": job(checked="INVARIANTS InRange BelowTwo"),
        "initial state": job(checked="INVARIANT StartsAtOne"),
        "initial property": job(checked="PROPERTY StartsAtOne"),
        "action property": job(checked="PROPERTY NeverDown"),
        "dead end": job(checked="INVARIANT InRange", wraps=False),
        "lasso": job("FairSpec", "PROPERTIES ReachesMax StaysAtMax"),
        "stuttering": job("Spec", "PROPERTY ReachesMax"),
        "cut": job(checked="CONSTRAINT Small\nINVARIANT InRange"),
        "assertion": job("AssertingSpec"),
        "nobody": job("NobodySpec"),
        "warning": job("WarningSpec"),
        "parse error": job(module="Broken"),
    }


@pytest.fixture(scope="session")
def runs() -> Mapping[str, TlcResult]:
    """Return TLC's result for each job, by name."""
    jobs = _jobs()
    names = list(jobs)
    return {names[index]: result for index, result in run_all(list(jobs.values()), parallel=2)}


@pytest.fixture(scope="session")
def dumped() -> Callable[[str], Graph]:
    """Return a function that gives TLC's state graph of the toy specification. Each graph is computed once."""
    graphs: dict[str, Graph] = {}

    def graph(checked: str) -> Graph:
        if checked not in graphs:
            result, found = state_graph(job("FairSpec", checked))
            assert found is not None, result
            assert found.edges.total() == result.edges or "CONSTRAINT" in checked
            graphs[checked] = found
        return graphs[checked]

    return graph
