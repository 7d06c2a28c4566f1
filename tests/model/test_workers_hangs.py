"""The rules for noticing a hang, as model/agent/workers/hangs.py states them."""

from __future__ import annotations

from itertools import pairwise

import pytest
from message_facts import mentions
from worker_samples import POSTURES, TRAINING

from rallypoint.model.agent.job.evidence import (
    IDLE,
    UNCLEAR,
    WAITING,
)
from rallypoint.model.agent.workers import hangs, status
from rallypoint.model.agent.workers.status import Sample, Track, Usage, WorkerStatus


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


@pytest.mark.parametrize(("completed", "posture"), [(49, WAITING), (50, UNCLEAR)])
def test_sends_and_receives_are_progress_and_may_be_under_way_until_the_longer_limit(completed, posture):
    watch, track, hung_at = hangs.HangWatch(3), None, []
    for now in range(100):
        last = ON_DEVICE._replace(recorder=((50, completed),), transfers=1 + min(now, 60))
        track = status.follow(track, Sample(last), now)
        watch, _ = hangs.observe(watch, {0: track}, now, is_ending=False)
        hung_at += [now] * (hangs.find_hang(watch, {0: track}, now) is not None)
    assert (track.posture, min(hung_at)) == (posture, 91)


@pytest.mark.parametrize("backend", ["nccl", "nccl2", "hccl"])
@pytest.mark.parametrize(
    ("record", "posture"),
    [
        ({}, UNCLEAR),
        ({"groups": [(-1, -1)]}, UNCLEAR),
        ({"groups": [(0, 0)]}, UNCLEAR),
        ({"groups": [(50, -1)]}, UNCLEAR),
        ({"groups": [(50, 49)]}, WAITING),
        ({"groups": [(50, 50), (-1, -1)]}, IDLE),
    ],
)
def test_only_a_recorder_that_has_moved_shows_that_a_device_is_idle(backend, record, posture):
    records = {"gloo": {"groups": [(9, 9)]}, backend: record}
    last = status.make_status((), records, True, collectives={"0": 50}, is_asynchronous=True)
    assert status.find_posture(last) == posture
    assert status.find_posture(status.make_status((), records, collectives={"0": 50}, is_asynchronous=True)) == UNCLEAR


@pytest.mark.parametrize(
    ("last", "limit_s"),
    [
        (TRAINING, 8),
        (ON_DEVICE, 8),
        (ON_DEVICE._replace(unrecorded=("xccl",)), 80),
        (ON_DEVICE._replace(has_graphs=True), 80),
        (ON_DEVICE._replace(transfers=1), 80),
    ],
)
def test_the_log_promises_only_the_limit_that_applies(last, limit_s):
    watch, tracks, lines = hangs.HangWatch(8), {}, set()
    for now in range(5):
        tracks = {0: status.follow(tracks.get(0), Sample(last), now)}
        watch, _ = hangs.observe(watch, tracks, now, is_ending=False)
        if log := hangs.describe_coverage(watch, tracks, now, now):
            lines.add(log.line)
    [line] = lines
    assert [seconds for seconds in (8, 80) if mentions(line, seconds)] == [limit_s]


@pytest.mark.parametrize(
    ("counts", "reason"),
    [([{}, {}], "no process group"), ([{"0": 2}, {"0": 3}], "start-up"), ([{}, {"0": 50}], "a worker of this node")],
)
def test_the_log_gives_the_true_reason_why_hangs_are_not_watched(counts, reason):
    samples, tracks = [Sample(TRAINING._replace(collectives=each)) for each in counts], {}
    for now in range(100):
        tracks = {rank: status.follow(tracks.get(rank), sample, now) for rank, sample in enumerate(samples)}
    assert reason in hangs.describe_coverage(hangs.HangWatch(8), tracks, now, now).line
