"""Decides which descendant of a worker gets which signal, and remembers who has had one.

A worker's signal goes to its process group, except for the data loaders and the cleaners of shared memory. In a stop
that PyTorch's agent would not make, the forks that catch the signal are spared, too. They may have inherited the
script's handler, and would then save a stale model. A job that a worker submits to a batch system is not a descendant.

The ``/proc`` of gVisor does not tell a fork from another program, so no fork is spared there.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from rallypoint.model.agent.workers.status import Usage
from rallypoint.model.agent.workers.stopping import SIGKILL, Leftover

UNIT_OF_WORK = Usage(cpu_s=0.2, read_bytes=1 << 20, written_bytes=1 << 11)
"""A leftover is idle while it uses less than this in ``leftover_idle_s``. One that logs a line each second is idle."""


class Process(NamedTuple):
    pid: int
    parent: int
    group: int
    is_fork: bool = False
    only_loads_data: bool = False
    is_cleaner: bool = False
    """Whether it only waits to remove the shared memory of the others, as Python's resource tracker does."""
    descends_from_fork_server: bool = False
    """Whether it runs the program of the fork server of ``multiprocessing``. This is looked up only for loaders."""


class Delivery(NamedTuple):
    pid: int
    number: int
    includes_group: bool = False


class SignalHistory(NamedTuple):
    """A round's descendants, by what has been sent to them."""

    signalled: frozenset[int] = frozenset()
    """They get no further signal as leftovers."""
    spared: frozenset[int] = frozenset()
    """These forks were left out when their worker got its signal."""
    known: frozenset[int] = frozenset()
    """They were seen before, so no handler of a later signal has started them."""
    groups: frozenset[int] = frozenset()
    """The process groups whose worker has had a signal."""
    earlier: frozenset[int] = frozenset()
    """The members of these groups at their first signal."""


def signal_group(
    history: SignalHistory, worker: int, number: int, everyone: Sequence[Process], is_spared: Callable[[Process], bool]
) -> tuple[SignalHistory, tuple[Delivery, ...]]:
    """Signal a worker and its process group, but for the cleaners and the data loaders, which a last step may need.

    A data loader ends with its parent, so the fork server that has started one is spared, too. ``is_spared`` is
    asked about the other forks.
    """
    group = {process for process in everyone if process.group == worker and process.pid != worker}
    loaders = {process for process in group if process.only_loads_data and number != SIGKILL}
    parents = {loader.parent for loader in loaders if loader.descends_from_fork_server}
    servers = {process for process in group if process.pid in parents and not process.is_fork}
    others = {process for process in group - loaders - servers if not process.is_cleaner}
    spared = {process.pid for process in others if process.is_fork and is_spared(process)}
    plain = {process.pid for process in others} - spared
    newly_signalled = plain - history.signalled
    known = {process.pid for process in everyone if process.parent in newly_signalled} | spared
    groups = {process.group for process in everyone if process.pid == worker} - history.groups
    history = SignalHistory(
        history.signalled | plain,
        history.spared | spared,
        history.known | known,
        history.groups | groups,
        history.earlier | {process.pid for process in everyone if process.group in groups},
    )
    if len(plain) == len(group):
        return history, (Delivery(worker, number, includes_group=True),)
    return history, tuple(Delivery(pid, number) for pid in (worker, *sorted(plain)))


def note_leftovers(history: SignalHistory, living: Sequence[Process]) -> SignalHistory:
    """Add the living descendants to the history.

    A new child of a signalled process counts as signalled, too, because a handler may have started it to save.
    """
    signalled = set(history.signalled)
    for process in living:
        if process.parent in signalled and process.pid not in history.known:
            signalled.add(process.pid)
    return history._replace(signalled=frozenset(signalled), known=history.known | {process.pid for process in living})


def find_left_by_handlers(history: SignalHistory, living: Sequence[Process], scripts: Collection[int]) -> set[int]:
    """Return the processes that were started after their group's signal, and are neither scripts nor below a trainer.

    A handler has started them, for example to upload the last checkpoint.
    """
    members = {process.pid: process for process in living if process.group in history.groups}

    def is_left(pid: int) -> bool:
        is_new = pid not in history.earlier and pid not in scripts
        return pid not in members or (is_new and is_left(members[pid].parent))

    return set(filter(is_left, members))


def describe_leftover(history: SignalHistory, process: Process, usage: Usage, *, catches_sigterm: bool) -> Leftover:
    """Return the facts about a descendant that decide when it is stopped. PyTorch replaces a data loader's handler."""
    return Leftover(
        pid=process.pid,
        is_fork=process.is_fork,
        only_loads_data=process.only_loads_data,
        was_signalled=process.pid in history.signalled,
        work=sum(used / unit for used, unit in zip(usage, UNIT_OF_WORK, strict=True)),
        may_run_inherited_handler=process.is_fork and catches_sigterm and not process.only_loads_data,
    )
