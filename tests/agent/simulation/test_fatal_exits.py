"""An exit code in ``fatal_exit_codes`` ends the job, although restarts are left."""

import re

import pytest
from scripted_jobs import ETCD3, EVERY_BACKEND, log_of, punctual_cluster, round_sizes, seconds_until_training, start

from rallypoint.impl.core.options import parse_options
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, Outcome


def job(backend):
    return punctual_cluster(JobSpec(backend, 1, 2, 5, collectives_hang=True, conf={"fatal_exit_codes": "42+43"}))


def assert_fails_at_once(cluster, nodes):
    assert cluster.wait_until(lambda: set(nodes) <= cluster.exit_codes().keys(), 8), cluster.timeline()
    assert (round_sizes(cluster), cluster.world.crashes) == ([2], [])
    for node in nodes:
        assert cluster.exit_codes()[node] == 1
        line = f"on {cluster.host_name('B')}.* fatal_exit_codes forbids a restart.* rank 1.* exit code 43"
        assert re.search(line, log_of(cluster, node)), cluster.timeline()


@pytest.mark.parametrize("backend", EVERY_BACKEND)
def test_a_fatal_exit_fails_the_job_on_all_nodes(backend):
    with job(backend) as cluster:
        start(cluster, "AB", "C")
        cluster.agents["B"].workers[0].end(Outcome.FAILED, 43)
        assert_fails_at_once(cluster, "ABC")


@pytest.mark.parametrize("backend", EVERY_BACKEND)
def test_a_fatal_exit_counts_after_the_restart_is_decided(backend):
    with job(backend) as cluster:
        start(cluster, "AB", "C")
        [worker] = cluster.agents["B"].workers
        cleaning_up = worker.status()._replace(errors=("ValueError: bad configuration",), is_uncaught=True)
        worker.status = lambda: cleaning_up
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "A"))
        assert cluster.wait_until(lambda: "to finish handling an exception" in log_of(cluster, "B"), 10)
        worker.end(Outcome.FAILED, 43)
        assert_fails_at_once(cluster, "ABC")


def test_a_fatal_exit_waits_for_no_roll_call():
    with job(ETCD3) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(FaultKind.POWER_OFF, "A"))
        cluster.agents["B"].workers[0].end(Outcome.FAILED, 43)
        assert_fails_at_once(cluster, "B")


def test_any_other_exit_code_restarts_the_workers():
    with job(ETCD3) as cluster:
        start(cluster, "AB")
        cluster.agents["B"].workers[0].end(Outcome.FAILED, 41)
        seconds_until_training(cluster, "AB")


@pytest.mark.parametrize(("value", "codes"), [("1+255", (1, 255)), (42, (42,)), ([42, 43], (42, 43))])
def test_the_option_takes_text_and_numbers(value, codes):
    assert parse_options({"fatal_exit_codes": value}, "c10d").fatal_exit_codes == codes


@pytest.mark.parametrize("value", ["", "0", "256", "-9", "42+", "40-43", True])
def test_the_option_refuses_what_is_no_exit_code(value):
    with pytest.raises(ValueError, match="exit codes from 1 to 255"):
        parse_options({"fatal_exit_codes": value}, "c10d")
