"""What an agent concludes about a round's workers, and what it logs. The workers here are only data."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from isolated_tests import in_own_process, read_log

from rallypoint.impl.agent.patches import replaced
from rallypoint.impl.agent.workers import hangs, workers
from rallypoint.impl.agent.workers.workers import LocalWorkers
from rallypoint.model.agent.job.evidence import HUNG, OWN, WAITED, Evidence, Failure
from rallypoint.model.agent.workers.status import Sample, Usage, WorkerStatus
from rallypoint.model.agent.workers.stopping import SIGINT, SIGTERM, Stop

FIRST_RANK = 8
WAITING = WorkerStatus(uses_torch=True, collectives={"0": 50}, is_in_collective=True)


class _Node:
    """Stands for the clock, the workers' store and the processes of two workers, which ignore signals."""

    def __init__(self, patched: ExitStack, hang_timeout: float | None = None) -> None:
        self.now = 100.0
        self.counters: Counter[str] = Counter()
        self.exit_codes: dict[int, int | None] = {}
        self.statuses = {0: WAITING, 1: WAITING}
        self.computes = self.has_expired = False
        self.traceback = ""
        self.sent: list[tuple[int, int, bool]] = []
        store = SimpleNamespace(add=self._add, check=lambda keys: keys[0] in self.counters, close=lambda: None)
        patched.enter_context(replaced(hangs, "TcpStore", lambda *_: store))
        for module in hangs, workers:
            patched.enter_context(replaced(module, "time", SimpleNamespace(monotonic=lambda: self.now)))
        processes: Any = self
        self.workers = LocalWorkers(processes, FIRST_RANK, hangs.WorkerWatch(processes, hang_timeout, ("", 0), set()))

    def _add(self, key: str, amount: int) -> int:
        self.counters[key] += amount
        return self.counters[key]

    @property
    def running(self) -> set[int]:
        return {0, 1} - self.exit_codes.keys()

    def wait(self, seconds: float, alarms: object = ()) -> None:
        self.now += seconds

    def read_status(self) -> dict[int, WorkerStatus]:
        return self.statuses

    def read_samples(self) -> dict[int, Sample]:
        return {rank: Sample(it, total=Usage(self.now * self.computes)) for rank, it in self.statuses.items()}

    def read_traceback(self, local_rank: int) -> str:
        return self.traceback

    def read_stacks(self, local_ranks: Collection[int]) -> dict[int, str]:
        return {it: f"<frames of {FIRST_RANK + it}>" for it in local_ranks}

    def send_signal(self, local_rank: int, number: int, *, spares_children: bool, spares_forks: bool) -> None:
        self.sent.append((local_rank, number, spares_children))

    def kill(self, *, ends_trainers=True) -> None:
        self.exit_codes |= dict.fromkeys(self.running, -9)

    def catches(self, local_rank: int, number: int) -> bool:
        return True

    def find_device_holders(self, devices: Collection[str]) -> set[int]:
        return set()

    def __getattr__(self, name: str) -> Any:
        """There are no leftovers, alarms or files."""
        return lambda *_: ()


@pytest.mark.ci
@pytest.mark.parametrize(
    "situation", ["stands", "computes", "peer computes", "peer advances", "no hook", "unreadable", "ends", "is off"]
)
@in_own_process
def test_a_hang_is_reported_after_its_limit_and_only_if_all_workers_are_seen(situation):
    with ExitStack() as patched:
        node = _Node(patched, None if situation == "is off" else 4)
        node.computes = situation == "computes"
        node.statuses[0] = WAITING._replace(is_in_collective=False)
        if situation == "no hook":
            del node.statuses[1]
        elif situation == "unreadable":
            node.statuses[1] = WAITING._replace(is_unreadable=True)
        while node.now < 150 and not node.workers.has_failed:
            node.counters[hangs.ACTIVITY_KEY] += situation == "peer computes"
            node.counters[hangs.PROGRESS_KEY] += situation == "peer advances"
            node.workers.wait(0.25, is_job_ending=situation == "ends")
        limit = {"stands": 4, "computes": 40, "peer computes": 40}.get(situation)
        assert node.workers.has_failed == bool(limit)
        if limit:
            assert limit < node.now - 100 <= limit + 1
            assert node.workers.first_failure()[:3] == (WAITED, FIRST_RANK + 1, None)
            assert node.workers.evidence().failure == node.workers.first_failure()
        assert bool(read_log()) == (situation != "is off"), "the log says whether hangs are watched"


