"""The processes of one round's workers, as the operating system shows them."""

from __future__ import annotations

import json
import logging
import math
import os
import select
import signal
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from rallypoint.impl.agent.workers import guard, orphans, procfs
from rallypoint.impl.agent.workers.fencing import Guard, KillOnAgentDeath
from rallypoint.impl.agent.workers.gpus import GpuQuery
from rallypoint.impl.agent.workers.guard import GUARD_VARIABLE, ProcessFamily
from rallypoint.impl.agent.workers.hooks import WorkerHooks
from rallypoint.impl.core.log import tell
from rallypoint.model.agent.workers import descendants
from rallypoint.model.agent.workers.descendants import Delivery, SignalHistory
from rallypoint.model.agent.workers.saves import WrittenFile
from rallypoint.model.agent.workers.status import Sample, WorkerStatus
from rallypoint.model.agent.workers.stopping import SIGKILL, SIGTERM, Leftover

logger = logging.getLogger(__name__)

DATA_LOADER_NAME = b"pt_data_worker"  # PyTorch names them so, after it has replaced their handler for SIGTERM.
LISTING_INTERVAL_S = 1.0  # A list of all processes takes milliseconds.


def _describe(process: guard.Process) -> descendants.Process:
    only_loads_data = process.name == DATA_LOADER_NAME
    return descendants.Process(
        process.pid, process.parent, process.group, process.is_fork, only_loads_data, name=process.name
    )


def _describe_member(process: guard.Process) -> descendants.Process:
    """Add what only a process's command tells. That of a worker is not read, because a hung one may never give it."""
    member = _describe(process)
    return member._replace(
        is_cleaner=guard.is_cleaner(member.pid),
        descends_from_fork_server=member.only_loads_data and procfs.runs_fork_server(member.pid),
    )


def _deliver(delivery: Delivery) -> None:
    send = guard.send_signal if delivery.includes_group else os.kill
    with suppress(OSError):
        send(delivery.pid, delivery.number)


def tell_of_signal(process: guard.Process | None, number: int) -> None:
    if process is not None:
        name, what = process.name.decode(errors="replace"), signal.Signals(number).name
        tell(f"sent {what} to process {process.pid} ({name}), which a worker has started", logging.WARNING)


def _kill_late_trainers(members: Sequence[guard.Process], store_port: int | None) -> None:
    """Kill those processes of an earlier round that have joined a process group on its port only after their stop."""
    connections = procfs.read_connections([it.pid for it in members])
    connected = {pid for pid, some in connections.items() if any(it.remote_port == store_port for it in some)}
    living = [_describe(it)._replace(is_rank=it.pid in connected and guard.has_process_group(it.pid)) for it in members]
    trainers = descendants.find_trainers(SignalHistory(), living, ()).trainers
    for process in members:
        if process.pid in trainers and not guard.is_cleaner(process.pid):
            tell_of_signal(process, SIGKILL)
            _deliver(Delivery(process.pid, SIGKILL))


