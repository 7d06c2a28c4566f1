"""Decides which descendant of a worker gets which signal, and remembers who has had one.

A worker's signal goes to its process group, except for the data loaders and the cleaners of shared memory. In a stop
that PyTorch's agent would not make, the forks that catch the signal are spared, too. They may have inherited the
script's handler, and would then save a stale model. A job that a worker submits to a batch system is not a descendant.

PyTorch's agent leaves every descendant that outlives its worker. Ours ends those that may train beside the next round,
which ``find_trainers`` names. Any other one may be an upload, and stays. From outside, an upload that uses torch looks
like a trainer that has no process group yet. So that is assumed only of a program that has started after
``ranks_known_until``.

The ``/proc`` of gVisor does not tell a fork from another program, so no fork is spared there.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from rallypoint.model.agent.workers.status import Usage, WorkerStatus
from rallypoint.model.agent.workers.stopping import SIGKILL, Leftover

UNIT_OF_WORK = Usage(cpu_s=0.2, read_bytes=1 << 20, written_bytes=1 << 11)
"""A leftover is idle while it uses less than this in ``leftover_idle_s``. One that logs a line each second is idle."""
SHELLS = (b"sh", b"ash", b"bash", b"dash", b"zsh")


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
    name: bytes = b""
    started_at: float = 0.0
    is_attached: bool = False
    """Whether it is still in a worker's session. This and the following are looked up only for leftovers."""
    has_loaded_torch: bool = False
    uses_store: bool = False
    """Whether it is connected to the store of the round's workers."""
    is_rank: bool = False
    """Whether it has a process group, and is attached or has the round's ``MASTER_PORT``.

    A fork does not inherit that group's threads.
    """


class Program(NamedTuple):
    """A Python program with a hook, which a worker is or which its wrapper has started. It may have ended."""

    pid: int
    local_rank: int | None
    status: WorkerStatus
    is_detached: bool
    """Whether it has left its worker's session."""
    had_group_at: float = -math.inf
    """The latest time at which it is known not to have destroyed its process groups yet."""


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
    """What was in a group when that got its signal, or when PyTorch's agent would have sent one."""
    with_torch: frozenset[int] = frozenset()
    """Those of them that were seen with torch. Unlike a wrapper, they start a program on a signal in order to save."""
    wrappers: frozenset[int] = frozenset()
    """The trainers so far, and what was seen above them."""
    trainers: frozenset[int] = frozenset()
    """What ``find_trainers`` has last found."""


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
    groups = {process.group for process in everyone if process.pid == process.group == worker} - history.groups
    history = history._replace(
        signalled=history.signalled | plain,
        spared=history.spared | spared,
        known=history.known | known,
        groups=history.groups | groups,
        earlier=history.earlier | {process.pid for process in everyone if process.group in groups},
    )
    if len(plain) == len(group):
        return history, (Delivery(worker, number, includes_group=True),)
    return history, tuple(Delivery(pid, number) for pid in (worker, *sorted(plain)))


def choose_stopped_groups(
    local_ranks: Collection[int], exit_codes: Mapping[int, int | None], first_failed: int | None
) -> set[int]:
    """Return the workers whose groups PyTorch's agent would signal: it acts on the first failure, and stops the rest.

    Ours lets a victim of that failure exit by itself. Its group needs the signal all the same, or a server in it
    would keep the next round from its port.
    """
    return {each for each in local_ranks if each != first_failed and exit_codes.get(each) != 0}


def note_stop(history: SignalHistory, groups: Collection[int], living: Sequence[Process]) -> SignalHistory:
    """Note that the present members of these groups are due a signal, unless a handler may have started some."""
    due = {it.pid for it in living if it.group in groups and it.group not in history.groups}
    return history._replace(earlier=history.earlier | due)


def note_leftovers(history: SignalHistory, living: Sequence[Process]) -> SignalHistory:
    """Add the living descendants to the history.

    A new child of a signalled process counts as signalled, too, because a handler may have started it to save.
    """
    signalled = set(history.signalled)
    for process in living:
        if process.parent in signalled and process.pid not in history.known:
            signalled.add(process.pid)
    return history._replace(signalled=frozenset(signalled), known=history.known | {process.pid for process in living})


