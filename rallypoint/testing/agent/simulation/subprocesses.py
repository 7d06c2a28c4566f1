"""``subprocess.Popen`` for the two programs that an agent starts besides its workers.

The guard runs its own code, in a simulated process. A health command only takes a moment, and passes or fails.
"""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Mapping, Sequence
from typing import Any

from rallypoint.testing.agent.simulation.linux import Child, Pipe, PipeWriter, Script, find_file
from rallypoint.testing.agent.simulation.training import FORK_S, Agent, current_agent
from rallypoint.testing.simulation.kernel import Task, WaitQueue, current_task
from rallypoint.testing.simulation.network import RouteProbe, SharedListener

PYTHON_START_S = (0.01, 0.1)
HEALTH_COMMAND_S = (0.002, 0.03)


class Popen:
    stdin: PipeWriter | None = None
    stdout: Pipe | None = None

    def __init__(
        self,
        command: str | Sequence[str],
        pass_fds: Sequence[int] = (),
        env: Mapping[str, str] | None = None,
        **_: object,
    ) -> None:
        agent = current_agent()
        self._command = command
        self._child = _start_health_command(agent) if isinstance(command, str) else self._start_guard(agent, pass_fds)
        self._child.environment = dict(env or {})
        self._exit = WaitQueue()
        self._child.on_exit.append(self._exit.wake_all)
        self.pid = self._child.pid
        self.returncode: int | None = None
        current_task().sleep(agent.world.random.uniform(*FORK_S))

    def poll(self) -> int | None:
        if self._child.exit_code is not None:
            self.returncode = self._child.exit_code
            self._child.reap()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int | None:
        if not self._exit.wait_until(lambda: self._child.exit_code is not None, timeout):
            raise subprocess.TimeoutExpired(self._command, timeout or 0)
        return self.poll()

    def kill(self) -> None:
        self._child.send_signal(signal.SIGKILL)

    def __enter__(self) -> Popen:
        return self

    def __exit__(self, *exception: object) -> None:
        if self.stdout is not None and self.stdin is not None:
            self.stdout.close()
            self.stdin.close()
        if not self._child.launcher.is_dead:
            self.wait()

    def _start_guard(self, agent: Agent, pass_fds: Sequence[int]) -> Child:
        guard = agent.guard = Script(agent, "guard")
        orders, self.stdout = Pipe(guard, agent), Pipe(agent, guard)
        self.stdin = orders.writer
        guard.descriptors = {0: orders, 1: self.stdout.writer}
        guard.descriptors.update({int(number): find_file(number).share_with(guard) for number in pass_fds})
        arguments = [word for word in self._command[1:] if word not in ("-I", "-S")]

        def run() -> None:
            current_task().sleep(agent.world.random.uniform(*PYTHON_START_S))
            try:
                agent.run_script(arguments)
            finally:
                guard.exit(0)

        Task(guard, run)
        return guard.entry


def _start_health_command(agent: Agent) -> Child:
    command = Child(agent, {})

    def end() -> None:
        if agent.fail_health_check is None:
            agent.health_checks.append(agent.world.now)
        elif not agent.is_dead:
            agent.fail_health_check()
        command.exit(int(agent.fail_health_check is not None))

    agent.training.call_after(HEALTH_COMMAND_S, 0, end)
    return command


def create_socket(*arguments: Any, fileno: int | None = None) -> RouteProbe | SharedListener:
    """``socket.socket``. A guard opens the liveness socket that it has inherited."""
    return RouteProbe(*arguments) if fileno is None else find_file(fileno)
