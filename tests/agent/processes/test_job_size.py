"""The largest job that the manual states is what the real stores take, and only a job that cannot fit is refused."""

import re
from contextlib import contextmanager
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest
from torch.distributed.elastic.rendezvous import RendezvousConnectionError, RendezvousParameters, RendezvousStateError

from rallypoint.impl.agent.job.record import JobStore
from rallypoint.impl.agent.job.size import check_job_size
from rallypoint.impl.dynamic import wire
from rallypoint.impl.etcd_rendezvous import create_etcd3_handler, create_rdzv_handler
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.model.agent.job.record import Member
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.core.size import ROSTER_ON_ETCD2, ROSTER_ON_ETCD3, SHARED_STATE
from rallypoint.model.dynamic.document import Document
from rallypoint.testing import JobSpec
from rallypoint.testing.simulation import BACKENDS, SimulatedCluster

HOST = "h" * 32
PID = 123456
MARGIN = 0.03


def near(limit, host):
    """Return a number of nodes just below the limit, and one just above it."""
    return (int(limit.largest_job(host) * factor) for factor in (1 - MARGIN, 1 + MARGIN))


def roster_of(nodes, host):
    member = Member("a" * 12, "b" * 12, f"{host}-{PID}-{'c' * 20}", 3, host, 30.0, 120.0, "10.10.10.100", 40000)
    return Roster((member,) * nodes)


def state_of(nodes, host):
    names = tuple(sorted(f"{host}_{PID}_{wire.FIRST_FOLLOWER_ID + number}" for number in range(nodes)))
    document = Document(complete=True, participants=tuple(zip(names, range(nodes), strict=True)), beating=names)
    state = wire.state_of(document, wire.load_state(None), names[0], 0)
    return wire.dump_state(wire.with_heartbeats(state, {name: datetime.now(timezone.utc) for name in names}))


@contextmanager
def rendezvous_on(server, create, run_id, low=1, high=1):
    """The long TTL gives each request much time."""
    parameters = RendezvousParameters("etcd", server.get_endpoint(), run_id, low, high, keep_alive_ttl=60)
    rendezvous = create(parameters).rendezvous
    try:
        yield rendezvous
    finally:
        rendezvous.leave()


@pytest.mark.ci
@pytest.mark.parametrize(
    ("create", "host"),
    [
        pytest.param(create_etcd3_handler, "h" * 8, marks=pytest.mark.v3),
        pytest.param(create_etcd3_handler, HOST, marks=pytest.mark.v3),
        pytest.param(create_rdzv_handler, HOST, marks=pytest.mark.slow),
    ],
)
def test_etcd_takes_the_roster_of_the_largest_job_and_no_larger_one(own_etcd, create, host):
    with rendezvous_on(own_etcd, create, "job") as rendezvous:
        store = rendezvous.job_store()
        store.set_timeout(timedelta(seconds=120))
        job, (fewer, more) = JobStore(store), near(rendezvous.size_limit, host)
        job.write_roster("round", roster_of(fewer, host))
        with pytest.raises(RendezvousConnectionError, match="too large"):
            job.write_roster("round", roster_of(more, host))


@pytest.mark.ci
def test_the_shared_state_of_the_largest_job_can_be_read_and_no_larger_one():
    fewer, more = near(SHARED_STATE, HOST)
    assert len(wire.load_state(state_of(fewer, HOST)).participants) == fewer
    with pytest.raises(RendezvousStateError, match="the limit is"):
        wire.load_state(state_of(more, HOST))


@pytest.mark.v3
@pytest.mark.parametrize("max_request_bytes", [ROSTER_ON_ETCD3.max_bytes, 2_500_000])
def test_on_etcd3_a_job_is_refused_by_the_limit_that_this_etcd_has(max_request_bytes):
    fewer, more = near(ROSTER_ON_ETCD3._replace(max_bytes=max_request_bytes), HOST)
    with EtcdServer(extra_args=[f"--max-request-bytes={max_request_bytes}"]) as server:
        with rendezvous_on(server, create_etcd3_handler, "fits", fewer, fewer) as rendezvous:
            check_job_size(rendezvous, HOST)
        with (
            rendezvous_on(server, create_etcd3_handler, "large", more, more) as rendezvous,
            pytest.raises(ValueError, match=r"about 9,600 nodes fit .* raise etcd's --max-request-bytes"),
        ):
            check_job_size(rendezvous, HOST)


@pytest.mark.parametrize("backend", [backend for backend in BACKENDS if backend != "rallypoint-etcd3"])
def test_a_minimum_that_cannot_fit_ends_the_agent_at_once(backend):
    with SimulatedCluster(JobSpec(backend, 100_000, 100_000)) as cluster:
        cluster.start_node("A")
        assert cluster.wait_until(cluster.exit_codes, 2)
        assert cluster.exit_codes() == {"A": 1}
        assert "--nnodes asks for at least 100,000 nodes" in cluster.timeline()


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_huge_maximum_only_gets_a_warning(backend):
    with SimulatedCluster(JobSpec(backend, 1, 100_000)) as cluster:
        cluster.start_node("A")
        assert cluster.wait_until(cluster.training_nodes, 120), cluster.timeline()
        assert sum("--nnodes" in line.text and "100,000" in line.text for line in cluster.world.warnings) == 1


def test_the_manual_states_these_limits():
    manual = (Path(__file__).parents[3] / "docs/reference/benchmarks.md").read_text(encoding="utf-8")
    stated = re.findall(
        r"(?m)^\| `rallypoint-.*\| ([0-9,]+) \| ([0-9,]+) \|$", manual.partition("## The largest job")[2]
    )
    limits = ROSTER_ON_ETCD3, SHARED_STATE, ROSTER_ON_ETCD2
    assert stated == [tuple(f"{round(it.largest_job('h' * length), -2):,}" for length in (8, 32)) for it in limits]