def ranks_known_until(oldest_first: Sequence[Program], local_ranks: Collection[int]) -> float:
    """Return until when each worker has had a program with a process group, which was that worker's rank.

    There is no end if its latest program has the group, or has ended with it. A group that was left proves nothing
    about later programs, because a trainer may follow it.
    """

    def known_until(programs: Sequence[Program]) -> float:
        if programs and programs[-1].status.collectives:
            return math.inf
        return max((each.had_group_at for each in programs), default=-math.inf)

    by_worker = ([each for each in oldest_first if each.local_rank == local_rank] for local_rank in local_ranks)
    return min(map(known_until, by_worker), default=-math.inf)


def choose_scripts(programs: Sequence[Program]) -> set[int]:
    """Return the programs that may be training scripts, and not an upload or a helper of their wrapper.

    A worker's scripts use torch if any of its programs does. Among those, they are not detached unless all are.
    """
    ratings = {each.pid: (each.status.uses_torch, not each.is_detached) for each in programs}
    best = {each.local_rank: ratings[each.pid] for each in sorted(programs, key=lambda each: ratings[each.pid])}
    return {each.pid for each in programs if each.status.collectives or ratings[each.pid] == best[each.local_rank]}


def find_trainers(
    history: SignalHistory, living: Sequence[Process], scripts: Collection[int], *, known_until: float = -math.inf
) -> SignalHistory:
    """Note in the history which descendants may train.

    * A script, a rank, a program that is connected to the workers' store, and the wrappers above these. A rank need
      not be connected, because the store may have ended.
    * In a worker's session: a copy of the worker, which has a stale model and holds its device and its ports. Also a
      program that has loaded torch, with its wrappers, if it has started after the ranks were last known.
    * What the worker's signal handler has started in that session counts only if it is connected.
    * The children that all these have in their own groups, such as a trainer that a wrapper has started again.
    """
    members = {process.pid: process for process in living if not process.is_cleaner}
    earlier = history.earlier.intersection(members)
    attached = [it for it in members.values() if it.is_attached]
    with_torch = earlier & history.with_torch.union(it.pid for it in attached if it.has_loaded_torch)
    starters = earlier - with_torch
    attached = [it for it in attached if it.group not in history.groups or it.pid in earlier or it.parent in starters]
    wrapped = [it.pid for it in members.values() if it.pid in scripts or (it.uses_store and not it.is_fork)]
    wrapped += [it.pid for it in members.values() if it.is_rank and (it in attached or not it.is_attached)]
    wrapped += [it.pid for it in attached if _has_imported_torch(it, members) and it.started_at > known_until]
    for pid in wrapped:
        wrapped += {members[pid].parent} & members.keys()
    wrappers = history.wrappers.union(wrapped).intersection(members)
    found = [*wrappers, *(it.pid for it in attached if _is_copy_of_trainer(it, members, wrappers))]
    for pid in found:
        children = {it.pid for it in members.values() if it.parent == pid and it.group == members[pid].group}
        found += children.difference(found)
    return history._replace(earlier=earlier, with_torch=with_torch, wrappers=wrappers, trainers=frozenset(found))


def _has_imported_torch(process: Process, members: Mapping[int, Process]) -> bool:
    """A fork counts if it has not inherited torch, such as the child of a fork server."""
    has_inherited = process.is_fork and members.get(process.parent, process).has_loaded_torch
    return process.has_loaded_torch and not has_inherited


def _is_copy_of_trainer(process: Process, members: Mapping[int, Process], trainers: Collection[int]) -> bool:
    """An upload can have forks, too. One whose program has ended counts as a worker's, unless it is a shell."""
    original = process
    while original.is_fork and original.parent in members:
        original = members[original.parent]
    is_of_upload = original.is_attached and not original.is_fork and original.pid not in trainers
    return process.is_fork and process.name not in SHELLS and not is_of_upload


def describe_leftover(history: SignalHistory, process: Process, usage: Usage, *, catches_sigterm: bool) -> Leftover:
    """Return the facts about a descendant that decide when it is stopped. PyTorch replaces a data loader's handler."""
    return Leftover(
        pid=process.pid,
        is_fork=process.is_fork,
        only_loads_data=process.only_loads_data,
        was_signalled=process.pid in history.signalled,
        work=sum(used / unit for used, unit in zip(usage, UNIT_OF_WORK, strict=True)),
        may_run_inherited_handler=process.is_fork and catches_sigterm and not process.only_loads_data,
        may_train=process.pid in history.trainers,
        is_due_signal=process.pid in history.earlier,
    )
