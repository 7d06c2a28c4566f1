"""The contracts of the rules for workers in states that the simulated workers never take."""

from __future__ import annotations

from itertools import pairwise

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
from rallypoint.model.workers import descendants, devices, failures, hangs, imports, outcome, saves, status, stopping
from rallypoint.model.workers.descendants import Delivery, Handlers, Process, SignalHistory
from rallypoint.model.workers.failures import Symptom
from rallypoint.model.workers.status import Sample, Track, Usage, WorkerStatus
from rallypoint.model.workers.stopping import SIGINT, SIGKILL, SIGTERM, Leftover, LivingWorker, Stop, StopState, Survey
from rallypoint.testing.contracts.contract import for_all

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


@for_all(sequel=list(Sequel), received=[0, 1], peer=[0, 10, 12], cause=[None, Failure()])
def workers_get_the_signal_of_their_agent_or_else_a_handled_one_of_a_peer(
    sequel: Sequel, received: int, peer: int, cause: Failure | None, has_lost_peer: bool, has_failed: bool
) -> None:
    order = StopOrder(sequel, received, peer, has_lost_peer, cause)
    stop = stopping.plan_stop(order, {1, 10}, 30, False, has_failed)
    assert stop is not None
    assert stop.number == (1 if received else {10: 10}.get(peer, SIGTERM))
    assert (stop.is_forwarded, stop.is_final) == (bool(received), sequel is not Sequel.NEXT_ROUND)
    assert stop.has_anything_failed == any([cause, has_lost_peer, has_failed])


@for_all(
    state=["uncaught", "victim", "lost connection", "left groups", "no handler", "handled", "exiting", "exiting victim"]
)
def a_worker_that_cleans_up_gets_its_signal_after_nine_tenths(
    state: str, has_errors: bool, is_forwarded: bool, is_final: bool, has_failed: bool
) -> None:
    last = WorkerStatus(("E",) if has_errors else (), is_uncaught=state == "uncaught", is_exiting="exiting" in state)
    last = last._replace(has_left_groups=state == "left groups")
    worker = LivingWorker(0, last, "victim" in state, state != "no handler", state == "lost connection")
    counts = {"uncaught": True, "victim": True, "exiting": True, "exiting victim": is_final, "handled": False}
    due = 27 if has_errors and not is_forwarded and counts.get(state, has_failed) else 0
    machine = StopState(Stop(SIGTERM, 30, is_forwarded, is_final, has_failed), 100)
    for now in 0, 1, 3, 26.9, 27, 29:
        machine, actions, _ = stopping.step_stop(machine, Survey((worker,)), 100 + now)
        sent = stopping.SignalWorkers(frozenset({0}), SIGTERM, state == "exiting victim" and not is_forwarded)
        told = stopping.TellOfWait(frozenset({0} if due else ()), frozenset({0}))
        assert list(actions) == ([sent] if now == due else [told] if now == 3 else [])


@for_all(first=[SIGINT, SIGTERM], at_s=[1, 5])
def a_second_ctrl_c_kills_once_the_log_has_offered_it(first: int, at_s: int, is_forwarded: bool) -> None:
    machine, workers = StopState(Stop(first, 30, is_forwarded), 0), (LivingWorker(0),)
    for now in range(at_s):
        machine = stopping.step_stop(machine, Survey(workers), now).state
    machine, actions, _ = stopping.step_stop(machine, Survey(workers, signals=(SIGINT,)), at_s)
    kills = first == SIGINT and is_forwarded and at_s == 5
    numbers = [it.number for it in actions if isinstance(it, stopping.SignalWorkers)]
    assert numbers == ([SIGINT] if first == SIGTERM else [SIGKILL] if kills else [])
    assert (stopping.step_stop(machine, Survey((), (Leftover(7),)), 6).wake_at is None) == kills


