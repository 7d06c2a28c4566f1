"""The rules for stopping workers, for hangs and for blame, as docs/guides/workers.md states them."""

from __future__ import annotations

from itertools import pairwise

import pytest

from rallypoint.model.job.evidence import (
    BUSY,
    IDLE,
    LEFT,
    OWN,
    PEER,
    SUDDEN,
    UNCLEAR,
    UNKNOWN,
    WAITED,
    WAITING,
    Failure,
)
from rallypoint.model.job.machine.values import Sequel, StopOrder
from rallypoint.model.workers import descendants, devices, failures, hangs, outcome, saves, status, stopping
from rallypoint.model.workers.descendants import Delivery, Handlers, Process, SignalHistory
from rallypoint.model.workers.failures import Symptom
from rallypoint.model.workers.status import Sample, Track, Usage, WorkerStatus
from rallypoint.model.workers.stopping import (
    SIGINT,
    SIGKILL,
    SIGTERM,
    Leftover,
    LivingWorker,
    Stop,
    StopState,
    Survey,
    TerminateLeftovers,
)

RELAY, END_RELAY = 55, 56
TRAINING = WorkerStatus(collectives={"0": 50}, uses_torch=True)
POSTURES = {
    WAITING: TRAINING._replace(is_in_collective=True),
    IDLE: TRAINING,
    UNCLEAR: TRAINING._replace(is_asynchronous=True),
}


def _stand(last: WorkerStatus, seconds: float, *, is_asleep: bool = False) -> Track:
    sample = Sample(last, is_asleep=is_asleep)
    return status.follow(status.follow(None, sample, 100), sample, 100 + seconds)


@pytest.mark.parametrize("first", [SIGINT, SIGTERM])
@pytest.mark.parametrize("at_s", [1, 5])
@pytest.mark.parametrize("is_forwarded", [False, True])
def test_a_second_ctrl_c_kills_once_the_log_has_offered_it(first, at_s, is_forwarded):
    machine, workers = StopState(Stop(first, 30, is_forwarded), 0), (LivingWorker(0),)
    for now in range(at_s):
        machine = stopping.step_stop(machine, Survey(workers), now).state
    machine, actions, _ = stopping.step_stop(machine, Survey(workers, signals=(SIGINT,)), at_s)
    kills = first == SIGINT and is_forwarded and at_s == 5
    numbers = [it.number for it in actions if isinstance(it, stopping.SignalWorkers)]
    assert numbers == ([SIGINT] if first == SIGTERM else [SIGKILL] if kills else [])
    assert (stopping.step_stop(machine, Survey((), (Leftover(7),)), 6).wake_at is None) == kills


@pytest.mark.parametrize(
    ("traits", "works_until", "has_worker", "due_s"),
    [
        ({"only_loads_data": True}, 99, False, 0),
        ({}, 0, False, 3),
        ({}, 4, False, 7),
        ({}, 99, False, 9),
        ({"was_signalled": True}, 0, False, None),
        ({"may_run_inherited_handler": True}, 0, False, None),
        ({}, 0, True, None),
        ({"was_shielded": True}, 0, True, 3),
        ({"was_shielded": True}, 99, True, None),
    ],
)
def test_a_leftover_gets_sigterm_when_the_manual_says(traits, works_until, has_worker, due_s):
    machine, times = StopState(Stop(SIGTERM, 10), 0), []
    for now in range(10):
        leftover = Leftover(7, is_fork=True, work=min(now, works_until), **traits)
        machine, actions, _ = stopping.step_stop(machine, Survey((LivingWorker(0),) * has_worker, (leftover,)), now)
        times += [now for it in actions if isinstance(it, stopping.TerminateLeftovers)]
    assert min(times, default=None) == due_s


@pytest.mark.parametrize("collectives", [10, 11])
@pytest.mark.parametrize("is_uncaught", [False, True])
def test_the_exception_that_ends_a_script_counts_however_old_it_is(collectives, is_uncaught):
    found = status.make_status([("last", False, 99), ("cause", True, collectives)], is_uncaught=is_uncaught)
    assert found.errors == ("last",) * is_uncaught + ("cause",) * (collectives == 10)
    assert found.has_runtime_error == (collectives == 10)


