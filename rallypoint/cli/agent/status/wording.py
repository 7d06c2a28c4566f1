"""The phrases that the text and the page of a job's history share."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable

from rallypoint.agent.history.jobs import EXITED, RUNNING, SILENT, Job, Round
from rallypoint.cli.shared.report import clock, span
from rallypoint.model.agent.job.roster import HostFailure
from rallypoint.model.agent.job.time_lost import TimeLost
from rallypoint.model.text import printable

MAX_HOSTS = 10
MAX_DEPARTURES = 10
UNSEEN = (
    "No hook saw collectives advance in some rounds, so the time before a fault was noticed and the workers' start-up "
    "count as training there."
)


def describe_duration(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds < 60 else span(seconds)


def describe_time_lost(lost: TimeLost) -> str:
    return f"{'' if lost.is_complete else 'at least '}{describe_duration(lost.seconds)}"


def describe_share(job: Job) -> str:
    """Format the share of time spent training, rounded down so that a job that lost time never shows 100 %."""
    return f"{'at most ' if job.seconds_in('unseen') else ''}{int(1000 * job.training_share) / 10:.1f} %"


def describe_state(job: Job) -> str:
    last_sign = clock(int(job.ended))
    if job.state == RUNNING:
        return f"the job is {_describe_activity(job)}, as of {last_sign}"
    errors = [(node.last_sign or 0, job.names[agent], node.error) for agent, node in job.nodes.items() if node.error]
    reason = ". The last error was on {1}: {2}".format(*max(errors)) if errors else ""
    if job.state == SILENT:
        return f"the history ends at {last_sign} without an outcome: agents were killed, or can no longer write{reason}"
    if job.has_launch_failed:
        return f"the launch has failed before it had a round{reason}"
    if job.state == EXITED:
        return f"the agents have exited without recording an outcome{reason}"
    return job.summary


def describe_state_without_total(job: Job) -> str:
    """Describe the state without one node's estimate of the time lost, which can differ from the history's total."""
    return re.sub(r"; down [^()]* in total\)", ")", describe_state(job), count=1)


def describe_progress(job: Job) -> str:
    if job.last_progress is None:
        seen = [max(it.training_at or 0, it.watched_until) for it in job.rounds if it.is_training_seen]
        seen += [it.stalled_at or 0 for it in job.rounds if it.is_stall_seen]
        return f"{clock(int(max(seen)))} or later; none was recorded after that" if seen else "not seen"
    until = "the end" if job.ending else "the last sign of life"
    return f"{clock(int(job.last_progress))}, {describe_duration(job.ended - job.last_progress)} before {until}"


def _describe_activity(job: Job) -> str:
    if job.rounds and job.rounds[-1].stalled_at is not None:
        return "between two rounds"
    if job.stands_still:
        return f"standing still: no collective has advanced for {describe_duration(job.ended - job.periods[-1].start)}"
    if job.periods[-1].kind == "unknown":
        return "without a sign of life from its members"
    has_trained = bool(job.rounds) and job.rounds[-1].training_at is not None
    return "starting" if not has_trained and job.periods[-1].kind in ("launch", "starting") else "running"


def describe_causes(job: Job, round: Round) -> str:
    return "; ".join(round.causes) or ("the job began" if round is job.rounds[0] else "no cause is recorded")


def list_departures(job: Job) -> list[str]:
    """Describe the last agents that left with an error while the job went on, even if no round mentions them."""
    started = {it.host: it.first_sign or 0 for it in sorted(job.nodes.values(), key=lambda it: it.first_sign or 0)}
    exits = sorted(
        (it.last_sign or 0, job.names[agent], it.error, it.host) for agent, it in job.nodes.items() if it.error
    )
    lines = []
    for at, name, error, host in exits:
        if at < job.ended:
            cause = f"{error.partition('. ')[0]}. It was started again" if started[host] > at else error
            lines.append(printable(f"{name} left at {clock(int(at))}: {cause}"))
    return lines[-MAX_DEPARTURES:]


def list_members(job: Job, round: Round) -> list[str]:
    """Return the names of the members that are known, in the order of their ranks."""
    return [job.names[agent] for agent in sorted(round.ranks, key=round.ranks.__getitem__)]


def rank_hosts(failures: Iterable[HostFailure]) -> list[tuple[str, int, str]]:
    """Return each host with the number of its failures and their kinds, beginning with the host that has the most."""
    by_host: dict[str, list[HostFailure]] = defaultdict(list)
    for failure in failures:
        by_host[failure.host].append(failure)
    words = {"failed": "a worker failed", "hung": "a worker hung", "lost": "the node was lost"}
    rows = []
    for host, own in by_host.items():
        kinds = (f"{words.get(it.kind, it.kind)} {'once' if it.times == 1 else f'{it.times} times'}" for it in own)
        rows.append((host, sum(it.times for it in own), ", ".join(kinds)))
    return sorted(rows, key=lambda row: -row[1])


def list_failed_hosts(failures: Iterable[HostFailure]) -> str:
    """Return one line for each of the hosts that have failed most."""
    return "\n".join(printable(f"{host}: {kinds}") for host, _, kinds in rank_hosts(failures)[:MAX_HOSTS])
