"""Nodes with different protocol numbers never train together. The one that does not fit is told both versions."""

from unittest.mock import patch

import pytest
from scripted_jobs import (
    ETCD,
    ETCD3,
    ETCD_V2,
    EVERY_BACKEND,
    log_of,
    round_sizes,
    seconds_until_training,
    start,
    with_rare_polls,
)

from rallypoint.impl.core.version import RELEASE
from rallypoint.model.agent.job.record import INTERRUPTED, RUNNING, Record, decode_record, encode_record
from rallypoint.model.core.codec import decode, encode
from rallypoint.model.core.release import Release
from rallypoint.model.errors import BrokenDocumentError
from rallypoint.testing.agent.simulation.cluster import installed_program
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec
from rallypoint.testing.simulation import SimulatedCluster

OLDER, NEWER = Release(), Release(RELEASE.protocol + 1, "99.0")


def job(backend, min_nodes, max_nodes, **conf):
    return SimulatedCluster(JobSpec(backend, min_nodes, max_nodes, 0, {"last_call_timeout": "1", **conf}))


def start_with(release, cluster, names):
    with patch.object(installed_program().module("rallypoint.impl.agent.job.driver"), "RELEASE", release):
        for name in names:
            cluster.start_node(name)
        cluster.advance(0.3)


def is_refused(cluster, name, other):
    words = (f"runs rallypoint {RELEASE.version}", f"runs rallypoint {other.version}")
    return cluster.exit_codes().get(name) == 1 and all(word in log_of(cluster, name) for word in words)


@pytest.mark.parametrize("backend", EVERY_BACKEND)
@pytest.mark.parametrize("other", [OLDER, NEWER])
@with_rare_polls
def test_a_newcomer_is_refused_and_restarts_nobody(backend, other):
    with job(backend, 2, 3) as cluster:
        start_with(other, cluster, "AB")
        seconds_until_training(cluster, "AB")
        cluster.start_node("X")
        cluster.advance(15)
        assert is_refused(cluster, "X", other), cluster.timeline()
        assert (cluster.training_nodes(), round_sizes(cluster)) == (["A", "B"], [2])


@pytest.mark.parametrize("backend", EVERY_BACKEND)
def test_before_the_first_round_the_older_node_is_refused(backend):
    with job(backend, 2, 2) as cluster:
        start_with(RELEASE, cluster, "A")
        start_with(OLDER, cluster, "X")
        cluster.advance(5)
        assert is_refused(cluster, "X", OLDER), cluster.timeline()
        cluster.start_node("B")
        seconds_until_training(cluster, "AB")
        assert round_sizes(cluster) == [2]


def test_a_node_refuses_the_ranks_from_a_coordinator_that_compares_no_protocols():
    planning = installed_program().module("rallypoint.model.agent.job.planning")
    with job(ETCD3, 2, 2) as cluster, patch.object(planning, "find_release_conflict", lambda offers: None):
        start_with(OLDER, cluster, "A")
        cluster.start_node("X")
        cluster.advance(5)
        assert is_refused(cluster, "X", OLDER), cluster.timeline()


def test_a_standby_that_has_come_before_the_first_record_is_refused():
    with job(ETCD3, 1, 1) as cluster:
        start_with(OLDER, cluster, "A")
        seconds_until_training(cluster, "A")
        arriving = installed_program().module("rallypoint.model.agent.job.machine.arriving")
        with patch.object(arriving, "describe_other_options", lambda setup, found: ""):
            cluster.start_node("X")
            cluster.advance(5)
        assert is_refused(cluster, "X", OLDER), cluster.timeline()
        assert (cluster.training_nodes(), round_sizes(cluster)) == (["A"], [1])


@pytest.mark.parametrize("backend", [ETCD3, ETCD, ETCD_V2])
def test_a_killed_job_can_be_launched_again_with_another_version_at_once(backend):
    with job(backend, 2, 2, outage_timeout="15") as cluster:
        start_with(OLDER, cluster, "AB")
        seconds_until_training(cluster, "AB")
        for name in "AB":
            cluster.inject(Fault(FaultKind.KILL, name))
        for name in "XY":
            cluster.start_node(name)
        seconds_until_training(cluster, "XY")


def test_another_version_with_the_same_protocol_joins():
    with job(ETCD3, 2, 3) as cluster:
        start(cluster, "AB")
        start_with(RELEASE._replace(version="99.0"), cluster, "C")
        seconds_until_training(cluster, "ABC")


def test_an_agent_that_reads_the_record_as_plain_json_gets_an_error_with_both_versions():
    record = Record("job", "round", 1, RUNNING)
    text = encode_record(record, b"")
    assert decode_record(text) == record
    with pytest.raises(BrokenDocumentError, match=r"0\.7\.0.*0\.6\.0 or older"):
        decode(Record, text)


def test_only_a_new_round_takes_the_record_away_from_such_agents():
    record = Record("job", "round", 1, RUNNING)
    ended = record._replace(phase=INTERRUPTED)
    assert decode(Record, encode_record(ended, encode(record))) == ended
    with pytest.raises(BrokenDocumentError):
        decode(Record, encode_record(record._replace(round_id="next", round=2), encode(ended)))
