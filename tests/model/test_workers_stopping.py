"""The rules for stopping workers and starting the next ones, as model/workers/stopping.py states them."""

from __future__ import annotations

import pytest
from worker_samples import HANDLES_ERROR

from rallypoint.model.job.machine.values import Sequel, StopOrder
from rallypoint.model.workers import descendants, devices, outcome, stopping
from rallypoint.model.workers.descendants import Delivery, Handlers, Process, SignalHistory
from rallypoint.model.workers.status import Sample, Usage, WorkerStatus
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

RELAY, END_RELAY, DUE_RELAY = 55, 56, 58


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
    ("answer", "earliest_s", "latest_s"),
    [(WorkerStatus(), 0.5, 0.5), (HANDLES_ERROR, 27, 27), (WorkerStatus(owes_answer=True), 0.5, 2)],
    ids=["it trains", "it cleans up", "it is late again"],
)
@pytest.mark.parametrize("first", [WorkerStatus(owes_answer=True), WorkerStatus(is_unreadable=True)])
def test_a_stop_waits_briefly_for_the_answer_of_a_slow_hook(first, answer, earliest_s, latest_s):
    machine, times = StopState(Stop(SIGTERM, 30, has_anything_failed=True), 0), []
    for now in (quarters / 4 for quarters in range(120)):
        worker = LivingWorker(0, first if now < 0.5 else answer)
        machine, actions, _ = stopping.step_stop(machine, Survey((worker,)), now)
        times += [now for it in actions if isinstance(it, stopping.SignalWorkers)]
    assert earliest_s <= min(times) <= latest_s


@pytest.mark.parametrize(
    ("cause", "traits", "due_s"),
    [
        ({"has_anything_failed": True}, {}, 2),
        ({"has_anything_failed": True, "is_final": True}, {}, 27),
        ({"is_commanded": True}, {}, 27),
        ({"has_anything_failed": True, "has_lost_peer": True}, {}, 27),
        ({"has_anything_failed": True}, {"is_exiting": True}, 1),
        ({"has_anything_failed": True, "has_failed_here": True}, {}, 1),
        ({"has_anything_failed": True, "is_forwarded": True}, {}, 0),
        ({}, {}, 1),
    ],
)
def test_a_worker_that_holds_the_gil_may_be_saving_after_a_failure_elsewhere(cause, traits, due_s):
    machine, times = StopState(Stop(SIGTERM, 30, **cause), 0), []
    for now in (quarters / 4 for quarters in range(120)):
        worker = LivingWorker(0, WorkerStatus(owes_answer=True, is_silent=now > 1, **traits))
        machine, actions, _ = stopping.step_stop(machine, Survey((worker,)), now)
        times += [now for it in actions if isinstance(it, stopping.SignalWorkers)]
    assert times == [due_s]


def test_a_hook_that_keeps_failing_leaves_the_handler_its_time():
    worker = LivingWorker(0, WorkerStatus(is_unreadable=True, is_silent=True), has_handler=True)
    step = stopping.step_stop(StopState(Stop(SIGTERM, 30, has_anything_failed=True), 0), Survey((worker,)), 2)
    assert stopping.SignalWorkers(frozenset({0}), SIGTERM) in step.actions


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
    ],
)
def test_a_leftover_gets_sigterm_when_the_manual_says(traits, works_until, has_worker, due_s):
    machine, times = StopState(Stop(SIGTERM, 10), 0), []
    for now in range(10):
        leftover = Leftover(7, is_fork=True, work=min(now, works_until), **traits)
        machine, actions, _ = stopping.step_stop(machine, Survey((LivingWorker(0),) * has_worker, (leftover,)), now)
        times += [now for it in actions if isinstance(it, stopping.TerminateLeftovers)]
    assert min(times, default=None) == due_s


