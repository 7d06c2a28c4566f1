"""The lines that tell a user what happens to the job."""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from types import TracebackType

from rallypoint.impl.agent.launch_line import is_under_torchrun
from rallypoint.impl.core.identity import process_of
from rallypoint.impl.core.log import logger, tell
from rallypoint.impl.job.record import JobStore
from rallypoint.model.job import SUCCEEDED
from rallypoint.model.job.evidence import Failure
from rallypoint.model.job.losses import LOSS_WINDOW_S, LOSSES_BEFORE_FAILURE
from rallypoint.model.job.record import (
    ADDRESS_UNREACHABLE,
    FINISHED,
    LEFT,
    REPEATED_LOSS,
    STORE_HOST_LEFT,
    WORKER_FAILURE,
    Member,
    Record,
)
from rallypoint.model.job.roster import Roster
from rallypoint.model.text import list_names

PROGRESS_INTERVAL_S = 2.0
FIRST_REMINDER_S = 30.0
NO_HEARTBEAT = "(no heartbeat)"
TOO_FEW_NODES = "too few nodes remain and no restart is left. Raise --max-restarts to wait for a replacement"
OTHER_COMMAND = (
    "a job with another command is running under this id: give this job its own --rdzv-id, "
    "or this node its own --role if it belongs to that job"
)


def log_like_torchrun() -> None:
    """Give our loggers torchrun's format and ``LOGLEVEL``, as far as the program has not configured them itself."""
    package, level = logging.getLogger("rallypoint"), os.environ.get("LOGLEVEL")
    if level and not package.level:
        package.setLevel(level)
    if not package.level and not logger.level:
        logger.setLevel(logging.INFO)
    if not package.hasHandlers():
        handler = logging.StreamHandler()
        handler.setFormatter(next((known.formatter for known in logging.getLogger("torch").handlers), None))
        package.addHandler(handler)


@contextmanager
def without_traceback(*kinds: type[Exception]) -> Iterator[None]:
    """If such an error ends torchrun, print only its message and that of its cause. It is raised all the same."""
    try:
        yield
    except kinds as error:
        explained, previous = error, sys.excepthook

        def show(kind: type[BaseException], value: BaseException, stack: TracebackType | None) -> None:
            if value is not explained:
                previous(kind, value, stack)
                return
            if value.__cause__ is not None and str(value.__cause__) not in str(value):
                sys.stderr.writelines(traceback.format_exception_only(value.__cause__))
            sys.stderr.writelines(traceback.format_exception_only(value))

        if is_under_torchrun() and os.environ.get("LOGLEVEL") != "DEBUG":
            sys.excepthook = show
        raise


@contextmanager
def progress_logged(describe_wait: Callable[[], str]) -> Iterator[None]:
    """Log what the node waits for whenever that changes, and remind of it at growing intervals."""
    done, started = threading.Event(), time.monotonic()

    def report() -> None:
        told, reminder = "", FIRST_REMINDER_S
        while not done.wait(PROGRESS_INTERVAL_S):
            line, waited = describe_wait(), time.monotonic() - started
            if line != told or waited >= reminder:
                tell(f"{line} ({waited:.0f} s)")
                told, reminder = line, max(FIRST_REMINDER_S, 2 * waited)

    thread = threading.Thread(target=report, name="rallypoint-progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join(PROGRESS_INTERVAL_S)


def list_nodes(members: Sequence[Member]) -> str:
    """Return the names of the first few nodes, and how many more there are."""
    return list_names([member.label for member in members])


def describe_changes(
    job: JobStore,
    record: Record,
    roster: Roster,
    members: Sequence[Member],
    present: Collection[str] = (),
    living: Collection[str] = (),
) -> tuple[str, ...]:
    """Say why the round of ``record`` and ``roster`` is followed by one with these ``members``.

    ``present`` names all nodes that have joined, also those for which the round has no place.
    ``living`` holds the rendezvous ids that have a heartbeat.
    """
    before, now = {member.node for member in roster.members}, {member.node for member in members}
    changes = [
        _root_cause(record, member).describe(f" (restart {record.restarts} of {member.max_restarts})")
        for member in roster.members
        if record.cause == WORKER_FAILURE and member.node == record.suspect
    ]
    absent = [member for member in roster.members if member.node not in now]
    changes += _describe_absent(job, record, absent, present, living)
    if joined := [member for member in members if member.node not in before]:
        changes.append(f"{list_nodes(joined)} joined")
    return tuple(changes)


def describe_end(job: JobStore, record: Record, roster: Roster) -> str:
    """Say how a job has ended, and what to do if it has failed."""
    figures = f"in round {record.round} (restarts: {record.restarts}; down {roster.total_down_s:.1f} s in total)"
    if record.phase == SUCCEEDED:
        return f"the job has succeeded {figures}"
    if record.cause == STORE_HOST_LEFT:
        why = "the node that hosts the store has left. To survive that, use an etcd backend"
    elif record.cause == ADDRESS_UNREACHABLE:
        why = "a node cannot reach MASTER_ADDR. Set --local-addr on the node with rank 0, or --rdzv-conf=ports=..."
    elif record.cause == WORKER_FAILURE:
        suspect = next((member for member in roster.members if member.node == record.suspect), None)
        why = _root_cause(record, suspect).describe(", and --max-restarts is exhausted")
    elif record.cause == REPEATED_LOSS:
        why = f"{describe_repeated_loss(record.suspect)}, and too few nodes remain without it"
    else:
        missing = [member for rank, member in enumerate(roster.members) if rank in record.missing]
        why = "; ".join([*_describe_absent(job, record, missing), TOO_FEW_NODES])
    if record.first_failure is not None and record.first_failure != record.root_cause:
        why += f". The first failure was in round {record.first_failure.round}, when {record.first_failure}"
    return f"the job has failed {figures}: {why}"


def describe_repeated_loss(host: str) -> str:
    """Say why the agents of this host are no longer taken back."""
    return (
        f"the agent on {host} was lost {LOSSES_BEFORE_FAILURE} times or more within {LOSS_WINDOW_S / 60:g} minutes "
        "(is it out of memory?), and --max-restarts is exhausted"
    )


def _root_cause(record: Record, suspect: Member | None) -> Failure:
    """An agent of an earlier release records no root cause."""
    return record.root_cause or Failure(host=suspect.label if suspect else "a node")


def _describe_absent(
    job: JobStore, record: Record, absent: Sequence[Member], present: Collection[str] = (), living: Collection[str] = ()
) -> list[str]:
    processes = set(map(process_of, living))
    by_fate: dict[str, list[Member]] = {}
    for member in absent:
        if record.replace_suspect and member.node == record.suspect:
            fate = "{} gave its place to a standby"
        elif member.node in present:
            fate = "{} became a standby"
        elif job.read_report(member.ticket) in (LEFT, FINISHED):
            fate = "{} left"
        elif job.is_marked_dead(member.ticket):
            fate = "lost {} (connection reset)"
        elif process_of(member.rendezvous_id) in processes:
            fate = "lost {} (not back in time)"
        else:
            fate = "lost {} " + NO_HEARTBEAT
        by_fate.setdefault(fate, []).append(member)
    return [fate.format(list_nodes(members)) for fate, members in by_fate.items()]
