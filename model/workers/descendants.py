"""Decides which descendant of a worker gets which signal, and remembers who has had one.

A fork inherits the handlers of its worker, and such a handler would save a stale model. So the hook *shields* the fork:
it catches a *relay* signal, which the agent sends in place of the real one, and runs only the fork's own handlers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from rallypoint.model.workers.status import Usage, WorkerStatus
from rallypoint.model.workers.stopping import SIGTERM, Leftover

WORK_CPU_S = 0.2  # A leftover counts as working each time that it has used this much more.


class Process(NamedTuple):
    pid: int
    parent: int
    group: int
    is_fork: bool = False
    only_loads_data: bool = False
    is_cleaner: bool = False
    """Whether it only waits to remove the shared memory of the others, as Python's resource tracker does."""


class Handlers(NamedTuple):
    """What the agent can find out about the signal handlers of a process."""

    catches: Callable[[int, int], bool]
    """Whether the process with this id has a handler for this signal."""
    relays: Mapping[int, int]
    """The relay of each signal that has one."""
    end_relay: int
    """The relay that ends a fork, unless that has its own handler for SIGTERM."""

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
    """The process ids of a round's descendants, by what has been sent to them."""

    signalled: frozenset[int] = frozenset()
    """They get no further signal as leftovers."""
    shielded: frozenset[int] = frozenset()
    """They have got a relay in place of their worker's signal."""
    known: frozenset[int] = frozenset()
    """They were seen before, so no handler of a later signal has started them."""


def signal_group(
    history: SignalHistory, worker: int, number: int, everyone: Sequence[Process], handlers: Handlers
) -> tuple[SignalHistory, tuple[Delivery, ...]]:
    """Signal a worker and its process group. Beside a relay or a cleaner, each process gets its signal separately."""
    group = [process for process in everyone if process.group == worker and process.pid != worker]
    others = [process for process in group if not process.is_cleaner]
    shielded = {process.pid for process in others if handlers.has_relay(process, handlers.relays.get(number))}
    newly_signalled = {process.pid for process in others} - shielded - history.signalled
    children = {process.pid for process in everyone if process.parent in newly_signalled}
    history = SignalHistory(history.signalled | newly_signalled, history.shielded | shielded, history.known | children)
    if not shielded and others == group:
        return history, (Delivery(worker, number, includes_group=True),)
    pids = worker, *(process.pid for process in others)
    return history, tuple(Delivery(pid, handlers.relays[number] if pid in shielded else number) for pid in pids)


def expects_forks_to_end(history: SignalHistory, read_status: Callable[[], WorkerStatus]) -> bool:
    """Return whether a worker joins a process after its handler has raised, as it would have in the shielded forks.

    The kernel does not show a join with a timeout. The exception alone proves nothing, because a pool survives it.
    """
    return bool(history.shielded) and read_status().joins_after_signal


def note_leftovers(history: SignalHistory, living: Sequence[Process]) -> SignalHistory:
    """Add the living descendants to the history.

    A new child of a signalled process counts as signalled, too, because a handler may have started it to save.
    """
    signalled, earlier = set(history.signalled), history.known | history.shielded
    for process in living:
        if process.parent in signalled and process.pid not in earlier:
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
        work=usage.written_bytes + int(usage.cpu_s / WORK_CPU_S),
        was_shielded=process.pid in history.shielded,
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