@pytest.mark.parametrize(
    ("each_second", "has_files", "due_s"),
    [
        pytest.param(Usage(0.01, 5000, 200), False, 3, id="a log"),
        pytest.param(Usage(written_bytes=200), True, 27, id="a slow checkpoint"),
        pytest.param(Usage(written_bytes=1024), False, 27, id="a slow upload"),
        pytest.param(Usage(read_bytes=10**6), False, 27, id="an upload through a plain socket"),
        pytest.param(Usage(cpu_s=0.1), False, 27, id="a computation"),
    ],
)
def test_a_stop_waits_only_for_a_leftover_whose_work_could_be_lost(each_second, has_files, due_s):
    machine, times = StopState(Stop(SIGTERM, 30), 0), []
    for now in range(30):
        usage = Usage(*(amount * (100 + now) for amount in each_second))
        child = descendants.describe_leftover(SignalHistory(), Process(7, 1, 1), usage, _catching(), lacks_hook=False)
        machine, actions, _ = stopping.step_stop(machine, Survey((), (child,), has_files=has_files), now)
        times += [now for it in actions if isinstance(it, TerminateLeftovers)]
    assert min(times) == due_s


@pytest.mark.parametrize(
    ("queues", "due_s"),
    [((10**6, 2 * 10**6), 27), ((10**6, 10**6), 3), ((0, 500), 3)],
    ids=["an upload", "a lost peer", "a tracker"],
)
def test_a_stop_waits_for_a_leftover_whose_connections_move_much_data(queues, due_s):
    machine, times = StopState(Stop(SIGTERM, 30), 0), []
    for now in range(30):
        machine, actions, _ = stopping.step_stop(machine, Survey((), (Leftover(7, unsent_bytes=queues[now % 2]),)), now)
        times += [now for it in actions if isinstance(it, TerminateLeftovers)]
    assert min(times) == due_s


@pytest.mark.parametrize(
    ("timeout_s", "status", "has_files", "until_s", "due_s"),
    [
        (30, WorkerStatus(), False, 0, 5),
        (900, WorkerStatus(), False, 0, 5),
        (6, WorkerStatus(), False, 0, 1),
        (30, WorkerStatus(is_saving=True), False, 4, 9),
        (30, WorkerStatus(is_saving=True), False, 99, 14),
        (30, WorkerStatus(is_silent=True), False, 99, 14),
        (30, WorkerStatus(is_in_collective=True), False, 7, 12),
        (30, WorkerStatus(), True, 99, 14),
        (30, WorkerStatus(is_saving=True), True, 20, 25),
        (30, WorkerStatus(is_saving=True, position="/lib/multiprocessing/popen_fork.py:24:0"), False, 99, 5),
    ],
)
def test_forks_get_their_signal_once_the_script_has_not_saved_for_a_while(timeout_s, status, has_files, until_s, due_s):
    machine, times = StopState(Stop(SIGTERM, timeout_s), 0), []
    before = Survey((LivingWorker(0),), delaying_scripts={0: Sample(status)}, has_files=has_files)
    after = Survey((LivingWorker(0),), delaying_scripts={0: Sample(WorkerStatus())})
    for now in range(30):
        machine, actions, _ = stopping.step_stop(machine, before if now <= until_s else after, now)
        times += [now] * (stopping.SignalForks(0) in actions)
    assert min(times) == due_s


@pytest.mark.parametrize(
    ("position", "cpu_share", "due_s"),
    [("train.py:1:0", 1, 14), ("train.py:1:0", 0.01, 5), ("/lib/multiprocessing/connection.py:1:0", 1, 5)],
    ids=["a long step", "it polls", "it drains a queue"],
)
def test_forks_keep_working_for_a_script_that_computes(position, cpu_share, due_s):
    machine, times = StopState(Stop(SIGTERM, 30), 0), []
    for now in range(30):
        script = Sample(WorkerStatus(position=position), Usage(cpu_s=100 + cpu_share * now))
        machine, actions, _ = stopping.step_stop(machine, Survey((LivingWorker(0),), delaying_scripts={0: script}), now)
        times += [now] * (stopping.SignalForks(0) in actions)
    assert min(times) == due_s


@pytest.mark.parametrize(
    ("was_signalled", "traits", "due_s"), [(True, {}, 27), (True, {"only_loads_data": True}, 27), (False, {}, 3)]
)
def test_a_script_that_outlives_its_shell_keeps_its_descendants(was_signalled, traits, due_s):
    machine, times, fork = StopState(Stop(SIGTERM, 30), 0), [], Leftover(7, is_fork=True, **traits)
    for now in range(30):
        script = Leftover(6, was_signalled=was_signalled, is_script=True)
        machine, actions, _ = stopping.step_stop(machine, Survey((), (script, fork)), now)
        times += [now for it in actions if isinstance(it, stopping.TerminateLeftovers)]
    assert min(times) == due_s


