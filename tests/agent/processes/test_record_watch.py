"""On etcd's v3 API, members learn of the job record's changes by a watch, and do not depend on it."""

import time
from base64 import b64encode

import pytest
from whole_jobs import Job

from rallypoint.impl.etcd3 import bell
from rallypoint.model.agent.job import limits
from rallypoint.testing.processes.network import isolated
from rallypoint.testing.proxies.proxy import V3_WATCH, FaultProxy, ProxyFault

pytestmark = pytest.mark.ci
NEVER_S = 600
WORKER = "touch $JOB_NODE$RALLYPOINT_ROUND; until rm fail-$JOB_NODE 2>&-; do sleep 0.2; done; exit 1"


def job_behind_proxy():
    """Only the record tells node B that the worker of node A has failed, because its own worker talks to nobody."""
    job = Job("rallypoint-etcd3", "2", "--max-restarts=3", conf=f"keep_alive_ttl={NEVER_S}")
    proxy = FaultProxy(("127.0.0.1", job.etcd.get_port()))
    job.command = ["sh", "-c", WORKER]
    job.start("A")
    job.start("B", f"--rdzv-endpoint={proxy.endpoint}")
    job.until(lambda: (job.path / "B1").exists() and requests_for_record(job, proxy, V3_WATCH))
    time.sleep(1)  # The read that follows the start of the watch is not to be counted.
    return job, proxy


def is_about_record(exchange):
    return b64encode(b"/torchelastic/p2p/run_job/job3/k/record") in exchange.body


def requests_for_record(job, proxy, path):
    return sum(one.path == path and is_about_record(one) for one in proxy.seen())


def restart(job):
    job.touch("fail-A")
    job.until((job.path / "B2").exists)
    job.says("B", "(restart 1 of 3)")


@isolated(300)
def test_an_idle_member_does_not_read_the_record_and_yet_learns_of_a_change():
    limits.IDLE_POLL_INTERVAL_S = NEVER_S
    job, proxy = job_behind_proxy()
    before = requests_for_record(job, proxy, "/v3/kv/range")
    time.sleep(3)
    assert before > 0
    assert requests_for_record(job, proxy, "/v3/kv/range") - before <= 2  # Polling takes 30.
    restart(job)
    assert requests_for_record(job, proxy, V3_WATCH) == 1


@pytest.mark.parametrize("is_lost_for_good", [False, True])
@isolated(300)
def test_a_member_whose_watch_is_cut_does_not_wait_for_a_timer(is_lost_for_good):
    limits.IDLE_POLL_INTERVAL_S = bell.MAX_WATCH_AGE_S = NEVER_S
    job, proxy = job_behind_proxy()
    if is_lost_for_good:
        proxy.order(ProxyFault.DROP_REQUEST, lambda one: one.path == V3_WATCH and is_about_record(one), times=10**6)
    proxy.cut()
    restart(job)


@pytest.mark.parametrize(("poll_interval", "watch_age"), [(3, NEVER_S), (NEVER_S, 3)])
@isolated(300)
def test_a_watch_that_has_gone_silent_only_delays(poll_interval, watch_age):
    limits.IDLE_POLL_INTERVAL_S, bell.MAX_WATCH_AGE_S = poll_interval, watch_age
    job, proxy = job_behind_proxy()
    proxy.silence()
    restart(job)
