"""The promise that ``rallypoint status LOG_DIR`` tells the truth."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import NamedTuple

from rallypoint.agent.history.jobs import Job, find_jobs
from rallypoint.model.agent.job import FAILED, SUCCEEDED
from rallypoint.model.agent.job.history import STOPPED, UNKNOWN
from rallypoint.model.agent.job.messages import JOB_IS_STOPPED
from rallypoint.testing.agent.invariants.history import ROUND, Group, History, simulated_to_its_end
from rallypoint.testing.agent.invariants.situations import successes
from rallypoint.testing.agent.simulation.cluster import SimulatedCluster
from rallypoint.testing.agent.simulation.history_files import read_history_files
from rallypoint.testing.cluster import FaultKind
from rallypoint.testing.invariants.definition import Promises
from rallypoint.testing.simulation.kernel import EPOCH

REPORTS = Promises()
SAMPLING_S = 4.0
"""An agent looks at its workers once a second, a simulated one may oversleep, and a waiting worker counts once more."""
STANDSTILL_S = 10.0
SILENCE_S = 360.0
LOGGED_ENDINGS = {"the job has succeeded in": SUCCEEDED, "the job has failed in": FAILED, JOB_IS_STOPPED: STOPPED}


class Account(NamedTuple):
    """One job as the files of all agents show it."""

    job: Job
    agents: dict[str, str]
    """The id of each node whose file ends in this job."""


def read_accounts(cluster: SimulatedCluster) -> list[Account]:
    files = read_history_files(cluster.agents.values())
    jobs = find_jobs(files.values(), EPOCH + cluster.now)
    accounts = [Account(job, {}) for job in jobs]
    for name, file in files.items():
        own = (account for account in accounts if file.agent in account.job.nodes)
        max(own, key=lambda account: account.job.nodes[file.agent].last_sign or 0.0).agents[name] = file.agent
    return accounts


def accounts(history: History) -> list[Account]:
    assert isinstance(history.cluster, SimulatedCluster)
    return read_accounts(history.cluster)


@REPORTS.add("HistoryIsTrue", accounts, when=simulated_to_its_end)
def history_is_true(history: History, account: Account) -> Iterator[str]:
    """What the history says of a job's ending, its ranks and its training is what has happened."""
    yield from _check_ending(history, account)
    yield from _check_ranks(history, account)
    yield from _check_training(history, account.job)


def _check_ending(history: History, account: Account) -> Iterator[str]:
    job, nodes = account.job, {name: history.nodes[name] for name in account.agents}
    says = f"the history of {' '.join(nodes)} says {job.ending or 'running'}"
    members = {name for name, agent in account.agents.items() if job.rounds and agent in job.rounds[-1].ranks}
    lines = [line for line in history.cluster.logs() if line.node in members]
    for words, ending in LOGGED_ENDINGS.items():
        if ending != job.ending and any(line.text.startswith(words) for line in lines):
            yield f"{says}, but the log says {ending}"
    if job.ending == SUCCEEDED:
        if not successes(history):
            yield f"{says}, but no group has finished"
        for name, node in nodes.items():
            if node.exit_code and EPOCH + node.started_at > job.ended + STANDSTILL_S and not history.workers_of(name):
                yield f"{says}, but {name} was launched later, and has failed"
    gone_at = max((node.exited_at for node in nodes.values()), default=-math.inf)
    if job.ending == UNKNOWN and any(worker.is_running for name in nodes for worker in history.workers_of(name)):
        yield f"{says}, but its workers run"
    if nodes and not job.ending and history.cluster.now > gone_at + SILENCE_S:
        yield f"{says}, but its last agent has ended at {gone_at:.1f} s"


def _check_ranks(history: History, account: Account) -> Iterator[str]:
    told = {(round.number, agent, rank) for round in account.job.rounds for agent, rank in round.ranks.items()}
    for name, agent in account.agents.items():
        first_sign = account.job.nodes[agent].first_sign or 0.0
        for worker in history.workers_of(name):
            number, rank = int(worker.environment[ROUND]), int(worker.environment["GROUP_RANK"])
            if EPOCH + worker.started_at >= first_sign and (number, agent, rank) not in told:
                yield f"the history does not show that {name} had rank {rank} in round {number}"


def _check_training(history: History, job: Job) -> Iterator[str]:
    """An agent that is held up takes no samples, so the periods near a lasting fault are left out."""
    spans = [(group.connected_at, _find_last_progress(history, group)) for group in history.groups]
    if job.last_progress is not None:
        time = job.last_progress - EPOCH
        is_true = any(since - SAMPLING_S <= time <= until + SAMPLING_S for since, until in spans)
        if not (is_true or _may_be_held_up(history, job.began - EPOCH, time)):
            yield f"the history has the last progress at {time:.1f} s, when no group trained"
    for kind, first, last in job.periods:
        start, end = first - EPOCH, min(last - EPOCH, history.finishing_since)
        if _may_be_held_up(history, start, end):
            continue
        trained_s = sum(max(0.0, min(end, until) - max(start, since)) for since, until in spans)
        is_inflated = kind == "training" and end - start > trained_s + STANDSTILL_S + SAMPLING_S
        if is_inflated or (kind == "standstill" and trained_s > SAMPLING_S):
            yield f"the history has {kind} from {start:.1f} to {end:.1f} s, but workers trained for {trained_s:.1f} s"


def _may_be_held_up(history: History, start: float, end: float) -> bool:
    faults = (incident.fault for incident in history.faults_affecting(start, end))
    return any(fault.seconds and fault.kind is not FaultKind.HANG_WORKER for fault in faults)


def _find_last_progress(history: History, group: Group) -> float:
    hangs = (it.time for it in history.faults_of({FaultKind.HANG_WORKER}) if it.fault.node in group.nodes)
    return min([group.ended_at, *(time for time in hangs if time >= group.connected_at)])