@pytest.mark.parametrize("device", ["", "cuda", "npu"])
@pytest.mark.parametrize("seconds", [0, 9, 10, 49, 50])
@pytest.mark.parametrize("is_clean", [False, True])
@pytest.mark.parametrize("is_held", [False, True])
def test_new_workers_wait_for_held_devices_and_for_npus_after_a_failure(device, seconds, is_clean, is_held):
    last = devices.LastWorkers(100, frozenset([device] if device else ()), is_clean)
    limit = 0 if not device else 50 if is_held else 10 if device == "npu" and not is_clean else 0
    assert bool(devices.why_devices_are_busy(last, [7] * is_held, 100 + seconds)) == (seconds < limit)


def _catching(*numbers: int) -> Handlers:
    return Handlers(lambda _, number: number in numbers, {SIGTERM: RELAY}, END_RELAY, DUE_RELAY)


@pytest.mark.parametrize("number", [SIGTERM, SIGKILL])
@pytest.mark.parametrize("caught", [SIGTERM, RELAY])
@pytest.mark.parametrize("is_fork", [False, True])
def test_only_a_fork_that_catches_the_relay_is_shielded(number, caught, is_fork):
    """The worker 1 has the children 2 and 3 in its group, and the child 4 outside it."""
    everyone = Process(1, 0, 1, is_fork), Process(2, 1, 1, is_fork), Process(3, 1, 1), Process(4, 1, 4, is_fork)
    history, deliveries = descendants.signal_group(SignalHistory(), 1, number, everyone, _catching(caught))
    if is_fork and (number, caught) == (SIGTERM, RELAY):
        assert set(deliveries) == {Delivery(1, number), Delivery(2, RELAY), Delivery(3, number)}
        assert descendants.end_delay(history, 1, everyone, _catching(DUE_RELAY))[1] == (Delivery(2, DUE_RELAY),)
    else:
        assert deliveries == (Delivery(1, number, includes_group=True),)
        assert descendants.end_delay(history, 1, everyone, _catching(DUE_RELAY))[1] == ()


@pytest.mark.parametrize("caught", [(SIGTERM,), (SIGTERM, RELAY, DUE_RELAY)], ids=["before the handler", "after it"])
def test_a_data_loader_is_spared_whenever_it_was_started(caught):
    everyone = [Process(2, 1, 1, is_fork=True, only_loads_data=True)]
    history, deliveries = descendants.signal_group(SignalHistory(), 1, SIGTERM, everyone, _catching(*caught))
    assert set(deliveries) - {Delivery(2, RELAY)} == {Delivery(1, SIGTERM)}
    assert descendants.end_delay(history, 1, everyone, _catching(*caught))[1] == ()


@pytest.mark.parametrize("number", [SIGTERM, SIGKILL])
@pytest.mark.parametrize("parent", ["a fork server", "a fork server's child", "a script"])
def test_of_the_parents_of_data_loaders_only_a_fork_server_is_spared(parent, number):
    loader = Process(3, 2, 1, is_fork=True, only_loads_data=True, descends_from_fork_server=parent != "a script")
    everyone = [Process(2, 1, 1, is_fork=parent == "a fork server's child"), loader]
    _, deliveries = descendants.signal_group(SignalHistory(), 1, number, everyone, _catching())
    is_signalled = any(it.pid == 2 or it.includes_group for it in deliveries)
    assert is_signalled == (parent != "a fork server" or number == SIGKILL)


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


@pytest.mark.parametrize("are_forks", [[True], [False], [False, True, True]])
def test_idle_forks_end_after_three_seconds_and_other_programs_after_them(are_forks):
    state = StopState(Stop(stopping.SIGTERM, 30), 0)
    signalled_at: dict[int, int] = {}
    for now in range(8):
        leftovers = (Leftover(pid, is_fork, was_signalled=pid in signalled_at) for pid, is_fork in enumerate(are_forks))
        state, actions, _ = stopping.step_stop(state, Survey((), tuple(leftovers)), now)
        signalled_at |= {pid: now for it in actions if isinstance(it, TerminateLeftovers) for pid in it.pids}
    assert signalled_at == {pid: 3 if is_fork or not any(are_forks) else 6 for pid, is_fork in enumerate(are_forks)}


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