@pytest.mark.parametrize("before", [None, ((5, 4),)])
@pytest.mark.parametrize("after", [None, ((5, 4),), ((5, 5),)])
@pytest.mark.parametrize("is_asynchronous", [False, True])
def test_a_completed_collective_is_progress_and_silence_is_no_wait(before, after, is_asynchronous):
    first, last = (TRAINING._replace(recorder=it, is_asynchronous=is_asynchronous) for it in (before, after))
    assert status.has_advanced(first, last) == ((before, after) == (((5, 4),), ((5, 5),)))
    assert status.find_posture(last._replace(is_silent=True)) == (UNCLEAR if is_asynchronous else IDLE)
    assert (status.find_posture(last._replace(is_in_backward=True)) == UNCLEAR) == (after is None)


SITUATIONS: dict[str, tuple[WorkerStatus, int | None]] = {
    "idle": (TRAINING, 8),
    "waiting": (POSTURES[WAITING], 8),
    "unseen device": (POSTURES[UNCLEAR], 80),
    "long phase": (TRAINING._replace(in_long_phase=True), None),
    "no groups": (WorkerStatus(), None),
    "few collectives": (TRAINING._replace(collectives={"0": 1}), 8),
}
"""What one worker does while another waits, and after how many seconds a timeout of 8 s ends that."""


@pytest.mark.parametrize("situation", list(SITUATIONS))
@pytest.mark.parametrize("count", [10, 11])
@pytest.mark.parametrize("others", ["stand", "work", "advance"])
@pytest.mark.parametrize("is_ending", [False, True])
def test_a_hang_has_the_limit_that_the_manual_states(situation, count, others, is_ending):
    first, limit = SITUATIONS[situation]
    statuses = [first, POSTURES[WAITING]._replace(collectives={"0": count})]
    if is_ending or others == "advance" or (situation == "few collectives" and count == 10):
        limit = None
    elif limit and others == "work":
        limit = 80
    watch, tracks = hangs.HangWatch(8), dict[int, Track]()
    for now in range(82):
        tracks = {rank: status.follow(tracks.get(rank), Sample(it), now) for rank, it in enumerate(statuses)}
        watch, amounts = hangs.observe(watch, tracks, now, is_ending=is_ending)
        counters = hangs.Counters(now if others == "advance" else 0, now if others == "work" else 0)
        if amounts is not None and not amounts.progress:
            watch = hangs.take_counters(watch, counters, now)
        is_hung = limit is not None and now > limit
        noticer = 0 if situation in ("waiting", "unseen device") else 1
        assert hangs.find_hang(watch, tracks, now) == (noticer if is_hung else None)


@pytest.mark.parametrize("moving", [(), (0,), (0, 1)])
def test_devices_that_work_unseen_have_no_limit_while_every_worker_moves(moving):
    watch, tracks = hangs.HangWatch(2), dict[int, Track]()
    for now in range(25):
        for rank in range(2):
            last = POSTURES[UNCLEAR]._replace(position=str(now if rank in moving else 0))
            tracks[rank] = status.follow(tracks.get(rank), Sample(last), now)
        watch, _ = hangs.observe(watch, tracks, now, is_ending=False)
        assert (hangs.find_hang(watch, tracks, now) is not None) == (now > 20 and moving != (0, 1))


@pytest.mark.parametrize("work", ["advances", "computes"])
@pytest.mark.parametrize("timeout", [24, 48])
def test_a_node_tells_the_others_of_its_work_in_time_and_seldom(work, timeout):
    watch, track, told = hangs.HangWatch(timeout), None, []
    for now in range(2 * timeout):
        last = TRAINING._replace(collectives={"0": 50 + now}) if work == "advances" else TRAINING
        track = status.follow(track, Sample(last, total=Usage(cpu_s=now)), now)
        watch, amounts = hangs.observe(watch, {0: track}, now, is_ending=False)
        if now and amounts is not None and any(amounts):
            assert amounts == ((1, 0) if work == "advances" else (0, 1))
            told.append(now)
        elif work == "advances" and now:
            assert amounts is None
    gaps = [later - earlier for earlier, later in pairwise(told)]
    assert 1 < min(gaps) <= max(gaps) <= timeout / 2


