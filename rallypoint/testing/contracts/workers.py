"""The contracts of the decisions about one node's workers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from hypothesis import strategies as st

from rallypoint.model.job.evidence import OWN, SUDDEN
from rallypoint.model.job.machine.values import Sequel, StopOrder
from rallypoint.model.workers import devices, failures, hangs, status, stopping
from rallypoint.model.workers.failures import Symptom
from rallypoint.model.workers.status import Sample, Usage, WorkerStatus
from rallypoint.model.workers.stopping import (
    KillAll,
    Leftover,
    LivingWorker,
    SignalWorkers,
    Stop,
    StopState,
    Survey,
    TellOfWait,
    TerminateLeftovers,
)
from rallypoint.testing.contracts.contract import Contract

FLAG = st.booleans()
STATUSES = st.builds(
    WorkerStatus, errors=st.sampled_from([(), ("E",)]), is_uncaught=FLAG, is_exiting=FLAG, uses_torch=FLAG
)
WORKERS = st.builds(LivingWorker, st.just(0), STATUSES, FLAG, FLAG)
LEFTOVERS = st.builds(Leftover, st.just(7), FLAG, st.just(False), FLAG, st.integers(0, 2))
SIGNALS = st.sampled_from([stopping.SIGINT, stopping.SIGTERM])
STOPS = st.builds(Stop, SIGNALS, st.integers(0, 20), FLAG, FLAG, FLAG)
SURVEYS = st.builds(Survey, *(st.lists(kind, max_size=1).map(tuple) for kind in (WORKERS, LEFTOVERS, SIGNALS)))
HISTORY: dict[str, st.SearchStrategy[Any]] = {
    "stop": STOPS,
    "surveys": st.lists(st.tuples(st.integers(0, 8), SURVEYS), min_size=1, max_size=5),
}


def play(stop: Stop, surveys: Sequence[tuple[int, Survey]]) -> Iterator[tuple[int, Survey, stopping.StopStep]]:
    state, now = StopState(stop, 0), 0
    for pause, survey in surveys:
        now += pause
        step = stopping.step_stop(state, survey, now)
        yield now, survey, step
        if step.wake_at is None:
            return
        state = step.state


def only_a_final_success_leaves_processes_alone(sequel: Sequel, has_succeeded: bool) -> None:
    stop = stopping.plan_stop(StopOrder(sequel), (), 30, has_succeeded, False)
    assert (stop is None) == (has_succeeded and sequel is not Sequel.NEXT_ROUND)


def every_stop_ends_within_its_timeout(stop: Stop, surveys: Sequence[tuple[int, Survey]]) -> None:
    for now, survey, step in play(stop, surveys):
        if step.wake_at is None:
            assert KillAll() in step.actions or not survey.workers
        else:
            assert now < step.wake_at <= stop.timeout_s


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


def a_worker_that_may_be_training_gets_its_signal_at_once(stop: Stop, has_errors: bool) -> None:
    worker = LivingWorker(0, WorkerStatus(("E",) if has_errors else (), collectives={"0": 9}), has_handler=True)
    [(_, _, step)] = play(stop, [(0, Survey((worker,)))])
    assert SignalWorkers(frozenset({0}), stop.number) in step.actions


def a_leftover_that_works_gets_its_time(stop: Stop, pauses: Sequence[int]) -> None:
    surveys = [(pause, Survey((), (Leftover(7, work=work),))) for work, pause in enumerate(pauses, 1)]
    for now, _, step in play(stop, surveys):
        assert TerminateLeftovers(frozenset({7})) not in step.actions or now >= 0.9 * stop.timeout_s


def a_worker_that_has_waited_is_not_accused(exit_code: int, symptom: Symptom) -> None:
    last = WorkerStatus(has_runtime_error=symptom is not Symptom.NONE, uses_torch=True)
    assert failures.classify_failure(exit_code, symptom, last, may_have_waited=True) not in (OWN, SUDDEN)


def a_hang_is_noticed_at_its_limit(timeout: int, work: str, is_waiting: bool) -> None:
    last = WorkerStatus(collectives={"0": 50}, is_in_collective=is_waiting)
    watch, track, limit = hangs.HangWatch(timeout), None, timeout if is_waiting and not work else 10 * timeout
    for now in range(limit + 2):
        usage, wakeups = Usage(cpu_s=now if work == "computes" else 0), now * (99 if work == "loops" else 1)
        track = status.follow(track, Sample(last, total=usage, wakeups=wakeups, awaits_disk=work == "syncs"), now)
        watch, _ = hangs.observe(watch, {0: track}, now, is_ending=False)
        assert (hangs.find_hang(watch, {0: track}, now) is not None) == (now > limit)


def a_suspension_counts_for_little(seconds: int, timeout: int) -> None:
    assert hangs.count_time(seconds, timeout) <= timeout / 10


def the_wait_for_devices_ends_and_spares_cpus(
    kinds: frozenset[str], is_clean: bool, holders: Sequence[int], now: int
) -> None:
    is_busy = bool(devices.why_devices_are_busy(devices.LastWorkers(0, kinds, is_clean), holders, now))
    assert not is_busy or (kinds and now < 50)
    assert is_busy or not ("npu" in kinds and not is_clean and now < 10)


CONTRACTS = (
    Contract(
        only_a_final_success_leaves_processes_alone,
        ("plan_stop",),
        {"sequel": st.sampled_from(Sequel), "has_succeeded": FLAG},
    ),
    Contract(every_stop_ends_within_its_timeout, ("step_stop",), HISTORY),
    Contract(nobody_is_killed_early_unless_the_log_has_offered_it, ("step_stop",), HISTORY),
    Contract(
        a_worker_that_may_be_training_gets_its_signal_at_once, ("is_cleaning_up",), {"stop": STOPS, "has_errors": FLAG}
    ),
    Contract(
        a_leftover_that_works_gets_its_time,
        ("step_stop",),
        {"stop": STOPS, "pauses": st.lists(st.integers(0, 8), min_size=1, max_size=5)},
    ),
    Contract(
        a_worker_that_has_waited_is_not_accused,
        ("classify_failure",),
        {"exit_code": st.sampled_from([1, -6, 134]), "symptom": st.sampled_from(Symptom)},
    ),
    Contract(
        a_hang_is_noticed_at_its_limit,
        ("observe", "find_hang"),
        {"timeout": st.integers(1, 3), "work": st.sampled_from(["", "computes", "loops", "syncs"]), "is_waiting": FLAG},
    ),
    Contract(
        a_suspension_counts_for_little,
        ("count_time",),
        {"seconds": st.integers(2, 9999), "timeout": st.integers(1, 999)},
    ),
    Contract(
        the_wait_for_devices_ends_and_spares_cpus,
        ("why_devices_are_busy",),
        {
            "kinds": st.frozensets(st.sampled_from(["npu", "cuda"])),
            "is_clean": FLAG,
            "holders": st.lists(st.just(7), max_size=1),
            "now": st.integers(0, 60),
        },
    ),
)