@for_all(works_until=[0, 4, 99])
def a_leftover_gets_sigterm_when_the_manual_says(
    works_until: int, is_loader: bool, was_signalled: bool, was_shielded: bool, has_handler: bool, has_worker: bool
) -> None:
    machine, times = StopState(Stop(SIGTERM, 10), 0), []
    for now in range(10):
        leftover = Leftover(7, True, is_loader, was_signalled, min(now, works_until), was_shielded, has_handler)
        machine, actions, _ = stopping.step_stop(machine, Survey((LivingWorker(0),) * has_worker, (leftover,)), now)
        times += [now for it in actions if isinstance(it, stopping.TerminateLeftovers)]
    if was_signalled or (has_handler and not is_loader) or (has_worker and (not was_shielded or works_until > 10)):
        assert not times
    else:
        assert times[0] == (0 if is_loader and not has_worker else min(works_until + 3, 9))


@for_all(exit_code=[None, 1, -6, 134, -9, 137], symptom=list(Symptom))
def a_worker_is_named_only_on_proof(
    exit_code: int | None, symptom: Symptom, is_runtime_error: bool, uses_torch: bool, is_silent: bool, has_waited: bool
) -> None:
    last = WorkerStatus(has_runtime_error=is_runtime_error, uses_torch=uses_torch, is_silent=is_silent)
    kind = failures.classify_failure(exit_code, symptom, last, may_have_waited=has_waited)
    excuses = {Symptom.COLLECTIVE_TIMEOUT: WAITED, Symptom.PEER_LOST: PEER}
    if not uses_torch:
        excuses[Symptom.CONNECTION_ERROR] = PEER
    if symptom in excuses:
        assert kind == excuses[symptom]
    elif exit_code in (-9, 137) or (symptom is Symptom.OTHER and not is_runtime_error):
        assert kind == OWN
    elif has_waited and (is_runtime_error or symptom is Symptom.NONE):
        assert kind == WAITED
    else:
        assert kind == (UNKNOWN if is_silent or not uses_torch or symptom is Symptom.COLLECTIVE_ERROR else SUDDEN)


@for_all(kind=[OWN, PEER, WAITED], errors=[(), ("E",)])
def a_handled_exception_is_a_failure_only_if_training_cannot_go_on(
    kind: str, errors: tuple[str, ...], is_uncaught: bool, has_left_groups: bool
) -> None:
    last = WorkerStatus(errors, is_uncaught=is_uncaught, has_left_groups=has_left_groups)
    may_go_on = kind == OWN and not is_uncaught and not has_left_groups
    assert failures.is_failing(last, kind) != (may_go_on or not errors)


@for_all(posture=list(POSTURES), stalled_s=[None, 0.5, 1], count=[None, 50, 51], exit_code=[1, -6])
def a_failed_worker_has_waited_if_it_stood_in_its_last_collective(
    posture: str, stalled_s: float | None, count: int | None, exit_code: int, has_watchdog_fired: bool
) -> None:
    track = None if stalled_s is None else _stand(POSTURES[posture], stalled_s)
    last = WorkerStatus(collectives={"0": count} if count else {})
    has_waited = outcome.may_have_waited(exit_code, last, track, lambda: has_watchdog_fired)
    was_seen_waiting = stalled_s == 1 and posture != IDLE and count != 51
    assert has_waited == (was_seen_waiting or (exit_code == -6 and has_watchdog_fired))


@for_all(posture=list(POSTURES), stalled_s=[None, 0.5, 1], change=["", "advances", "exits", "leaves", "is victim"])
def the_evidence_calls_a_worker_idle_only_if_it_stands_still(
    posture: str, stalled_s: float | None, change: str, is_asleep: bool, is_asynchronous: bool
) -> None:
    last = POSTURES[posture]
    if is_asynchronous and posture != UNCLEAR:
        last = last._replace(is_asynchronous=True, recorder=((50, 50),))
    tracks = {} if stalled_s is None else {1: _stand(last, stalled_s, is_asleep=is_asleep)}
    counts = {"advances": {"0": 51}, "is victim": {}}.get(change, last.collectives)
    last = last._replace(collectives=counts, is_exiting=change == "exits", has_left=change == "leaves")
    found = [Failure(PEER, 9)] if change == "is victim" else []
    hang = Failure(WAITED, 9, message="hang")
    evidence = outcome.sum_up_evidence(8, found, hang, (), {1: last}, tracks, has_guard_struck=False)
    assert outcome.sum_up_evidence(8, found, hang, (), {1: last}, tracks, has_guard_struck=True) == (None, ())
    if change == "is victim":
        assert list(evidence.collectives) == [("0", 9, 50, WAITING, False)] * len(tracks)
    elif change == "leaves":
        assert [(it.rank, it.posture) for it in evidence.collectives] == [(9, LEFT)]
    else:
        expected = UNCLEAR if change or not tracks else BUSY if posture == IDLE and stalled_s == 0.5 else posture
        sleeps = expected == IDLE and is_asleep and not is_asynchronous
        assert evidence.collectives == (("0", 9, counts["0"], expected, sleeps),)


