"""Runs as Prometheus reads them, by the official client library: ``rallypoint status --metrics``."""

from __future__ import annotations

from collections.abc import Mapping

from prometheus_client import CollectorRegistry, Gauge, generate_latest

from rallypoint.cli.status.report import Report
from rallypoint.model.etcd import document as docs
from rallypoint.model.text import printable

STATUSES = (*docs.STATUSES, "absent", "broken")


def exposition(reports: Mapping[str, Report]) -> str:
    """The text format, for runs by their ids. Each metric has the label ``run_id``; times are in seconds.

    Of the characters that steer a terminal, the format can write the line end only.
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
    for typed, report in reports.items():
        run_id = printable(typed, "\n")
        for name in STATUSES:
            status.labels(run_id, name).set(name == report.status.strip("()"))
        living = [one for one in report.members if one.alive]
        waiting.labels(run_id).set(sum(one.role == "waiting" for one in living))
        members.labels(run_id).set(sum(one.role != "waiting" for one in living))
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
        for one in living:
            if one.renewed_ago is not None:
                ages.labels(run_id, printable(one.who, "\n"), one.role).set(one.renewed_ago)
    return generate_latest(registry).decode()
