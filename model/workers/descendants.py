"""Decides which descendant of a worker gets which signal, and remembers who has had one.

A fork inherits the handlers of its worker. The hook *shields* such a fork: it catches a *relay* signal, which the agent
sends in place of the real one. The fork's own handler then runs at once, and an inherited one as ``forks.py`` decides.

Descendants end with their round, even if they have left their session, unless the workers have succeeded. A job that a
worker submits to a batch system is not a descendant. A worker's signal goes to its process group, except for the data
loaders, the cleaners of shared memory, and the shielded forks.

The ``/proc`` of gVisor does not tell a fork from another program. There, forks get their worker's signal and run the
handlers that they have inherited, and a worker without a hook misses the signal of a pre-empted node.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from rallypoint.model.workers.status import Usage
from rallypoint.model.workers.stopping import SIGKILL, SIGTERM, Leftover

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


class Handlers(NamedTuple):
    """What the agent can find out about the signal handlers of a process."""

    catches: Callable[[int, int], bool]
    """Whether the process with this id has a handler for this signal."""
    relays: Mapping[int, int]
    """The relay of each signal that has one."""
    end_relay: int
    """The relay that ends a fork, unless that has its own handler for SIGTERM."""
    due_relay: int
    """The relay on which a fork runs its inherited handlers."""

    def has_relay(self, process: Process, relay: int | None) -> bool:
        """Return whether this process is a fork that catches the relay signal.

        Another program may catch the same number for a purpose of its own.
        """
        return relay is not None and process.is_fork and self.catches(process.pid, relay)


class Delivery(NamedTuple):
    pid: int
    number: int
    includes_group: bool = False


class SignalHistory(NamedTuple):
    """A round's descendants, by what has been sent to them."""

    signalled: frozenset[int] = frozenset()
    """They get no further signal as leftovers."""
    delayed: frozenset[Process] = frozenset()
    """These forks have got a relay in place of their worker's signal, and their delay is not over."""
    known: frozenset[int] = frozenset()
    """They were seen before, so no handler of a later signal has started them."""


def signal_group(
    history: SignalHistory, worker: int, number: int, everyone: Sequence[Process], handlers: Handlers
) -> tuple[SignalHistory, tuple[Delivery, ...]]:
    """Signal a worker and its process group, but for the cleaners and the data loaders, which a last step may need.

    A data loader ends with its parent, so the fork server that has started one is spared, too.
    """
    group = {process for process in everyone if process.group == worker and process.pid != worker}
    shielded = {process for process in group if handlers.has_relay(process, handlers.relays.get(number))}
    loaders = {process for process in group if process.only_loads_data and number != SIGKILL}
    parents = {loader.parent for loader in loaders if loader.descends_from_fork_server}
    servers = {process for process in group if process.pid in parents and not process.is_fork}
    plain = {process.pid for process in group - shielded - loaders - servers if not process.is_cleaner}
    newly_signalled = plain - history.signalled
    known = {process.pid for process in everyone if process.parent in newly_signalled or process in shielded}
    history = SignalHistory(history.signalled | plain, history.delayed | (shielded - loaders), history.known | known)
    if len(plain) == len(group):
        return history, (Delivery(worker, number, includes_group=True),)
    signals = [Delivery(pid, number) for pid in (worker, *sorted(plain))]
    relays = [Delivery(process.pid, handlers.relays[number]) for process in sorted(shielded)]
    return history, (*relays, *signals)  # A quick script would terminate its forks before they know of the stop.


def end_delay(
    history: SignalHistory, worker: int, everyone: Sequence[Process], handlers: Handlers
) -> tuple[SignalHistory, tuple[Delivery, ...]]:
    """Have a worker's forks run their inherited handlers. One that has since started another program has none."""
    due = {process for process in history.delayed if process.group == worker}
    pids = {process.pid for process in due}
    forks = [process for process in everyone if process.pid in pids and handlers.has_relay(process, handlers.due_relay)]
    return history._replace(delayed=history.delayed - due), tuple(Delivery(it.pid, handlers.due_relay) for it in forks)


def note_leftovers(history: SignalHistory, living: Sequence[Process]) -> SignalHistory:
    """Add the living descendants to the history.

    A new child of a signalled process counts as signalled, too, because a handler may have started it to save.
    """
    signalled = set(history.signalled)
    for process in living:
        if process.parent in signalled and process.pid not in history.known:
            signalled.add(process.pid)
    return history._replace(signalled=frozenset(signalled), known=history.known | {process.pid for process in living})


def describe_leftover(
    history: SignalHistory, process: Process, usage: Usage, handlers: Handlers, *, lacks_hook: bool
) -> Leftover:
    """Return the facts about a descendant that decide when it is stopped.

    Unless a worker ``lacks_hook``, a fork that catches SIGTERM without a relay has installed that handler itself.
    """
    may_have_inherited = lacks_hook and process.is_fork and handlers.catches(process.pid, SIGTERM)
    return Leftover(
        pid=process.pid,
        is_fork=process.is_fork,
        only_loads_data=process.only_loads_data,
        was_signalled=process.pid in history.signalled,
        work=sum(used / unit for used, unit in zip(usage, UNIT_OF_WORK, strict=True)),
        may_run_inherited_handler=may_have_inherited and not handlers.has_relay(process, handlers.end_relay),
    )


def terminate_leftover(
    history: SignalHistory, pid: int, process: Process | None, handlers: Handlers
) -> tuple[SignalHistory, Delivery]:
    """Choose SIGTERM or its relay for a descendant, and note it as signalled.

    ``process`` is None if it cannot be read. A data loader needs no relay: PyTorch has replaced its handler.
    """
    is_relayed = process is not None and not process.only_loads_data and handlers.has_relay(process, handlers.end_relay)
    delivery = Delivery(pid, handlers.end_relay if is_relayed else SIGTERM)
    return history._replace(signalled=history.signalled | {pid}), delivery