@pytest.mark.parametrize("device", ["", "cuda", "npu"])
@pytest.mark.parametrize("seconds", [0, 9, 10, 49, 50])
@pytest.mark.parametrize("is_clean", [False, True])
@pytest.mark.parametrize("is_held", [False, True])
def test_new_workers_wait_for_held_devices_and_for_npus_after_a_failure(device, seconds, is_clean, is_held):
    last = devices.LastWorkers(100, frozenset([device] if device else ()), is_clean)
    limit = 0 if not device else 50 if is_held else 10 if device == "npu" and not is_clean else 0
    assert bool(devices.why_devices_are_busy(last, [7] * is_held, 100 + seconds)) == (seconds < limit)


def _catching(*numbers: int) -> Handlers:
    return Handlers(lambda _, number: number in numbers, {SIGTERM: RELAY}, END_RELAY)


@pytest.mark.parametrize("number", [SIGTERM, SIGKILL])
@pytest.mark.parametrize("caught", [SIGTERM, RELAY])
@pytest.mark.parametrize("is_fork", [False, True])
def test_only_a_fork_that_catches_the_relay_is_shielded(number, caught, is_fork):
    """The worker 1 has the children 2 and 3 in its group, and the child 4 outside it."""
    everyone = Process(1, 0, 1, is_fork), Process(2, 1, 1, is_fork), Process(3, 1, 1), Process(4, 1, 4, is_fork)
    history, deliveries = descendants.signal_group(SignalHistory(), 1, number, everyone, _catching(caught))
    if is_fork and (number, caught) == (SIGTERM, RELAY):
        assert deliveries == (Delivery(1, number), Delivery(2, RELAY), Delivery(3, number))
        assert (set(history.signalled), set(history.shielded)) == ({3}, {2})
    else:
        assert deliveries == (Delivery(1, number, includes_group=True),)
        assert (set(history.signalled), set(history.shielded)) == ({2, 3}, set())


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("is_repeated", [False, True])
def test_only_a_child_that_is_started_after_the_signal_counts_as_signalled(is_new, is_repeated):
    parent, child, grandchild = Process(2, 1, 1), Process(3, 2, 3), Process(4, 3, 3)
    before = [parent] if is_new else [parent, child]
    history, _ = descendants.signal_group(SignalHistory(), 1, SIGTERM, before, _catching())
    if is_repeated:
        history, _ = descendants.signal_group(history, 1, SIGTERM, [parent, child], _catching())
    assert descendants.note_leftovers(history, [parent, child, grandchild]).signalled == ({2, 3, 4} if is_new else {2})


@pytest.mark.parametrize("kind", ["fork", "loader", "program"])
@pytest.mark.parametrize("has_relay", [False, True])
@pytest.mark.parametrize("lacks_hook", [False, True])
def test_a_leftover_is_ended_by_the_relay_unless_it_loads_data(kind, has_relay, lacks_hook):
    process = Process(2, 1, 1, is_fork=kind != "program", only_loads_data=kind == "loader")
    handlers = _catching(SIGTERM, END_RELAY) if has_relay else _catching(SIGTERM)
    history, delivery = descendants.terminate_leftover(SignalHistory(), 2, process, handlers)
    assert delivery == Delivery(2, END_RELAY if kind == "fork" and has_relay else SIGTERM)
    leftover = descendants.describe_leftover(history, process, Usage(), handlers, lacks_hook=lacks_hook)
    assert leftover.was_signalled
    for usage in Usage(written_bytes=1), Usage(cpu_s=60):
        assert descendants.describe_leftover(history, process, usage, handlers, lacks_hook=lacks_hook).work > 0
    assert leftover.may_run_inherited_handler == (lacks_hook and process.is_fork and not has_relay)