@pytest.mark.ci
@pytest.mark.parametrize(
    ("exit_code", "known_from", "has_expired", "has_watchdog_fired"),
    [
        (1, "", False, True),
        (1, "hook", False, False),
        (-6, "error file", False, True),
        (-6, "", False, False),
        (-6, "", False, True),
        (-9, "", False, False),
        (-9, "error file", True, False),
    ],
)
@in_own_process
def test_a_failed_worker_is_logged_once_and_reported_unless_its_lifetime_has_expired(
    exit_code, known_from, has_expired, has_watchdog_fired
):
    with ExitStack() as patched:
        node = _Node(patched)
        node.exit_codes[1], node.has_expired = exit_code, has_expired
        node.counters.update([hangs.WATCHDOG_KEY] * has_watchdog_fired)
        if known_from == "hook":
            node.statuses[1] = WorkerStatus(("KeyError: loss\nmore", "OSError"), is_uncaught=True)
        elif known_from:
            node.traceback = "Traceback:\n  step()\nKeyError: loss\n"
        for _ in range(2):
            node.workers.wait(0.1)
        assert node.workers.was_killed == (exit_code < 0 and not has_expired)
        assert read_log().count(f"exit code {exit_code}") == (not has_expired)
        assert ("KeyError: loss" in read_log()) == bool(known_from and not has_expired)
        assert ("step()" in read_log()) == (known_from == "error file" and not has_expired)
        failure = node.workers.first_failure()
        assert failure is not None
        assert failure[1:4] == (9, exit_code, "KeyError: loss" if known_from else "")
        assert (failure.kind == OWN) == bool(known_from or exit_code == -9)
        assert (failure.kind == WAITED) == (not known_from and exit_code == -6 and has_watchdog_fired)
        assert (node.workers.find_exit([137]) is not None) == (exit_code == -9 and not has_expired)
        published = failure._replace(message="KeyError" if known_from else "")
        assert node.workers.find_exit([1]) == (published if exit_code == 1 else None)
        assert node.workers.evidence() == Evidence() if has_expired else node.workers.evidence().failure == published


CAUSES = {
    None: [],
    Failure(HUNG, 9): [9],
    Failure(HUNG, 3): [],
    Failure(OWN, 9): [],
    Failure(WAITED, 3, is_only_noticed=True): [8, 9],
}
"""The root cause, and the ranks of this node whose stacks help to understand it."""


@pytest.mark.ci
@pytest.mark.parametrize("cause", list(CAUSES))
@pytest.mark.parametrize(
    ("number", "error", "is_forwarded"), [(SIGINT, "", True), (SIGTERM, "ConnectionResetError", False)]
)
@in_own_process
def test_a_stop_logs_the_stacks_that_explain_its_cause(cause, number, error, is_forwarded):
    with ExitStack() as patched:
        node = _Node(patched)
        node.statuses[1] = WAITING._replace(errors=(error,) if error else (), device="npu")
        node.workers.stop(Stop(number, 2.5, is_forwarded, has_anything_failed=True), cause, tuple)
        log = read_log()
        assert [rank for rank in (3, 8, 9) if f"<frames of {rank}>" in log] == CAUSES[cause]
        assert ("Ctrl-C" in log) == (is_forwarded and number == SIGINT)
        assert sorted(node.sent) == [(0, number, False), (1, number, False)]
        assert (node.now, node.workers.is_stopped, node.workers.has_failed) == (102.5, True, False)
        node.workers.close()
        assert node.workers.why_devices_are_busy()


@pytest.mark.parametrize("exit_code", [0, 1])
@pytest.mark.parametrize("has_device", [False, True])
@in_own_process
def test_the_next_workers_wait_for_npus_only_after_a_failure(exit_code, has_device):
    with ExitStack() as patched:
        node = _Node(patched)
        node.exit_codes, node.statuses[0] = {0: 0, 1: exit_code}, WorkerStatus(device="npu" if has_device else "")
        node.workers.close()
        assert bool(node.workers.why_devices_are_busy()) == bool(exit_code and has_device)


@pytest.mark.parametrize("is_new", [False, True])
@in_own_process
def test_the_signal_of_a_peer_waits_for_no_hook_if_the_handlers_are_known(is_new):
    """A hook answers late while its worker keeps the GIL, but the workers of all nodes must be signalled at once."""
    with ExitStack() as patched:
        node, handles = _Node(patched), WAITING._replace(handlers=(SIGTERM,))
        node.statuses = {0: handles, 1: handles._replace(handlers=()) if is_new else handles}
        node.workers.wait(2)
        node.statuses[1] = handles
        with mock.patch.object(node, "read_status", wraps=node.read_status) as ask:
            node.workers.forward_signal(SIGTERM, [SIGTERM])
        assert sorted(node.sent) == [(0, SIGTERM, False), (1, SIGTERM, False)]
        assert ask.called == is_new


@pytest.mark.parametrize(("is_warm", "had_hook"), [(True, False), (True, True), (False, False)])
def test_a_warm_interpreter_that_still_imports_is_not_taken_for_a_failing_hook(is_warm, had_hook):
    clock, told = SimpleNamespace(monotonic=lambda: 0), set()
    samples = [{0: Sample(WAITING)}] if had_hook else []
    processes = SimpleNamespace(running={0}, read_samples=lambda: samples.pop() if samples else {})
    with replaced(hangs, "time", clock), replaced(hangs, "TcpStore", lambda *_: SimpleNamespace(add=lambda *_: 0)):
        watch = hangs.WorkerWatch(processes, 60, ("", 0), told, is_warm=is_warm)
        for now in range(30):
            clock.monotonic = lambda now=now: now
            watch.sample_when_due(is_ending=False)
    assert ("warm" in str(told)) == (is_warm and not had_hook) != ("hook=off" in str(told))