@for_all(code=[None, 0, 1])
def an_exit_is_a_failure_unless_it_was_clean_or_asked_for(
    code: int | None, was_signalled: bool, was_forewarned: bool, has_handler: bool, is_handled: bool
) -> None:
    codes: dict[int, int | None] = {} if code is None else {0: code}
    signalled, forewarned = [0] * was_signalled, [0] * was_forewarned
    has_failed = (code == 1 and not was_signalled) or (code is not None and was_forewarned)
    assert outcome.have_failed(codes, signalled, forewarned, None) == has_failed
    assert outcome.have_failed(codes, signalled, forewarned, Failure())
    assert outcome.are_ending(codes, forewarned, is_job_ending=False) == (code is not None or was_forewarned)
    chosen = outcome.choose_forewarned([0], signalled, lambda _: has_handler, is_handled=is_handled)
    assert bool(chosen) == (is_handled and has_handler and not was_signalled)
    assert outcome.exit_code_of(Failure(exit_code=code)) == 1
    lost = outcome.sum_up_evidence(8, [], None, [1], {}, {}, has_guard_struck=False).failure
    assert lost == Failure(PEER, 9)
    assert failures.most_telling([lost, Failure(OWN, 1, code), killed := Failure(OWN, 2, -9)]) == killed
    hang = Failure(WAITED)
    assert (outcome.choose_cause([lost], hang), outcome.choose_cause([], hang)) == (lost, hang)


@for_all(collectives=[10, 11])
def the_exception_that_ends_a_script_counts_however_old_it_is(collectives: int, is_uncaught: bool) -> None:
    found = status.make_status([("last", False, 99), ("cause", True, collectives)], is_uncaught=is_uncaught)
    assert found.errors == ("last",) * is_uncaught + ("cause",) * (collectives == 10)
    assert found.has_runtime_error == (collectives == 10)


@for_all(code=[1, -9], sequel=list(Sequel), number=[0, 15])
def a_signal_of_the_guard_or_for_the_agent_is_no_failure_of_a_worker(
    code: int, sequel: Sequel, number: int, has_guard_struck: bool
) -> None:
    assert outcome.was_killed({0: code}, has_guard_struck=has_guard_struck) == (code < 0 and not has_guard_struck)
    order = StopOrder(sequel, received_signal=number)
    assert outcome.do_failures_count(order) != (number == 15 and sequel in (Sequel.NEXT_ROUND, Sequel.ERROR))


def _sample_at(now: float, last: WorkerStatus, work: str, rate: float) -> Sample:
    """A ``rate`` of 1 is where work begins to count. The counters have not begun at 0."""
    amount, sample = 1000 + rate * now, Sample(last, Usage(1, 1, 1), Usage(9, 9999, 9999), 99, background_cpu_s=0.5)
    return {
        "computes": sample._replace(total=sample.total._replace(cpu_s=amount * 0.1)),
        "polls": sample._replace(total=sample.total._replace(cpu_s=amount * 0.1), background_cpu_s=amount * 0.1),
        "reads": sample._replace(total=sample.total._replace(read_bytes=int(amount * 2**16))),
        "writes": sample._replace(total=sample.total._replace(written_bytes=int(amount * 2**16))),
        "saves": sample._replace(total=sample.total._replace(written_bytes=int(amount * 2**20))),
        "loops": sample._replace(wakeups=int(amount * 25)),
        "prints": sample._replace(own=Usage(written_bytes=int(now) if rate > 1 else 0)),
        "syncs": sample._replace(awaits_disk=rate > 1),
        "moves": sample._replace(status=last._replace(position=str(now if rate > 1 else 0))),
        "is in torch.save": sample._replace(status=last._replace(is_saving=rate > 1)),
    }[work]