@pytest.mark.parametrize("timeout", [1, 2, 3])
@pytest.mark.parametrize("work", ["", "computes", "loops", "syncs"])
@pytest.mark.parametrize("is_waiting", [False, True])
def test_a_hang_is_noticed_at_its_limit(timeout, work, is_waiting):
    last = WorkerStatus(collectives={"0": 50}, is_in_collective=is_waiting)
    watch, track, limit = hangs.HangWatch(timeout), None, timeout if is_waiting and not work else 10 * timeout
    for now in range(limit + 2):
        usage, wakeups = Usage(cpu_s=now if work == "computes" else 0), now * (1000 if work == "loops" else 1)
        track = status.follow(track, Sample(last, total=usage, wakeups=wakeups, awaits_disk=work == "syncs"), now)
        watch, _ = hangs.observe(watch, {0: track}, now, is_ending=False)
        assert (hangs.find_hang(watch, {0: track}, now) is not None) == (now > limit)


@pytest.mark.parametrize("are_forks", [[True], [False], [False, True, True]])
def test_idle_forks_end_after_three_seconds_and_other_programs_after_them(are_forks):
    state = StopState(Stop(stopping.SIGTERM, 30), 0)
    signalled_at: dict[int, int] = {}
    for now in range(8):
        leftovers = (Leftover(pid, is_fork, was_signalled=pid in signalled_at) for pid, is_fork in enumerate(are_forks))
        state, actions, _ = stopping.step_stop(state, Survey((), tuple(leftovers)), now)
        signalled_at |= {pid: now for it in actions if isinstance(it, TerminateLeftovers) for pid in it.pids}
    assert signalled_at == {pid: 3 if is_fork or not any(are_forks) else 6 for pid, is_fork in enumerate(are_forks)}


@pytest.mark.parametrize("timeout", [16, 19])
@pytest.mark.parametrize("others", [hangs.Counters(1, 0), hangs.Counters(0, 1)])
def test_another_nodes_work_postpones_a_hang_at_few_requests(timeout, others):
    """At each sample, the other nodes add ``others`` to the job's counters."""
    sample = Sample(WorkerStatus(collectives={"0": 50}, is_in_collective=True))
    watch, track, requests = hangs.HangWatch(timeout), status.follow(None, sample, 0), 0
    for now in range(1, 10 * timeout):
        track = status.follow(track, sample, now)
        watch, request = hangs.observe(watch, {0: track}, now, is_ending=False)
        if request is not None:
            requests += 1
            watch = hangs.take_counters(watch, hangs.Counters(now * others.progress, now * others.activity), now)
        assert hangs.find_hang(watch, {0: track}, now) is None
    assert (hangs.find_hang(watch, {0: track}, 10 * timeout + 1) is None) == bool(others.progress)
    assert requests <= 10 * hangs.EXCHANGES_PER_TIMEOUT


@pytest.mark.parametrize("sequel", list(Sequel))
def test_only_a_final_success_leaves_processes_alone(sequel):
    assert stopping.plan_stop(StopOrder(sequel), (), 30, False, False) is not None
    after_success = stopping.plan_stop(StopOrder(sequel), (), 30, True, False)
    assert (after_success is not None) == (sequel is Sequel.NEXT_ROUND)


@pytest.mark.parametrize(
    ("received", "of_peer", "expected"), [(0, 0, SIGTERM), (1, 0, 1), (1, 10, 1), (0, 10, 10), (0, 12, SIGTERM)]
)
def test_workers_get_the_signal_of_their_agent_or_else_a_handled_one_of_a_peer(received, of_peer, expected):
    handled = {1, 10}
    assert (
        stopping.plan_stop(StopOrder(Sequel.NEXT_ROUND, received, of_peer), handled, 30, False, False).number
        == expected
    )


HANDLES_ERROR = WorkerStatus(("E",))


