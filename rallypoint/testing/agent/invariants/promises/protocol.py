"""Holds the requests of a whole simulated job against the model of its protocol, as ``rallypoint trace`` does."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from rallypoint.model.etcd3.store import Txn
from rallypoint.testing.agent.invariants.history import History
from rallypoint.testing.agent.invariants.promises.endings import nodes_that_must_exit
from rallypoint.testing.agent.invariants.situations import shared, whole_job
from rallypoint.testing.agent.simulation.cluster import SimulatedCluster
from rallypoint.testing.cluster import JobSpec
from rallypoint.testing.invariants.definition import Promises, excuse
from rallypoint.testing.traces.files import Run, Source, parse
from rallypoint.testing.traces.record import MEET, Record
from rallypoint.testing.traces.replay import RejectedError, replay, replay_each_worker

REQUESTS = Promises()


def is_worth_recording(job: JobSpec) -> bool:
    """To record and replay the requests adds about a tenth to a job's cost, so every second job has it."""
    return job.seed % 2 == 1


def recorded_to_its_end(history: History) -> bool:
    return bool(history.requests) and history.has_ended and not nodes_that_must_exit(history)


@shared
def traces(history: History) -> list[Source]:
    return [parse(Path(name), "\n".join(lines).encode()) for name, lines in history.requests]


@REQUESTS.add("RequestsFollowModel", whole_job, when=recorded_to_its_end, once=True)
def requests_follow_the_model(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """Given the same replies, the protocol's model sends the same requests as each node."""
    run = Run(traces(history)[0].rules, list(traces(history)))
    try:
        replay_each_worker(run.rules, run.histories, run.others)
    except RejectedError as error:
        yield f"the model rejects a request of {run.sources[error.slot].path}: {error}"


@excuse("spec/TRACE_FORMAT.md#limits-of-validation")
def reply_to_a_join_was_lost(history: History, cluster: SimulatedCluster) -> bool:
    """A run on ``rallypoint-etcd3`` is not validated if the reply to a join was lost, because no trace may show the
    round that this join opened.
    """
    records = (item for source in traces(history) for item in source.history if isinstance(item, Record))
    return any(each.kind == MEET and isinstance(each.request, Txn) and each.reply is None for each in records)


@REQUESTS.add("StoreFollowsModel", whole_job, [reply_to_a_join_was_lost], recorded_to_its_end, once=True)
def store_follows_the_model(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """The model's store gives the same replies, and the protocol's invariants hold after each."""
    run = Run(traces(history)[0].rules, list(traces(history)))
    try:
        replay(run.rules, run.histories, run.others)
    except RejectedError as error:
        yield f"the model rejects a reply to {run.sources[error.slot].path}: {error}"