@for_all(
    work=["computes", "polls", "reads", "writes", "saves", "loops", "prints", "syncs", "moves", "is in torch.save"],
    rate=[0.8, 1.2],
)
def work_counts_above_its_rate_unless_it_is_only_a_wait_that_spins(
    work: str, rate: float, is_waiting: bool, is_asynchronous: bool
) -> None:
    last = TRAINING._replace(is_in_collective=is_waiting, is_asynchronous=is_asynchronous)
    track = status.follow(
        status.follow(None, _sample_at(10, last, work, rate), 10), _sample_at(12, last, work, rate), 12
    )
    is_excluded = (
        (is_asynchronous and is_waiting and work in ("computes", "loops", "syncs"))
        or (is_asynchronous and work == "polls")
        or (is_waiting and work == "is in torch.save")
    )
    assert track.active_at == (12 if work == "saves" or (rate > 1 and not is_excluded) else 10)
    assert (track.wrote_at == 12) == (work == "saves" and rate > 1)
    assert (track.advanced_at, track.moved_at) == (10, 12 if work == "moves" and rate > 1 else 10)


@for_all(before=[None, ((5, 4),)], after=[None, ((5, 4),), ((5, 5),)])
def a_completed_collective_is_progress_and_silence_is_no_wait(
    before: tuple[tuple[int, int]] | None, after: tuple[tuple[int, int]] | None, is_asynchronous: bool
) -> None:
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


@for_all(situation=list(SITUATIONS), count=[10, 11], others=["stand", "work", "advance"])
def a_hang_has_the_limit_that_the_manual_states(situation: str, count: int, others: str, is_ending: bool) -> None:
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


@for_all(moving=[(), (0,), (0, 1)])
def devices_that_work_unseen_have_no_limit_while_every_worker_moves(moving: tuple[int, ...]) -> None:
    watch, tracks = hangs.HangWatch(2), dict[int, Track]()
    for now in range(25):
        for rank in range(2):
            last = POSTURES[UNCLEAR]._replace(position=str(now if rank in moving else 0))
            tracks[rank] = status.follow(tracks.get(rank), Sample(last), now)
        watch, _ = hangs.observe(watch, tracks, now, is_ending=False)
        assert (hangs.find_hang(watch, tracks, now) is not None) == (now > 20 and moving != (0, 1))


@for_all(work=["advances", "computes"], timeout=[24, 48])
def a_node_tells_the_others_of_its_work_in_time_and_seldom(work: str, timeout: int) -> None:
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
    gaps = {later - earlier for earlier, later in pairwise(told)}
    assert gaps == {timeout / (3 if work == "advances" else 8)}
    assert hangs.sample_interval_s(timeout) < hangs.sample_interval_s(None) == hangs.count_time(1, timeout)
    assert hangs.count_time(1.5, None) == 1.5 > hangs.count_time(3600, None)


@for_all(without_hook_s=[0, 9, 11], stalled_s=[59, 61], last=[None, WorkerStatus(), TRAINING])
def the_log_says_whether_hangs_are_watched(without_hook_s: int, stalled_s: int, last: WorkerStatus | None) -> None:
    tracks = {} if last is None else {0: _stand(last, stalled_s)}
    now = 100 + stalled_s
    log = hangs.describe_coverage(hangs.HangWatch(300), tracks, now - without_hook_s, now)
    line = log.line if log else ""
    is_watched = last == TRAINING and not without_hook_s
    assert ("are watched" in line) == is_watched
    assert ("hook" in line) == (without_hook_s > 10)
    assert ("no process group" in line) == (bool(tracks) and stalled_s > 60 and without_hook_s < 10 and not is_watched)


@for_all(device=["", "cuda", "npu"], seconds=[0, 9, 10, 49, 50])
def new_workers_wait_for_held_devices_and_for_npus_after_a_failure(
    device: str, seconds: int, is_clean: bool, is_held: bool
) -> None:
    last = devices.LastWorkers(100, frozenset([device] if device else ()), is_clean)
    limit = 0 if not device else 50 if is_held else 10 if device == "npu" and not is_clean else 0
    assert bool(devices.why_devices_are_busy(last, [7] * is_held, 100 + seconds)) == (seconds < limit)