@pytest.mark.parametrize(
    ("worker", "has_anything_failed", "due_s"),
    [
        (LivingWorker(0, HANDLES_ERROR._replace(is_uncaught=True), False, True), False, 27),
        pytest.param(LivingWorker(0, HANDLES_ERROR, True, True), False, 27, id="error of a collective"),
        pytest.param(LivingWorker(0, HANDLES_ERROR, False, True, True), True, 27, id="lost connection"),
        (LivingWorker(0, HANDLES_ERROR._replace(has_left_groups=True), False, True), True, 27),
        (LivingWorker(0, HANDLES_ERROR, has_handler=False), True, 27),
        (LivingWorker(0, HANDLES_ERROR, has_handler=False), False, 0),
        (LivingWorker(0, HANDLES_ERROR, has_handler=True), True, 0),
        (LivingWorker(0), True, 0),
    ],
)
@pytest.mark.parametrize("is_forwarded", [False, True])
def test_a_worker_that_cleans_up_gets_sigterm_after_nine_tenths(worker, has_anything_failed, due_s, is_forwarded):
    """A signal that the agent has received is passed on at once."""
    machine, times = StopState(Stop(SIGTERM, 30, is_forwarded, False, has_anything_failed), 0), []
    for now in range(30):
        machine, actions, _ = stopping.step_stop(machine, Survey((worker,)), now)
        times += [now for it in actions if isinstance(it, stopping.SignalWorkers)]
    assert times == [0 if is_forwarded else due_s]


RUNTIME_ERROR = TRAINING._replace(has_runtime_error=True)


@pytest.mark.parametrize(
    ("exit_code", "symptom", "last", "may_have_waited", "kind"),
    [
        (-9, Symptom.NONE, TRAINING, True, OWN),
        (137, Symptom.NONE, TRAINING, True, OWN),
        (1, Symptom.OTHER, TRAINING, True, OWN),
        (1, Symptom.OTHER, RUNTIME_ERROR, False, SUDDEN),
        (-6, Symptom.NONE, TRAINING, False, SUDDEN),
        (1, Symptom.OTHER, RUNTIME_ERROR, True, WAITED),
        (-6, Symptom.NONE, TRAINING, True, WAITED),
        (-9, Symptom.COLLECTIVE_TIMEOUT, RUNTIME_ERROR, False, WAITED),
        (-9, Symptom.PEER_LOST, RUNTIME_ERROR, False, PEER),
        (1, Symptom.CONNECTION_ERROR, WorkerStatus(), False, PEER),
        (1, Symptom.COLLECTIVE_ERROR, RUNTIME_ERROR, False, UNKNOWN),
        (1, Symptom.NONE, WorkerStatus(), False, UNKNOWN),
        (1, Symptom.NONE, TRAINING._replace(is_silent=True), False, UNKNOWN),
    ],
)
def test_a_worker_is_named_only_on_proof(exit_code, symptom, last, may_have_waited, kind):
    assert failures.classify_failure(exit_code, symptom, last, may_have_waited=may_have_waited) == kind


def test_a_handled_exception_is_a_failure_only_if_training_cannot_go_on():
    assert not failures.is_failing(HANDLES_ERROR, OWN)
    assert failures.is_failing(HANDLES_ERROR, PEER)
    assert failures.is_failing(HANDLES_ERROR._replace(is_uncaught=True), OWN)
    assert failures.is_failing(HANDLES_ERROR._replace(has_left_groups=True), OWN)


@pytest.mark.parametrize(
    ("posture", "last_count", "has_waited"),
    [(WAITING, 50, True), (UNCLEAR, 50, True), (IDLE, 50, False), (WAITING, 51, False)],
)
def test_a_failed_worker_has_waited_if_it_stood_in_its_last_collective(posture, last_count, has_waited):
    last = WorkerStatus(collectives={"0": last_count})
    assert outcome.may_have_waited(1, last, _stand(POSTURES[posture], 60), lambda: False) == has_waited


