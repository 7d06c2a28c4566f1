"""``rallypoint status --metrics``: the state of all runs in the text format of Prometheus."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from prometheus_client import CollectorRegistry, Gauge, generate_latest

from rallypoint.agent.history.jobs import Job
from rallypoint.cli.agent.status.report import JobReport
from rallypoint.model.agent.job.history import ENDINGS
from rallypoint.model.agent.job.record import ENDED
from rallypoint.model.agent.job.roster import HostFailure
from rallypoint.model.etcd import document as docs
from rallypoint.model.text import printable

STATUSES = (*docs.STATUSES, "absent", "broken")


class _Metrics:
    """A registry with the metrics of a job that both a store and a history give."""

    def __init__(self) -> None:
        self._registry = CollectorRegistry()
        self._round = self.gauge("job_round", "Number of the job's latest round")
        self._nodes = self.gauge("job_nodes", "Nodes in the job's latest round")
        self._largest = self.gauge("job_largest_nodes", "Nodes in the job's largest round")
        self._restarts = self.gauge("job_restarts", "Restarts that worker failures have cost")
        self._outcome = self.gauge("job_outcome", "1 for the outcome of a job that has ended", "outcome")
        self._ending = self.gauge("job_ending", "1 for how a job has ended, where a stop is no failure", "outcome")
        self._lost = self.gauge("job_time_lost_seconds", "Time without progress around the job's restarts")
        self._failures = self.gauge("host_failures", "Failures of a host in this job", "host", "kind")

    def gauge(self, name: str, about: str, *labels: str) -> Gauge:
        return Gauge(f"rallypoint_{name}", about, ["run_id", *labels], registry=self._registry)

    def set_round(self, run_id: str, number: int, nodes: int, largest: int, restarts: int) -> None:
        self._round.labels(run_id).set(number)
        self._nodes.labels(run_id).set(nodes)
        self._largest.labels(run_id).set(largest)
        self._restarts.labels(run_id).set(restarts)

    def set_outcome(self, run_id: str, outcome: str, ending: str) -> None:
        for name in ENDINGS:
            self._ending.labels(run_id, name).set(name == ending)
        for name in dict.fromkeys((*ENDED, *filter(None, [outcome]))):
            self._outcome.labels(run_id, printable(name)).set(name == outcome)

    def set_losses(self, run_id: str, lost_s: float, failures: Iterable[HostFailure]) -> None:
        self._lost.labels(run_id).set(lost_s)
        for failure in failures:
            self._failures.labels(run_id, printable(failure.host, "\n"), printable(failure.kind)).set(failure.times)

    def __str__(self) -> str:
        return generate_latest(self._registry).decode()


def history_exposition(jobs: Sequence[Job]) -> str:
    """Return the metrics of the last of these jobs under each run id."""
    metrics = _Metrics()
    share = metrics.gauge("job_training_ratio", "Share of the job's time in which it has trained")
    last_sign = metrics.gauge("job_last_event_timestamp_seconds", "Unix time of the outcome or the last sign of life")
    progress = metrics.gauge("job_last_progress_timestamp_seconds", "Unix time of the last progress that was seen")
    for run_id, job in {printable(job.run_id, "\n"): job for job in jobs}.items():
        for last in job.rounds[-1:]:
            metrics.set_round(run_id, last.number, last.size, max(it.size for it in job.rounds), last.restarts)
        metrics.set_outcome(run_id, job.outcome, job.ending)
        metrics.set_losses(run_id, job.time_lost.seconds, job.failures)
        share.labels(run_id).set(job.training_share)
        last_sign.labels(run_id).set(job.ended)
        if job.last_progress is not None:
            progress.labels(run_id).set(job.last_progress)
    return str(metrics)


def exposition(reports: Mapping[str, JobReport]) -> str:
    """Return the metrics of these runs, which are given by id. Every metric has the label ``run_id``.

    Control characters in labels are escaped, except for line ends, which the format can represent.
    """
    metrics = _Metrics()
    gauge = metrics.gauge
    status = gauge("status", "1 for the status of the document", "status")
    members = gauge("members", "Nodes that have joined and are alive")
    missing = gauge("missing", "Nodes that had joined and are missing")
    waiting = gauge("waiting", "Nodes that wait to join")
    versions = gauge("versions", "Rendezvous that the run has had")
    reachable = gauge("reachable", "1 if the model can be in this state, else 0")
    since = gauge("since_timestamp_seconds", "Unix time of the last state change, by the nodes' clocks")
    ages = gauge("lease_age_seconds", "Time since a node's lease was renewed", "worker", "role")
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
        metrics.set_outcome(run_id, report.ended, report.ending)
        if (record := report.record) is not None:
            roster = report.roster
            metrics.set_round(run_id, record.round, len(roster.members), roster.largest_size, record.restarts)
            metrics.set_losses(run_id, roster.time_lost.seconds, report.failures)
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
    return str(metrics)
