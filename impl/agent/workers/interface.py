"""All that the agent can do to the processes of a round. The operating system and the simulation both offer it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Protocol

from rallypoint.model.agent.workers.saves import WrittenFile
from rallypoint.model.agent.workers.status import Sample, WorkerStatus
from rallypoint.model.agent.workers.stopping import Leftover


class Processes(Protocol):
    """Create it before the workers start, and add ``environment`` to theirs. Workers are named by their local ranks."""

    exit_codes: dict[int, int | None]
    """The workers that have ended, in that order. A code is negative for a signal, and None if it is unknown."""

    @property
    def running(self) -> set[int]:
        """The workers that had not ended at the last ``wait``."""

    @property
    def has_expired(self) -> bool:
        """Whether the guard has killed the workers, because their lifetime was over."""

    def environment(self, local_rank: int) -> dict[str, str]: ...

    def kill_at(self, kill_time: float | None) -> None:
        """Have the guard kill the workers at this monotonic time, or never. It is too late once it has done so."""

    def dismiss_guard(self) -> None:
        """From now on, neither the agent's death nor the end of their lifetime kills the processes. A relaunch does."""

    def begin_stop(self, timeout_s: float, number: int = 0) -> None:
        """Leave the processes this time even if the agent dies. Those that lack the signal then get it at once."""

    def watch(self, pids: Mapping[int, int], error_files: Mapping[int, str]) -> None:
        """Take note of the workers that were started."""

    def wait(self, seconds: float, alarms: Sequence[Any] = ()) -> None:
        """Sleep until a worker ends or a descriptor in ``alarms`` is readable, but for this long at most."""

    def exit_alarms(self) -> Sequence[Any]:
        """Return descriptors that become readable when a worker begins to exit, which is before ``wait`` sees it."""

    def catches(self, local_rank: int, number: int) -> bool:
        """Does the kernel show a handler of this worker for the signal?"""

    def send_signal(
        self, local_rank: int, number: int, *, spares_children: bool = False, spares_forks: bool = False
    ) -> None:
        """Signal a worker and its process group. ``spares_forks`` concerns only the forks that catch the signal."""

    def note_stop(self, first_failed: int | None) -> None:
        """Note what the workers have started so far. ``first_failed`` is a local rank."""

    def signal_spared_forks(self, number: int) -> None: ...

    def keep(self, local_rank: int) -> None:
        """Take a parked worker and its descendants out of the round, without an exit code. Nothing here ends them."""

    def list_leftovers(self) -> tuple[Leftover, ...]: ...

    def signal_leftover(self, pid: int, number: int) -> None: ...

    def kill(self, *, ends_trainers: bool = True) -> None:
        """Kill the running workers with their groups, and the leftovers that may train. Wait until they have ended."""

    def read_status(self) -> dict[int, WorkerStatus]:
        """Return the status of the workers that have a hook."""

    def read_samples(self) -> dict[int, Sample]:
        """Return a sample of each worker whose hook is connected."""

    def read_stacks(self, local_ranks: Collection[int]) -> dict[int, str]: ...

    def read_traceback(self, local_rank: int) -> str:
        """Return the traceback that ``@record`` has written for a worker, or ""."""

    def list_written_files(self) -> Iterable[WrittenFile]: ...

    def find_device_holders(self, devices: Collection[str]) -> set[int]:
        """Return the processes of the round that may hold one of these kinds of device. It works after ``close``."""

    def release(self) -> None:
        """Let the processes that the workers have left behind go on, beyond the end of the agent."""

    def close(self) -> None:
        """Kill the workers and the leftovers that may train, unless they were released."""