@pytest.mark.parametrize(
    ("stood_s", "last", "posture"),
    [
        (60, TRAINING, IDLE),
        (0, TRAINING, BUSY),
        (60, TRAINING._replace(collectives={"0": 51}), UNCLEAR),
        (60, TRAINING._replace(is_exiting=True), UNCLEAR),
        (60, TRAINING._replace(has_left=True), LEFT),
    ],
)
def test_the_evidence_calls_a_worker_idle_only_if_it_stands_still(stood_s, last, posture):
    evidence = outcome.sum_up_evidence(
        8, [], None, (), {1: last}, {1: _stand(TRAINING, stood_s)}, has_guard_struck=False
    )
    assert [(it.rank, it.posture) for it in evidence.collectives] == [(9, posture)]


def test_an_exit_that_the_agent_or_its_guard_has_caused_is_no_failure():
    assert outcome.have_failed({0: 1}, [], [], None)
    assert not outcome.have_failed({0: 1}, [0], [], None)
    assert outcome.was_killed({0: -9}, has_guard_struck=False)
    assert not outcome.was_killed({0: -9}, has_guard_struck=True)
    assert not outcome.do_failures_count(StopOrder(Sequel.NEXT_ROUND, received_signal=SIGTERM))


def test_a_killed_worker_is_the_cause_before_its_peers():
    killed = Failure(OWN, 2, -9)
    assert failures.most_telling([Failure(PEER, 9), Failure(OWN, 1, 1), killed]) == killed


POLLING_S = status.WATCHDOG_CPU_SHARE
ON_DEVICE = TRAINING._replace(is_asynchronous=True)
WAITS_FOR_DEVICE = ON_DEVICE._replace(is_in_collective=True)


@pytest.mark.parametrize(
    ("sample", "is_work"),
    [
        (Sample(TRAINING), False),
        (Sample(TRAINING, total=Usage(cpu_s=0.001), wakeups=1), False),
        (Sample(TRAINING, main=Usage(cpu_s=1)), True),
        (Sample(TRAINING, total=Usage(cpu_s=1)), True),
        (Sample(TRAINING, total=Usage(read_bytes=10**7)), True),
        (Sample(TRAINING, main=Usage(written_bytes=10)), True),
        (Sample(TRAINING, wakeups=1000), True),
        (Sample(TRAINING, awaits_disk=True), True),
        (Sample(TRAINING._replace(position="next line")), True),
        (Sample(TRAINING._replace(is_saving=True)), True),
        (Sample(ON_DEVICE, own=Usage(cpu_s=POLLING_S), total=Usage(cpu_s=POLLING_S)), False),
        (Sample(WAITS_FOR_DEVICE, main=Usage(cpu_s=1), total=Usage(cpu_s=1), wakeups=1000), False),
        (Sample(WAITS_FOR_DEVICE, total=Usage(written_bytes=10**7)), True),
    ],
)
def test_a_second_of_work_counts_unless_it_is_only_a_wait_that_spins(sample, is_work):
    before = Sample(sample.status._replace(position="", is_saving=False))
    track = status.follow(status.follow(None, before, 10), sample, 11)
    assert (11 in (track.active_at, track.background_at)) == is_work


@pytest.mark.parametrize("burst", [Usage(cpu_s=1), Usage(read_bytes=10**6), Usage(written_bytes=10**6)])
@pytest.mark.parametrize(("period_s", "length_s"), [(5, 1), (10, 3), (15, 1), (2, 1), (10, 5), (1, 1)])
@pytest.mark.parametrize("is_main_thread", [False, True])
def test_brief_work_in_the_background_does_not_postpone_a_hang(burst, period_s, length_s, is_main_thread):
    watch, track, bursts = hangs.HangWatch(30), None, 0
    for now in range(200):
        bursts += now % period_s < length_s
        used = Usage(*(bursts * amount for amount in burst))
        track = status.follow(track, Sample(POSTURES[WAITING], used if is_main_thread else Usage(), used, used), now)
        watch, _ = hangs.observe(watch, {0: track}, now, is_ending=False)
        is_tracker = not is_main_thread and length_s < period_s / 3
        assert (hangs.find_hang(watch, {0: track}, now) is not None) == (is_tracker and now > 30)


