"""Which endings of a job are final, so that a scheduler gains nothing by starting an agent again.

An agent that has not read how its job has ended knows of no final ending, and neither does one that leaves a job which
goes on. A needless retry costs a few seconds, but a missing one costs the job.
"""

from __future__ import annotations

from rallypoint.model.agent.job import FAILED
from rallypoint.model.agent.job.record import STOPPED_BY_OPERATOR, WORKER_FAILURE, Record

FINAL_CAUSES = (WORKER_FAILURE, STOPPED_BY_OPERATOR)
"""The other causes lie with the nodes or the network, so another attempt may succeed."""


def is_final(record: Record) -> bool:
    return record.phase == FAILED and record.cause in FINAL_CAUSES


def is_closed_for_good(record: Record, *, came_late: bool, store_outlives_job: bool) -> bool:
    """A node that has found the run closed at its start would find the same in etcd again, but not in a TCPStore."""
    return store_outlives_job if came_late else is_final(record)
