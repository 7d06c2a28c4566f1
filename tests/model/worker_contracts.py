"""The contracts of the decisions about one node's workers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from contract import Contract
from hypothesis import strategies as st

from rallypoint.model.agent.job.evidence import IDLE
from rallypoint.model.agent.workers import devices, failures, hangs, status, stopping
from rallypoint.model.agent.workers.status import WorkerStatus
from rallypoint.model.agent.workers.stopping import (
    KillAll,
    Leftover,
    LivingWorker,
    SignalLeftovers,
    SignalWorkers,
    Stop,
    StopState,
    Survey,
    TellOfWait,
)

FLAG = st.booleans()
STATUSES = st.builds(
    WorkerStatus, errors=st.sampled_from([(), ("E",)]), is_uncaught=FLAG, is_exiting=FLAG, uses_torch=FLAG
)
WORKERS = st.builds(LivingWorker, st.just(0), STATUSES, FLAG, FLAG)
LEFTOVERS = st.builds(Leftover, st.just(7), FLAG, st.just(False), FLAG, st.integers(0, 2))
SIGNALS = st.sampled_from([stopping.SIGINT, stopping.SIGTERM])
STOPS = st.builds(Stop, SIGNALS, st.integers(0, 20), FLAG, FLAG, FLAG)
SURVEYS = st.builds(Survey, *(st.lists(kind, max_size=1).map(tuple) for kind in (WORKERS, LEFTOVERS, SIGNALS)))
HISTORIES = st.lists(st.tuples(st.integers(0, 8), SURVEYS), min_size=1, max_size=5)


def play(stop: Stop, surveys: Sequence[tuple[int, Survey]]) -> Iterator[tuple[int, Survey, stopping.StopStep]]:
    state, now = StopState(stop, 0), 0
    for pause, survey in surveys:
        now += pause
        step = stopping.step_stop(state, survey, now)
        yield now, survey, step
        if step.wake_at is None:
            return
        state = step.state


@Contract.drawing(stop=STOPS, surveys=HISTORIES)
def every_stop_ends_within_its_timeout(stop: Stop, surveys: Sequence[tuple[int, Survey]]) -> None:
    for now, survey, step in play(stop, surveys):
        if step.wake_at is None:
            assert KillAll() in step.actions or not survey.workers
        else:
            assert now < step.wake_at <= stop.timeout_s


@Contract.drawing(stop=STOPS, surveys=HISTORIES)
def nobody_is_killed_early_unless_the_log_has_offered_it(stop: Stop, surveys: Sequence[tuple[int, Survey]]) -> None:
    has_offered = False
    for now, survey, step in play(stop, surveys):
        for action in step.actions:
            assert action != KillAll() or now >= stop.timeout_s
            if isinstance(action, SignalWorkers) and action.number == stopping.SIGKILL:
                assert has_offered
                assert stop.is_forwarded
                assert stop.number == stopping.SIGINT in survey.signals
            has_offered |= isinstance(action, TellOfWait)


@Contract.drawing(stop=STOPS)
def a_worker_that_may_be_training_gets_its_signal_at_once(stop: Stop, has_errors: bool) -> None:
    worker = LivingWorker(0, WorkerStatus(("E",) if has_errors else (), collectives={"0": 9}), has_handler=True)
    [(_, _, step)] = play(stop, [(0, Survey((worker,)))])
    assert SignalWorkers(frozenset({0}), stop.number, spares_forks=stop.spares_forks) in step.actions


@Contract.drawing(stop=STOPS, pauses=st.lists(st.integers(0, 8), min_size=1, max_size=5))
def a_leftover_that_works_gets_its_time(stop: Stop, pauses: Sequence[int]) -> None:
    surveys = [(pause, Survey((), (Leftover(7, work=work, may_train=True),))) for work, pause in enumerate(pauses, 1)]
    for now, _, step in play(stop, surveys):
        assert SignalLeftovers(frozenset({7})) not in step.actions or now >= 0.9 * stop.timeout_s


@Contract.drawing(seconds=st.integers(2, 9999), timeout=st.integers(1, 999))
def a_suspension_is_no_hang(seconds: int, timeout: int) -> None:
    assert hangs.count_time(seconds, timeout) < timeout / 2


@Contract.drawing(
    kinds=st.frozensets(st.sampled_from(["npu", "cuda"])),
    holders=st.lists(st.just(7), max_size=1),
    now=st.integers(0, 60),
)
def the_wait_for_devices_ends_and_spares_cpus(
    kinds: frozenset[str], is_clean: bool, holders: Sequence[int], now: int
) -> None:
    is_busy = bool(devices.why_devices_are_busy(devices.LastWorkers(0, kinds, is_clean), holders, now))
    assert not is_busy or (kinds and now < 50)
    assert is_busy or not ("npu" in kinds and not is_clean and now < 10)


@Contract.drawing(stop=STOPS, surveys=HISTORIES)
def a_worker_gets_one_signal_and_those_that_are_forwarded(stop: Stop, surveys: Sequence[tuple[int, Survey]]) -> None:
    sent = forwarded = 0
    for now, survey, step in play(stop, surveys):
        numbers = [it.number for it in step.actions if isinstance(it, SignalWorkers) and it.local_ranks]
        sent, forwarded = sent + len(numbers), forwarded + len(survey.signals)
        assert sent <= 1 + forwarded
        if survey.workers:
            is_due_at_once = stop.is_forwarded and not survey.workers[0].may_still_park
            assert sent or not (is_due_at_once or now >= 0.9 * stop.timeout_s)
            assert stopping.SIGTERM in numbers or stopping.SIGTERM not in survey.signals


@Contract.drawing(number=st.integers(1, 64))
def a_shell_hides_no_signal(number: int) -> None:
    assert failures.killing_signal(-number) == failures.killing_signal(128 + number) == number
    assert not any(map(failures.killing_signal, (None, 0, number, 128, 192 + number)))


@Contract.drawing(pending=st.sampled_from([None, 0, 1]))
def a_worker_is_idle_only_if_nothing_can_be_pending(
    is_asynchronous: bool, has_graphs: bool, is_in_collective: bool, pending: int | None
) -> None:
    recorder = None if pending is None else ((9 + pending, 9),)
    last = WorkerStatus(collectives={"0": 9}, recorder=recorder, is_asynchronous=is_asynchronous, has_graphs=has_graphs)
    posture = status.find_posture(last._replace(is_in_collective=is_in_collective))
    if posture == IDLE:
        assert not any([is_in_collective, pending, has_graphs])
        assert recorder is not None or not is_asynchronous
    assert status.find_posture(last._replace(is_unreadable=True)) != IDLE
