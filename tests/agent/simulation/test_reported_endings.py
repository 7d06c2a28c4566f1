"""The history, the page, the metrics and the alerts say what has become of a simulated job."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from scripted_jobs import C10D, ETCD3, seconds_until_training, start
from test_commands import Call, job

from rallypoint.agent.history.jobs import WRITE_DELAY_S
from rallypoint.cli.agent.status.metrics import history_exposition
from rallypoint.cli.agent.status.page import draw_page
from rallypoint.model.agent.job.history import find_alive_interval_s
from rallypoint.testing.agent.invariants.promises.reports import read_accounts
from rallypoint.testing.cluster import Fault, FaultKind, NodeSpec
from rallypoint.testing.simulation.kernel import EPOCH

ALERTS = Path(__file__).parents[3] / "examples/alerts.yaml"
DEAD, HUNG = "RallypointJobDead", "RallypointJobHung"


def strike(kind, nodes, seconds=0):
    return lambda cluster: [cluster.inject(Fault(kind, node, seconds)) for node in nodes]


def stop_between_rounds(cluster):
    strike(FaultKind.KILL, "B")(cluster)
    cluster.advance(15)
    Call(cluster, "stop").result()


def launch_after_success(cluster):
    cluster.finish_training()
    cluster.advance(10)
    cluster.start_node("C", NodeSpec(host="A"))


CASES = {
    "it trains": (lambda cluster: None, "", "is running", None),
    "it succeeds": (lambda cluster: cluster.finish_training(), "succeeded", "has succeeded", None),
    "it is stopped": (lambda cluster: Call(cluster, "stop").succeeds(), "stopped", "was stopped", None),
    "it is stopped between rounds": (stop_between_rounds, "stopped", "was stopped", None),
    "it fails": (strike(FaultKind.TERMINATE, "A"), "failed", "has failed", DEAD),
    "the store's host is killed": (strike(FaultKind.KILL, "A"), "unknown", "has ended without", DEAD),
    "all nodes are killed": (strike(FaultKind.KILL, "AB"), "unknown", "has ended without", DEAD),
    "the next launch fails": (launch_after_success, "failed", "has failed", DEAD),
    "it hangs": (strike(FaultKind.HANG_WORKER, "B", 9000), "", "stands still", HUNG),
}


def check_alerts(metrics, expected, folder):
    """promtool's clock begins with the job. At 16 minutes, progress in the job's first minute is too old."""
    series = [line.rpartition(" ") for line in metrics.splitlines() if not line.startswith("#")]
    firing = [{"labels": f'{{alertname="{expected}"}}', "value": 1}] if expected else []
    query = {"expr": 'count by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "16m", "exp_samples": firing}
    inputs = [
        {"series": name, "values": f"{float(value) - EPOCH * ('timestamp' in name)}+0x20"} for name, _, value in series
    ]
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [query]}
    (folder / "test.json").write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": [test]}))
    subprocess.run(["promtool", "test", "rules", folder / "test.json"], check=True, timeout=120)


@pytest.mark.ci
@pytest.mark.skipif(not (shutil.which("promtool") or os.environ.get("CI")), reason="not checked: promtool is missing")
@pytest.mark.parametrize("case", CASES)
def test_each_ending_has_its_own_report_and_only_a_dead_or_hung_job_raises_an_alert(case, tmp_path):
    happen, ending, headline, alert = CASES[case]
    with job(C10D, 2, 2, 1, join_timeout="40") as cluster:
        start(cluster, "AB")
        cluster.advance(5)
        happen(cluster)
        cluster.advance(120 - cluster.now)
        jobs = [account.job for account in read_accounts(cluster)]
    assert jobs[-1].ending == ending
    assert f"” {headline}" in draw_page(jobs[-1])
    metrics = history_exposition(jobs)
    if ending == "stopped":  # The released metric keeps its meaning.
        assert 'rallypoint_job_outcome{outcome="failed",run_id="job"} 1.0' in metrics
    check_alerts(metrics, alert, tmp_path)


@pytest.mark.parametrize("trained_s", [0.2, 20])
def test_a_hang_is_no_training_even_among_the_first_collectives(trained_s):
    with job(ETCD3, 2, 2) as cluster:
        cluster.make_punctual()
        for name in "AB":
            cluster.start_node(name)
        seconds_until_training(cluster, "AB")
        cluster.advance(trained_s)
        hung_at = EPOCH + cluster.now
        strike(FaultKind.HANG_WORKER, "B", 9000)(cluster)
        cluster.advance(40)
        [(told, _)] = read_accounts(cluster)
    assert told.last_progress == pytest.approx(hung_at, abs=1.5)
    assert told.seconds_in("training", "unseen") == pytest.approx(trained_s, abs=2)
    assert told.seconds_in("standstill") == pytest.approx(told.ended - hung_at, abs=1.5)


@pytest.mark.parametrize("returns", [False, True])
def test_the_loss_of_the_stores_host_counts_for_that_host(returns):
    with job(C10D, 2, 2, 1, join_timeout="30") as cluster:
        start(cluster, "AB")
        strike(FaultKind.KILL, "A")(cluster)
        if returns:
            cluster.start_node("C", NodeSpec(host="A"))
        cluster.wait_until(lambda: "B" in cluster.exit_codes(), 50)
        [(told, _)] = read_accounts(cluster)
        assert [(it.host, it.kind, it.times) for it in told.failures] == [(cluster.host_name("A"), "lost", 1)]
        assert told.ending == ("" if returns else "unknown")


def test_a_failure_that_was_lost_with_the_store_does_not_end_the_history():
    with job(C10D, 2, 2, 1) as cluster:
        start(cluster, "AB")
        strike(FaultKind.PAUSE, "B", 20)(cluster)
        strike(FaultKind.TERMINATE, "A")(cluster)
        assert cluster.wait_until(lambda: "A" in cluster.exit_codes(), 19)
        assert [account.job.ending for account in read_accounts(cluster)] == ["failed"]
        cluster.start_node("C", NodeSpec(host="A"))
        seconds_until_training(cluster, "BC")
        assert [account.job.ending for account in read_accounts(cluster)] == [""]


def test_an_event_that_is_dated_back_delays_no_sign_of_life():
    """A job whose signs of life are late counts as dead."""
    with job(ETCD3, 2, 2) as cluster:
        cluster.make_punctual()
        start(cluster, "AB")
        cluster.advance(7)
        strike(FaultKind.HANG_WORKER, "B", 9000)(cluster)
        for _ in range(30):
            cluster.advance(1)
            [(told, _)] = read_accounts(cluster)
            assert EPOCH + cluster.now - told.ended <= find_alive_interval_s(cluster.now) + WRITE_DELAY_S
        assert told.stands_still