@pytest.mark.parametrize(("mebibytes", "period_s", "is_save"), [(500, 25, True), (4, 5, True), (2, 15, False)])
def test_a_thread_that_writes_much_in_short_bursts_is_no_hang(mebibytes, period_s, is_save):
    """A shard goes into the page cache at once, and then its thread waits for the file system."""
    watch, track, hung_at = hangs.HangWatch(30), None, []
    for now in range(400):
        used = Usage(written_bytes=(now // period_s * mebibytes) << 20)
        track = status.follow(track, Sample(POSTURES[WAITING], own=used, total=used), now)
        watch, _ = hangs.observe(watch, {0: track}, now, is_ending=False)
        hung_at += [now] * (hangs.find_hang(watch, {0: track}, now) is not None)
    assert min(hung_at, default=None) == (None if is_save else 31)


@pytest.mark.parametrize("backend", ["nccl", "nccl2", "hccl"])
@pytest.mark.parametrize(
    ("record", "posture"),
    [
        ({}, UNCLEAR),
        ({"groups": [(-1, -1)]}, UNCLEAR),
        ({"groups": [(0, 0)]}, UNCLEAR),
        ({"groups": [(50, -1)]}, UNCLEAR),
        ({"groups": [(50, 49)]}, WAITING),
        ({"groups": [(50, 50)], "entries": (70, 69)}, WAITING),
        ({"groups": [(50, 50), (-1, -1)], "entries": (70, 70)}, IDLE),
    ],
)
def test_only_a_recorder_that_has_moved_shows_that_a_device_is_idle(backend, record, posture):
    records = {"gloo": {"groups": [(9, 9)]}, backend: record}
    last = status.make_status((), records, True, collectives={"0": 50}, is_asynchronous=True)
    assert status.find_posture(last) == posture
    assert status.find_posture(status.make_status((), records, collectives={"0": 50}, is_asynchronous=True)) == UNCLEAR


@pytest.mark.parametrize(("count", "is_asleep", "posture"), [(50, False, IDLE), (51, False, UNCLEAR), (51, True, IDLE)])
@pytest.mark.parametrize("destroyed", [(), ((20, 20),)])
def test_a_rank_whose_last_operation_is_not_recorded_is_idle_only_if_it_sleeps(count, is_asleep, posture, destroyed):
    last = TRAINING._replace(collectives={"0": count, "unused": 0}, recorder=((50, 50), *destroyed))
    progress, _ = failures.describe_progress(0, last, _stand(last, 60, is_asleep=is_asleep), is_victim=False)
    assert progress.posture == posture


@pytest.mark.parametrize(
    ("last", "said"),
    [
        (TRAINING, "with a timeout of 8 s"),
        (ON_DEVICE, "with a timeout of 8 s"),
        (ON_DEVICE._replace(unrecorded=("xccl",)), "only with a limit of 80 s"),
        (ON_DEVICE._replace(has_graphs=True), "only with a limit of 80 s"),
    ],
)
def test_the_log_promises_only_the_limit_that_applies(last, said):
    watch, tracks, lines = hangs.HangWatch(8), {}, set()
    for now in range(5):
        tracks = {0: status.follow(tracks.get(0), Sample(last), now)}
        watch, _ = hangs.observe(watch, tracks, now, is_ending=False)
        if log := hangs.describe_coverage(watch, tracks, now, now):
            lines.add(log.line)
    assert [said in line for line in lines] == [True]


def _watch_file(file, bytes_per_s, seconds, *, trains=True):
    """The file is opened at the time 0."""
    watch = saves.FileWatch(0)
    for now in range(seconds + 1):
        statuses = [TRAINING._replace(collectives={"0": 50 + now * trains})]
        watch = saves.follow_files(watch, [file._replace(position=bytes_per_s * now)], statuses, now)
    return watch


MODEL = saves.WrittenFile("/out/model.pt", 0, local_rank=0)


@pytest.mark.parametrize(
    ("file", "bytes_per_s", "seconds", "trains", "is_save"),
    [
        pytest.param(MODEL, 0, 0, True, True, id="just opened"),
        pytest.param(MODEL, 100, 100, False, True, id="slow save while the training stands still"),
        pytest.param(MODEL, 10**6, 100, True, True, id="asynchronous save"),
        pytest.param(MODEL, 0, 31, False, False, id="abandoned"),
        pytest.param(MODEL._replace(path="/out/run.tracker"), 30_000, 11, True, False, id="binary log"),
        pytest.param(MODEL._replace(is_appended=True), 100, 1, True, False, id="appended log"),
        pytest.param(MODEL._replace(path="/out/train.log.1"), 100, 1, True, False, id="named log"),
        pytest.param(MODEL._replace(path="/out/predictions.jsonl"), 10**6, 1, False, True, id="large text"),
    ],
)
def test_a_checkpoint_grows_fast_or_is_new(file, bytes_per_s, seconds, trains, is_save):
    assert saves.follow_save(-99, [], _watch_file(file, bytes_per_s, seconds, trains=trains))[1] == is_save


def test_a_save_that_a_worker_has_announced_ends_with_the_worker():
    watch = saves.FileWatch(100)
    assert saves.follow_save(0, [WorkerStatus(is_saving=True)], watch)[1]
    assert not saves.follow_save(0, [WorkerStatus(is_saving=True, is_exiting=True)], watch)[1]


@pytest.mark.parametrize(
    ("sample", "file", "bytes_per_s", "is_writing"),
    [
        pytest.param(Sample(TRAINING), MODEL, 100, True, id="growing file"),
        pytest.param(Sample(TRAINING), MODEL._replace(local_rank=1), 100, False, id="another worker's"),
        pytest.param(Sample(TRAINING), MODEL, 0, False, id="idle file"),
        pytest.param(Sample(TRAINING, awaits_disk=True), MODEL, 0, True, id="fsync"),
        pytest.param(Sample(TRAINING._replace(is_saving=True)), MODEL, 0, True, id="torch.save"),
        pytest.param(Sample(POSTURES[WAITING]._replace(is_saving=True)), MODEL, 0, False, id="barrier in a save"),
        pytest.param(Sample(WorkerStatus(has_left_groups=True), own=Usage(0, 0, 1)), MODEL, 0, True, id="results"),
    ],
)
def test_a_stop_waits_only_for_a_save_that_goes_on(sample, file, bytes_per_s, is_writing):
    writer = saves.follow_writer(saves.Writer(written_bytes=0), 0, sample, _watch_file(file, bytes_per_s, 5))
    assert writer.is_writing(5) == is_writing


@pytest.mark.parametrize(
    ("stop", "has_handler", "writes_s", "due_s"),
    [
        (Stop(SIGTERM, 30, has_anything_failed=True), False, 6, 6),
        (Stop(SIGTERM, 30, has_anything_failed=True), True, 99, 27),
        (Stop(SIGTERM, 30, has_anything_failed=True, has_failed_here=True), False, 99, 27),
        (Stop(SIGTERM, 30, has_anything_failed=True, has_failed_here=True), True, 99, 15),
        (Stop(SIGTERM, 30, is_forwarded=True, has_anything_failed=True), False, 99, 0),
        (Stop(SIGTERM, 30), False, 99, 0),
    ],
)
def test_a_worker_that_writes_when_another_fails_may_finish(stop, has_handler, writes_s, due_s):
    machine, times = StopState(stop, 0), []
    for now in range(30):
        worker = LivingWorker(0, has_handler=has_handler, is_writing=now < writes_s)
        machine, actions, _ = stopping.step_stop(machine, Survey((worker,)), now)
        times += [now for it in actions if isinstance(it, stopping.SignalWorkers)]
    assert times == [due_s]


@pytest.mark.parametrize("is_caught", [False, True])
def test_the_kernel_is_asked_for_handlers_only_without_a_hook(is_caught):
    statuses = WorkerStatus(handlers=(SIGINT,)), WorkerStatus(handlers=(SIGTERM,)), WorkerStatus()
    assert [outcome.has_script_handler(it, SIGTERM, lambda: is_caught) for it in statuses] == [False, True, is_caught]
