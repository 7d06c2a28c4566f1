"""Holds the parked workers of a node between its rounds, for ``keep_workers``."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import threading
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import NamedTuple

from rallypoint.impl.agent.workers import guard
from rallypoint.impl.agent.workers.channels import CHANNEL_VARIABLE, Channel
from rallypoint.impl.agent.workers.fencing import Guard, KillOnAgentDeath
from rallypoint.impl.agent.workers.first_round import FIRST_ROUND_VARIABLE, FirstRound, create_first_round
from rallypoint.impl.agent.workers.processes import tell_of_signal
from rallypoint.impl.agent.workers.spares import Command, find_changes, plan_script
from rallypoint.impl.agent.workers.startup.rallypoint_environment import ROUND_VARIABLES
from rallypoint.impl.core.log import tell
from rallypoint.model.agent.job.holders import Holding
from rallypoint.model.agent.workers.parking import sum_up_holding


class _Parked(NamedTuple):
    process: subprocess.Popen[bytes]
    kernel_kill: KillOnAgentDeath


class Keeper:
    """Holds a node's parked workers between its rounds.

    ``workers`` is the number of local ranks whose processes may be kept. With 0, this does nothing.
    """

    def __init__(self, round_guard: Guard, workers: int) -> None:
        self.channels = {local_rank: Channel() for local_rank in range(workers)}
        self._guard = round_guard
        self._parked: dict[int, _Parked] = {}
        self._environments: dict[int, Mapping[str, str]] = {}
        """What each local rank's process was last given."""
        self._advance_commands: Sequence[Command] = ()
        self._first_rounds = ExitStack()
        self._advance_lock = threading.Lock()
        self._parent_thread: threading.Thread | None = None
        self._closed = threading.Event()

    @property
    def is_enabled(self) -> bool:
        return bool(self.channels)

    def holding(self) -> Holding:
        """Return what the parked workers hold. Any thread may call this."""
        return sum_up_holding(channel.word for rank, channel in self.channels.items() if rank in self._parked)

    def environment(self, local_rank: int) -> dict[str, str]:
        return {CHANNEL_VARIABLE: self.channels[local_rank].address} if self.is_enabled else {}

    def allow_start_in_advance(self, commands: Sequence[Command]) -> None:
        self._advance_commands = commands

    def start_in_advance(self) -> None:
        """If that is still allowed, let the script run up to ``rounds``. Any thread may call this."""
        if self._advance_commands:
            with self._advance_lock:
                if commands := self._advance_commands:
                    started = threading.Event()
                    self._parent_thread = threading.Thread(
                        target=self._start_and_stay, args=(commands, started), name="rallypoint-keeper", daemon=True
                    )
                    self._parent_thread.start()
                    started.wait()
                self._advance_commands = ()

    def forbid_start_in_advance(self) -> None:
        """Forbid a start in advance, and wait for one that is under way.

        After this, no other thread starts a process or gives the guard an order.
        """
        if self._advance_commands:
            with self._advance_lock:
                self._advance_commands = ()

    def _start_and_stay(self, commands: Sequence[Command], started: threading.Event) -> None:
        """Start the workers, and wait until the keeper is closed.

        This thread outlives the workers, because a script's PR_SET_PDEATHSIG fires when its parent thread ends.
        """
        try:
            self._start(commands)
        finally:
            started.set()
        self._closed.wait()

    def _start(self, commands: Sequence[Command]) -> None:
        """Start the workers in advance, if the script imports ``rounds``.

        A script that never calls ``rounds`` would train without a rank, so its source must show that it does.
        """
        inherited = {name: value for name, value in os.environ.items() if name not in ROUND_VARIABLES.split()}
        for local_rank, command in enumerate(commands):
            environment = {**inherited, **command.variables, **self.environment(local_rank)}
            plan = plan_script(command.words, environment)
            if not any((each.module, each.name) == ("rallypoint.worker", "rounds") for each in plan.imports):
                statement = "`from rallypoint.worker import rounds`"
                tell(f"the workers do not start in advance: the script's first imports lack {statement}")
                break
            try:
                environment[FIRST_ROUND_VARIABLE] = create_first_round(self._first_rounds)
                self.keep(local_rank, subprocess.Popen(command.words, env=environment, start_new_session=True))
                self._environments[local_rank] = environment
            except OSError as error:
                tell(f"cannot start local rank {local_rank} in advance: {error}", logging.WARNING)
        self.tell_guard()

    def keep(self, local_rank: int, process: subprocess.Popen[bytes]) -> None:
        with suppress(ProcessLookupError):  # It has just died, and has been reaped.
            self._parked[local_rank] = _Parked(process, KillOnAgentDeath(process.pid))

    def tell_guard(self) -> None:
        """Have the guard kill the parked workers if the agent dies between two rounds.

        They do not train, so no deadline runs.
        """
        if self._parked:
            self._guard.tell("round", guard.create_token())
            self._guard.tell("workers", *(parked.process.pid for parked in self._parked.values()))

    def take(
        self, local_rank: int, words: Sequence[str], environment: Mapping[str, str], outputs: Sequence[int]
    ) -> subprocess.Popen[bytes] | None:
        """Give a parked worker its round, and return it. Return None if a new process is needed."""
        channel, before = self.channels[local_rank], self._environments.get(local_rank, {})
        self._environments[local_rank] = dict(environment)
        if (parked := self._parked.pop(local_rank, None)) is not None:
            if os.waitid(os.P_PID, parked.process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
                guard.mark_by_environment(parked.process.pid, environment)
                if (problem := _publish_first_round(before, environment)) is None:
                    parked.kernel_kill.cancel()
                    channel.begin_round(words, environment, find_changes(before, environment), outputs)
                    return parked.process
                _end(parked)
            else:
                _end(parked)
                exit_code = parked.process.returncode
                problem = f"its process has ended with exit code {exit_code} while it waited for a round"
            tell(f"rank {environment.get('RANK')} starts anew: {problem}", logging.WARNING)
        channel.forget_process()
        return None

    def close(self) -> None:
        """Kill the parked workers, and close their channels.

        A parked worker gets SIGKILL, because a handler or a ``finally`` block might save its outdated state.
        """
        self.forbid_start_in_advance()
        if self._parked:
            self._guard.tell("round", 0)  # Other processes may get these ids.
        while self._parked:
            _end(self._parked.popitem()[1])
        for channel in self.channels.values():
            channel.close()
        self._first_rounds.close()
        self._closed.set()
        if self._parent_thread is not None:
            self._parent_thread.join()


def _publish_first_round(before: Mapping[str, str], environment: Mapping[str, str]) -> str | None:
    """Give the round to the children of a worker that has started in advance. Return the reason if that fails."""
    try:
        if path := before.get(FIRST_ROUND_VARIABLE):
            FirstRound(path).publish(environment)
    except OSError as error:
        return f"its round cannot be written to a temporary file ({error.strerror}). Check the disk of TMPDIR"
    return None


def _end(parked: _Parked) -> None:
    """Kill a parked worker and its session. The worker is reaped last, because its id also names that session."""
    family, pid = guard.ProcessFamily(guard.create_token(), os.getpid()), parked.process.pid
    for process in family.list_members([pid]):
        if process.session == pid != process.pid and process.is_alive and not guard.is_cleaner(process.pid):
            tell_of_signal(process, signal.SIGKILL)
    family.kill([pid], lambda process: process.session == pid)
    parked.kernel_kill.cancel()
    parked.process.poll()
