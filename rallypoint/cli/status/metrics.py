"""``rallypoint status --metrics``: the state of all runs in the text format of Prometheus."""

from __future__ import annotations

from collections.abc import Mapping

from prometheus_client import CollectorRegistry, Gauge, generate_latest

from rallypoint.cli.status.report import Report
from rallypoint.model.etcd import document as docs
from rallypoint.model.text import printable

STATUSES = (*docs.STATUSES, "absent", "broken")


def exposition(reports: Mapping[str, Report]) -> str:
    """Return the metrics of these runs, which are given by id. Every metric has the label ``run_id``.

    Control characters in labels are escaped, except for line ends, which the format can represent.
    """
    registry = CollectorRegistry()

    def gauge(name: str, about: str, *labels: str) -> Gauge:
        return Gauge(f"rallypoint_{name}", about, ["run_id", *labels], registry=registry)

    status = gauge("status", "1 for the status of the document", "status")
    members = gauge("members", "Nodes that have joined and are alive")
    missing = gauge("missing", "Nodes that had joined and are missing")
    waiting = gauge("waiting", "Nodes that wait to join")
    versions = gauge("versions", "Rendezvous that the run has had")
    reachable = gauge("reachable", "1 if the model can be in this state, else 0")
    since = gauge("since_timestamp_seconds", "Unix time of the last state change, by the nodes' clocks")
    ages = gauge("lease_age_seconds", "Time since a node's lease was renewed", "worker", "role")
    job_round = gauge("job_round", "Number of the job's latest round")
    job_nodes = gauge("job_nodes", "Nodes in the job's latest round")
    largest = gauge("job_largest_nodes", "Nodes in the job's largest round")
    restarts = gauge("job_restarts", "Restarts that worker failures have cost")
    round_nodes = gauge("round_nodes", "Nodes in each of the latest rounds", "round")
    round_down = gauge("round_down_seconds", "Time without workers before each of the latest rounds", "round")
    for raw_id, report in reports.items():
        run_id = printable(raw_id, "\n")
        for name in STATUSES:
            status.labels(run_id, name).set(name == report.status.strip("()"))
        living = [member for member in report.members if member.alive]
        waiting.labels(run_id).set(sum(member.role == "waiting" for member in living))
        members.labels(run_id).set(sum(member.role != "waiting" for member in living))
        missing.labels(run_id).set(len(report.missing))
        if report.record is not None:
            job_round.labels(run_id).set(report.record.round)
            job_nodes.labels(run_id).set(len(report.roster.members))
            largest.labels(run_id).set(report.roster.largest_size)
            restarts.labels(run_id).set(report.record.restarts)
        for summary in report.roster.history:
            round_nodes.labels(run_id, summary.round).set(summary.nodes)
            round_down.labels(run_id, summary.round).set(summary.down_s)
        if report.versions is not None:
            versions.labels(run_id).set(report.versions)
        if report.doubts is not None:
            reachable.labels(run_id).set(not report.doubts)
        if report.since is not None:
            since.labels(run_id).set(report.since)
        for member in living:
            if member.renewed_ago is not None:
                ages.labels(run_id, printable(member.who, "\n"), member.role).set(member.renewed_ago)
    return generate_latest(registry).decode()