class WorkerProcesses:
    """Create it before the workers start, and add ``environment`` to theirs.

    Workers are named by their local ranks. None is reaped here, because PyTorch does that.
    """

    def __init__(self, round_guard: Guard, store_port: int | None = None) -> None:
        self._store_port = store_port
        self.exit_codes: dict[int, int | None] = {}
        """The workers that have ended, in that order. A code is negative for a signal, and None if it is unknown."""
        self._token = guard.create_token()
        self._pids: dict[int, int] = {}
        self._descriptors: dict[int, int] = {}
        self._error_files: Mapping[int, str] = {}
        self._all_pids: Mapping[int, int] = {}
        self._history = SignalHistory()
        self._sessions: set[int] = set()
        self._reaped_at = -math.inf
        self._survivors: set[int] = set()
        self._kept_pids: set[int] = set()
        self._gpus = GpuQuery()
        self._counts: list[Mapping[str, int]] = []
        self._families: dict[int, list[int]] = {}
        self._listed_at = -math.inf
        self._hooks = WorkerHooks()
        self._kernel_kills: list[KillOnAgentDeath] = []
        self._owed_signal = 0
        self._signalled: set[int] = set()
        self._is_released = self._has_left_processes = False
        self._known_until = -math.inf
        self._named: set[int] = set()
        """The workers, scripts and wrappers that the guard knows."""
        self._family = ProcessFamily(self._token, os.getpid())
        self._guard = round_guard
        self._guard.tell("round", self._token)
        orphans.adopt_orphans(self._token)

    @property
    def running(self) -> set[int]:
        """The workers that had not ended at the last ``wait``."""
        return set(self._pids)

    @property
    def has_expired(self) -> bool:
        """Whether the guard has killed the workers, because their lifetime was over."""
        return self._guard.has_expired(self._token)

    def environment(self, local_rank: int) -> dict[str, str]:
        return {GUARD_VARIABLE: str(self._token), **self._hooks.environment(local_rank)}

    def kill_at(self, kill_time: float | None) -> None:
        """Have the guard kill the workers at this monotonic time, or never. It is too late once it has done so."""
        self._guard.set_deadline(math.inf if kill_time is None else kill_time)

    def dismiss_guard(self) -> None:
        """From now on, neither the agent's death nor the end of their lifetime kills the processes."""
        self._guard.tell("round", 0)
        while self._kernel_kills:
            self._kernel_kills.pop().cancel()
        self._named = set()
        self._name_scripts()

    def _name_scripts(self) -> None:
        self._hooks.receive()
        if (until := descendants.ranks_known_until(self._hooks.list_programs(), self._all_pids)) != self._known_until:
            self._known_until = until
            self._guard.tell("ranks", until)
        workers, scripts = set(self._pids.values()), self._hooks.list_scripts() | self._hooks.list_wrappers()
        if workers | scripts != self._named and not self._is_released:
            self._named = workers | scripts
            # Another process may have the id of a wrapper that has ended.
            self._guard.tell("scripts", *workers | (scripts & self._family.find(workers)))

    def take_over(self, pids: Collection[int]) -> None:
        """Watch a dead agent's workers, which only a stop will end. A script gets its signal with its wrapper."""
        living = {it.pid: it for it in map(guard.read_process, pids) if it and it.is_alive}
        self._family.sessions.update(pids, *procfs.find_descendants(living).values())
        workers = (pid for pid, it in living.items() if it.group == pid or it.group not in living)
        self.watch(dict(enumerate(workers)), {})
        self.release()

    def begin_stop(self, timeout_s: float, number: int = 0) -> None:
        """Leave the processes this time even if the agent dies. Those that lack the signal then get it at once."""
        self._owed_signal = number
        self._guard.begin_stop(timeout_s)
        self._tell_of_owed_signal()
        for kernel_kill in self._kernel_kills:
            kernel_kill.leave_to_guard()

    def _tell_of_owed_signal(self, *signalled: int) -> None:
        self._signalled.update(signalled)
        if self._owed_signal:
            lacking = (pid for rank, pid in self._pids.items() if rank not in self._signalled)
            self._guard.tell("signal", self._owed_signal, *lacking)

    def watch(self, pids: Mapping[int, int], error_files: Mapping[int, str]) -> None:
        self._pids, self._error_files = dict(pids), error_files
        self._all_pids, self._named = dict(pids), set(pids.values())
        self._hooks.worker_sessions = self._sessions
        self._guard.tell("workers", *pids.values())
        for local_rank, pid in pids.items():
            self._family.mark(pid)
            self._sessions.add(process.session if (process := guard.read_process(pid)) else pid)
            with suppress(ProcessLookupError):
                self._kernel_kills.append(KillOnAgentDeath(pid))
            with suppress(AttributeError, OSError):  # Before Linux 5.3, an exit is seen at the end of a wait.
                self._descriptors[local_rank] = os.pidfd_open(pid)
        for pid in self._family.find(set(pids.values())):
            self._family.mark(pid)

    def wait(self, seconds: float, alarms: Collection[int] = ()) -> None:
        """Sleep until a worker ends or a descriptor in ``alarms`` is readable, but for this long at most."""
        poller = select.poll()
        for descriptor in (*self._descriptors.values(), *alarms):
            poller.register(descriptor, select.POLLIN)
        ready = {descriptor for descriptor, _ in poller.poll(1000 * seconds)}
        for local_rank, pid in list(self._pids.items()):
            try:
                if (status := os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
                    sign = 1 if status.si_code == os.CLD_EXITED else -1
                    self._note_exit(local_rank, sign * status.si_status)
            except ChildProcessError:  # It was reaped already, or it is the child of a fork server.
                if self._descriptors.get(local_rank) in ready or not os.path.exists(f"/proc/{pid}"):
                    self._note_exit(local_rank, None)
        self._name_scripts()
        is_due = self._pids and time.monotonic() > self._reaped_at + LISTING_INTERVAL_S
        if is_due and (self._guard.earlier_families or orphans.has_ended_child()):
            self._reaped_at = time.monotonic()
            self._reap_orphans_of_all_rounds()

    def keep(self, local_rank: int) -> None:
        """Take a parked worker and its descendants out of the round, without an exit code. Nothing here ends them."""
        pid = self._pids[local_rank]
        self._family.kept.add(pid)
        self._kept_pids |= {pid, self._hooks.pid_of(local_rank) or pid}
        self._stop_watching(local_rank)

    def exit_alarms(self) -> list[int]:
        """Return descriptors that become readable when a worker begins to exit, which is before ``wait`` sees it."""
        return self._hooks.descriptors()

    def catches(self, local_rank: int, number: int) -> bool:
        """Does the kernel show a handler of this worker for the signal?"""
        return procfs.catches(self._hooks.pid_of(local_rank) or self._pids[local_rank], number)

    def send_signal(
        self, local_rank: int, number: int, *, spares_children: bool = False, spares_forks: bool = False
    ) -> None:
        """Signal a worker and its process group. ``spares_forks`` concerns only the forks that catch the signal."""
        worker, script = self._pids[local_rank], self._hooks.pid_of(local_rank)
        if spares_children:
            for pid in {worker, script or worker}:
                _deliver(Delivery(pid, number))
            return
        everyone = [_describe_member(it) if it.group == worker else _describe(it) for it in guard.list_processes()]

        def is_spared(fork: descendants.Process) -> bool:
            return spares_forks and fork.pid != script and procfs.catches(fork.pid, number)

        told = {*self._history.signalled, script}
        self._history, deliveries = descendants.signal_group(self._history, worker, number, everyone, is_spared)
        children = [guard.read_process(pid) for pid in sorted(self._history.signalled - told)]
        for delivery in deliveries:
            _deliver(delivery)
        for child in children:
            tell_of_signal(child, number)
        self._tell_of_owed_signal(local_rank)

    def note_stop(self, first_failed: int | None) -> None:
        """Note what the workers have started so far. ``first_failed`` is a local rank."""
        stopped = descendants.choose_stopped_groups(self._all_pids, self.exit_codes, first_failed)
        living = list(map(_describe, self._family.list_members(set(self._pids.values()))))
        self._history = descendants.note_stop(self._history, [self._all_pids[each] for each in stopped], living)

    def signal_spared_forks(self, number: int) -> None:
        if spared := self._history.spared - self._history.signalled:
            for pid in spared & self._family.find(set(self._pids.values())):
                self.signal_leftover(pid, number)

    def list_leftovers(self) -> tuple[Leftover, ...]:
        connections = self._find_trainers(members := self._reap_orphans(self._family))
        living, scripts = list(map(_describe, members)), self._hooks.list_scripts()
        self._history = descendants.note_leftovers(self._history, living)
        return tuple(
            descendants.describe_leftover(
                self._history, it, procfs.read_usage([it.pid]), catches_sigterm=procfs.catches(it.pid, SIGTERM)
            )._replace(
                is_script=it.pid in scripts, unsent_bytes=sum(each.unsent_bytes for each in connections.get(it.pid, ()))
            )
            for it in living
        )

    def _find_trainers(self, members: Sequence[guard.Process]) -> dict[int, list[procfs.Connection]]:
        """Note in the history which of these processes may train. Return the connections that were read for that."""
        connections = procfs.read_connections([it.pid for it in members if it.name != DATA_LOADER_NAME])
        self._name_scripts()

        def describe(process: guard.Process) -> descendants.Process:
            is_attached = process.session in self._sessions and process.pid not in self._pids.values()
            return _describe(process)._replace(
                is_cleaner=guard.is_cleaner(process.pid),
                started_at=process.started_at,
                is_attached=is_attached,
                has_loaded_torch=is_attached
                and process.name != DATA_LOADER_NAME
                and guard.has_loaded_torch(process.pid),
                uses_store=any(it.remote_port == self._store_port for it in connections.get(process.pid, ())),
                is_rank=process.pid not in self._pids.values()
                and guard.has_process_group(process.pid)
                and (is_attached or guard.read_variable(process.pid, "MASTER_PORT") == str(self._store_port)),
            )

        scripts = self._hooks.list_scripts() | self._hooks.list_wrappers()
        if self._family.sessions:  # No hook tells which processes in the groups of a dead agent's workers are scripts.
            scripts |= self._history.earlier
        living = list(map(describe, members))
        self._history = descendants.find_trainers(self._history, living, scripts, known_until=self._known_until)
        return connections

    def signal_leftover(self, pid: int, number: int) -> None:
        self._history = self._history._replace(signalled=self._history.signalled | {pid})
        tell_of_signal(guard.read_process(pid), number)
        _deliver(Delivery(pid, number))

    def kill(self, *, ends_trainers: bool = True) -> None:
        """Kill the running workers with their groups, and the leftovers that may train. Wait until they have ended."""
        workers = set(self._pids.values())
        living = {it.pid: it for it in self._family.list_members(workers) if it.is_alive}
        self._find_trainers(list(living.values()))
        trainers = self._history.trainers if ends_trainers else frozenset()
        self._has_left_processes = bool(living.keys() - trainers)
        groups, told = {living[pid].group for pid in trainers}, set(workers)

        def is_meant(process: guard.Process) -> bool:
            may_train = process.pid in trainers if process.pid in living else process.group in groups
            if not (may_train or process.pid in workers or process.group in workers):
                return False
            if process.pid not in told and not guard.is_cleaner(process.pid):
                told.add(process.pid)
                tell_of_signal(process, SIGKILL)
            return True

        if survivors := self._family.kill(workers, is_meant):
            self._survivors = survivors
            logger.error("the processes %s do not end on SIGKILL, and may still hold their devices", sorted(survivors))

    def read_status(self) -> dict[int, WorkerStatus]:
        return self._hooks.read_status()

    def read_samples(self) -> dict[int, Sample]:
        """Return a sample of each worker whose hook is connected."""
        statuses = self.read_status()
        counts = [status.collectives for status in statuses.values()]
        if any(counts) and counts == self._counts and time.monotonic() > self._listed_at + LISTING_INTERVAL_S:
            self._families, self._listed_at = procfs.find_descendants(self._hooks.pids()), time.monotonic()
        self._counts = counts
        return {
            local_rank: procfs.read_sample(status, pid, self._families.get(pid, [pid]))
            for local_rank, status in statuses.items()
            if (pid := self._hooks.pid_of(local_rank)) is not None
        }

    def list_written_files(self) -> Iterator[WrittenFile]:
        families = procfs.find_descendants(self._pids.values())
        local_ranks = {pid: local_rank for local_rank, worker in self._pids.items() for pid in families[worker]}
        for pid in self._family.find(set(self._pids.values())):
            for file in procfs.list_written_files(pid):
                yield file._replace(local_rank=local_ranks.get(pid))

    def find_device_holders(self, devices: Collection[str]) -> set[int]:
        """Return the processes of the round that may hold one of these kinds of device. It works after ``close``."""
        holders = {process.pid for process in map(guard.read_process, self._survivors) if process and process.is_alive}
        if "cuda" in devices:
            holders |= self._gpus.find_holders({*self._all_pids.values(), *self._hooks.pids()} - self._kept_pids)
        return holders

    def read_stacks(self, local_ranks: Collection[int]) -> dict[int, str]:
        return self._hooks.read_stacks(local_ranks)

    def read_traceback(self, local_rank: int) -> str:
        """Return the traceback that ``@record`` has written for a worker, or ""."""
        with suppress(OSError, ValueError, LookupError, TypeError):
            recorded = json.loads(Path(self._error_files[local_rank]).read_bytes())
            return str(recorded["message"]["extraInfo"]["py_callstack"])
        return ""

    def release(self) -> None:
        """Let the processes that the workers have left behind go on, beyond the end of the agent."""
        self._is_released = True
        self.dismiss_guard()

    def close(self) -> None:
        """Kill the workers and the leftovers that may train, unless they were released."""
        self.wait(0)
        if not self._is_released:
            self.kill()
            self.release()
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])
        self._pids.clear()
        self._hooks.close()
        orphans.stop_adopting(self._token)
        if orphans.has_ended_child():
            self._reap_orphans_of_all_rounds()
        if self._has_left_processes:
            self._guard.earlier_families[self._family] = self._store_port

    def _reap_orphans_of_all_rounds(self) -> None:
        current = {it.pid for it in self._reap_orphans(self._family)}  # Two rounds can have the same mark.
        for family, store_port in list(self._guard.earlier_families.items()):
            if members := self._reap_orphans(family):
                _kill_late_trainers([it for it in members if it.pid not in current], store_port)
            else:
                del self._guard.earlier_families[family]

    def _reap_orphans(self, family: ProcessFamily) -> list[guard.Process]:
        """Reap the adopted processes of a round that have ended, and return its living members."""
        members = family.list_members(set(self._pids.values()) if family is self._family else ())
        for process in members:
            if not process.is_alive and process.pid not in self._all_pids.values():
                with suppress(ChildProcessError):
                    os.waitpid(process.pid, os.WNOHANG)
        return [process for process in members if process.is_alive]

    def _note_exit(self, local_rank: int, exit_code: int | None) -> None:
        self.exit_codes[local_rank] = exit_code
        self._stop_watching(local_rank)

    def _stop_watching(self, local_rank: int) -> None:
        del self._pids[local_rank]
        if local_rank in self._descriptors:
            os.close(self._descriptors.pop(local_rank))
        self._guard.tell("workers", *self._pids.values())
        self._tell_of_owed_signal()