@for_all(head=[b"a b\n", b"\x1b[1m\r\n", b"\x1f\n"])
def a_living_worker_that_saves_or_a_binary_file_is_a_save(head: bytes, is_saving: bool, is_exiting: bool) -> None:
    statuses = [WorkerStatus(is_saving=is_saving, is_exiting=is_exiting)]
    is_seen = saves.follow_save(0, statuses, [saves.WrittenFile("state", head, 0)], 100)[1]
    assert is_seen == (head == b"\x1f\n" or (is_saving and not is_exiting))


@for_all(count=range(4), told=[(), ("m0",)])
def each_refused_module_is_told_of_once(count: int, told: tuple[str, ...]) -> None:
    line = imports.describe_refusals({f"m{number}": f"r{number}" for number in range(count)}, told)
    first, news = len(told), count - len(told)
    assert line.partition("leaves out ")[2] == (f"m{first} (r{first})" if news > 0 else "") + (
        f" and {news - 1} more" if news > 1 else ""
    )


@for_all(room=[0, 1])
def a_full_list_of_imports_takes_no_further_module(room: int) -> None:
    known = dict.fromkeys(map("m{}".format, range(imports.MAX_ENTRIES - room)), "")
    entries = imports.extend_imports(known, b"new /lib\nm0 /moved\n")
    assert (len(entries), entries["m0"]) == (imports.MAX_ENTRIES, "/moved")


def _catching(*numbers: int) -> Handlers:
    return Handlers(lambda _, number: number in numbers, {SIGTERM: RELAY}, END_RELAY)


@for_all(number=[SIGTERM, SIGKILL], caught=[SIGTERM, RELAY])
def only_a_fork_that_catches_the_relay_is_shielded(number: int, caught: int, is_fork: bool) -> None:
    """The worker 1 has the children 2 and 3 in its group, and the child 4 outside it."""
    everyone = Process(1, 0, 1, is_fork), Process(2, 1, 1, is_fork), Process(3, 1, 1), Process(4, 1, 4, is_fork)
    history, deliveries = descendants.signal_group(SignalHistory(), 1, number, everyone, _catching(caught))
    if is_fork and (number, caught) == (SIGTERM, RELAY):
        assert deliveries == (Delivery(1, number), Delivery(2, RELAY), Delivery(3, number))
        assert (set(history.signalled), set(history.shielded)) == ({3}, {2})
    else:
        assert deliveries == (Delivery(1, number, includes_group=True),)
        assert (set(history.signalled), set(history.shielded)) == ({2, 3}, set())


@for_all()
def only_a_child_that_is_started_after_the_signal_counts_as_signalled(is_new: bool, is_repeated: bool) -> None:
    parent, child, grandchild = Process(2, 1, 1), Process(3, 2, 3), Process(4, 3, 3)
    before = [parent] if is_new else [parent, child]
    history, _ = descendants.signal_group(SignalHistory(), 1, SIGTERM, before, _catching())
    if is_repeated:
        history, _ = descendants.signal_group(history, 1, SIGTERM, [parent, child], _catching())
    assert descendants.note_leftovers(history, [parent, child, grandchild]).signalled == ({2, 3, 4} if is_new else {2})


@for_all(kind=["fork", "loader", "program"])
def a_leftover_is_ended_by_the_relay_unless_it_loads_data(kind: str, has_relay: bool, lacks_hook: bool) -> None:
    process = Process(2, 1, 1, is_fork=kind != "program", only_loads_data=kind == "loader")
    handlers = _catching(SIGTERM, END_RELAY) if has_relay else _catching(SIGTERM)
    history, delivery = descendants.terminate_leftover(SignalHistory(), 2, process, handlers)
    assert delivery == Delivery(2, END_RELAY if kind == "fork" and has_relay else SIGTERM)
    leftover = descendants.describe_leftover(history, process, Usage(), handlers, lacks_hook=lacks_hook)
    assert leftover.was_signalled
    for usage in Usage(written_bytes=1), Usage(cpu_s=60):
        assert descendants.describe_leftover(history, process, usage, handlers, lacks_hook=lacks_hook).work > 0
    assert leftover.may_run_inherited_handler == (lacks_hook and process.is_fork and not has_relay)
