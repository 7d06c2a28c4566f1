"""Finds the places from which agents send requests when a round changes, so that faults can aim at each of them."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

from rallypoint.testing.agent.simulation.cluster import SimulatedCluster
from rallypoint.testing.agent.simulation.places import current_places
from rallypoint.testing.agent.simulation.program import Program
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec
from rallypoint.testing.simulation.network import Socket

MAX_REQUESTS = 24


@cache
def request_sites(backend: str, program: Program | None) -> Mapping[str, int]:
    """Return the names of these places, and about how many requests are sent below each in one change.

    Of several places that always appear together, only the innermost is named.
    """
    requests: dict[str, list[int]] = {}
    job = JobSpec(backend, min_nodes=2, max_nodes=3, max_restarts=1, conf={"last_call_timeout": "1"})
    with SimulatedCluster(job, program) as cluster:
        before_send = cluster.network.before_send

        def note_stack(connection: Socket) -> None:
            before_send(connection)
            for place in dict.fromkeys(current_places()):
                requests.setdefault(place, []).append(cluster.requests)

        cluster.network.before_send = note_stack
        for name in "ABC":
            cluster.start_node(name)
        for fault in (Fault(FaultKind.FAIL_WORKER, "B"), Fault(FaultKind.KILL, "C")):
            cluster.wait_until(cluster.training_nodes, 10)
            cluster.inject(fault)
        cluster.finish_training()
        cluster.wait_until(lambda: len(cluster.exit_codes()) == 3, 10)
    names = {frozenset(numbers): name for name, numbers in reversed(requests.items())}
    sites = {name: min(MAX_REQUESTS, 1 + len(numbers) // 3) for numbers, name in names.items()}
    return dict(sorted(sites.items())) or {"": MAX_REQUESTS}
