"""The rules for stopping workers and starting the next ones, as model/agent/workers/stopping.py states them."""

from __future__ import annotations

from functools import partial

import pytest
from worker_samples import HANDLES_ERROR

from rallypoint.model.agent.job.evidence import HUNG, OWN, Failure
from rallypoint.model.agent.job.machine.values import Occupation, Sequel, StopOrder
from rallypoint.model.agent.workers import descendants, devices, outcome, stopping
from rallypoint.model.agent.workers.descendants import Delivery, Process, SignalHistory
from rallypoint.model.agent.workers.status import Sample, Track, Usage, WorkerStatus
from rallypoint.model.agent.workers.stopping import (
    SIGINT,
    SIGKILL,
    SIGTERM,
    Leftover,
    LivingWorker,
    SignalLeftovers,
    Stop,
    StopState,
    Survey,
)

Trainer = partial(Leftover, may_train=True)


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
        ({"may_run_inherited_handler": True}, 99, False, None),
        ({}, 0, True, None),
    ],
)
def test_a_leftover_gets_sigterm_when_the_manual_says(traits, works_until, has_worker, due_s):
    machine, times = StopState(Stop(SIGTERM, 10), 0), []
    for now in range(10):
        leftover = Trainer(7, is_fork=True, work=min(now, works_until), **traits)
        machine, actions, _ = stopping.step_stop(machine, Survey((LivingWorker(0),) * has_worker, (leftover,)), now)
        times += [now for it in actions if isinstance(it, stopping.SignalLeftovers)]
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
        history = SignalHistory(trainers=frozenset({7}))
        child = descendants.describe_leftover(history, Process(7, 1, 1), usage, catches_sigterm=False)
        machine, actions, _ = stopping.step_stop(machine, Survey((), (child,), has_files=has_files), now)
        times += [now for it in actions if isinstance(it, SignalLeftovers)]
    assert min(times) == due_s


@pytest.mark.parametrize(
    ("queues", "due_s"),
    [((10**6, 2 * 10**6), 27), ((10**6, 10**6), 3), ((0, 500), 3)],
    ids=["an upload", "a lost peer", "a tracker"],
)
def test_a_stop_waits_for_a_leftover_whose_connections_move_much_data(queues, due_s):
    machine, times = StopState(Stop(SIGTERM, 30), 0), []
    for now in range(30):
        machine, actions, _ = stopping.step_stop(machine, Survey((), (Trainer(7, unsent_bytes=queues[now % 2]),)), now)
        times += [now for it in actions if isinstance(it, SignalLeftovers)]
    assert min(times) == due_s


@pytest.mark.parametrize(
    ("was_signalled", "traits", "due_s"), [(True, {}, 27), (True, {"only_loads_data": True}, 27), (False, {}, 3)]
)
def test_a_script_that_outlives_its_shell_keeps_its_descendants(was_signalled, traits, due_s):
    machine, times, fork = StopState(Stop(SIGTERM, 30), 0), [], Trainer(7, is_fork=True, **traits)
    for now in range(30):
        script = Trainer(6, was_signalled=was_signalled, is_script=True)
        machine, actions, _ = stopping.step_stop(machine, Survey((), (script, fork)), now)
        times += [now for it in actions if isinstance(it, stopping.SignalLeftovers)]
    assert min(times) == due_s


@pytest.mark.parametrize("device", ["", "cuda", "npu"])
@pytest.mark.parametrize("seconds", [0, 9, 10, 49, 50])
@pytest.mark.parametrize("is_clean", [False, True])
@pytest.mark.parametrize("is_held", [False, True])
def test_new_workers_wait_for_held_devices_and_for_npus_after_a_failure(device, seconds, is_clean, is_held):
    last = devices.LastWorkers(100, frozenset([device] if device else ()), is_clean)
    limit = 0 if not device else 50 if is_held else 10 if device == "npu" and not is_clean else 0
    assert bool(devices.why_devices_are_busy(last, [7] * is_held, 100 + seconds)) == (seconds < limit)


@pytest.mark.parametrize("number", [SIGTERM, SIGKILL])
@pytest.mark.parametrize("parent", ["a fork server", "a fork server's child", "a script"])
def test_of_the_parents_of_data_loaders_only_a_fork_server_is_spared(parent, number):
    loader = Process(3, 2, 1, is_fork=True, only_loads_data=True, descends_from_fork_server=parent != "a script")
    everyone = [Process(2, 1, 1, is_fork=parent == "a fork server's child"), loader]
    _, deliveries = descendants.signal_group(SignalHistory(), 1, number, everyone, lambda _: False)
    is_signalled = any(it.pid == 2 or it.includes_group for it in deliveries)
    assert is_signalled == (parent != "a fork server" or number == SIGKILL)


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("is_repeated", [False, True])
def test_only_a_child_that_is_started_after_the_signal_counts_as_signalled(is_new, is_repeated):
    parent, child, grandchild = Process(2, 1, 1), Process(3, 2, 3), Process(4, 3, 3)
    before = [parent] if is_new else [parent, child]
    history, _ = descendants.signal_group(SignalHistory(), 1, SIGTERM, before, lambda _: False)
    if is_repeated:
        history, _ = descendants.signal_group(history, 1, SIGTERM, [parent, child], lambda _: False)
    assert descendants.note_leftovers(history, [parent, child, grandchild]).signalled == ({2, 3, 4} if is_new else {2})


@pytest.mark.parametrize("are_forks", [[True], [False], [False, True, True]])
def test_idle_forks_end_after_three_seconds_and_other_programs_after_them(are_forks):
    state = StopState(Stop(stopping.SIGTERM, 30), 0)
    signalled_at: dict[int, int] = {}
    for now in range(8):
        leftovers = (Trainer(pid, is_fork, was_signalled=pid in signalled_at) for pid, is_fork in enumerate(are_forks))
        state, actions, _ = stopping.step_stop(state, Survey((), tuple(leftovers)), now)
        signalled_at |= {pid: now for it in actions if isinstance(it, SignalLeftovers) for pid in it.pids}
    assert signalled_at == {pid: 3 if is_fork or not any(are_forks) else 6 for pid, is_fork in enumerate(are_forks)}


@pytest.mark.parametrize("sequel", list(Sequel))
def test_only_a_final_success_needs_no_stop(sequel):
    assert stopping.plan_stop(StopOrder(sequel), (), 30, False, False, False) is not None
    after_success = stopping.plan_stop(StopOrder(sequel), (), 30, True, False, False)
    assert (after_success is not None) == (sequel is Sequel.NEXT_ROUND)


@pytest.mark.parametrize(
    ("received", "of_peer", "expected"), [(0, 0, SIGTERM), (1, 0, 1), (1, 10, 1), (0, 10, 10), (0, 12, SIGTERM)]
)
def test_workers_get_the_signal_of_their_agent_or_else_a_handled_one_of_a_peer(received, of_peer, expected):
    handled = {1, 10}
    assert (
        stopping.plan_stop(StopOrder(Sequel.NEXT_ROUND, received, of_peer), handled, 30, False, False, False).number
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


@pytest.mark.parametrize(
    ("order", "has_failed_exit", "spares"),
    [
        (StopOrder(Sequel.ERROR, received_signal=SIGTERM, has_lost_peer=True), False, False),
        (StopOrder(Sequel.END_OF_WORK), True, False),
        (StopOrder(Sequel.NEXT_ROUND), False, False),
        (StopOrder(Sequel.NEXT_ROUND, root_cause=Failure(OWN)), False, False),
        (StopOrder(Sequel.NEXT_ROUND, root_cause=Failure(HUNG)), False, True),
        (StopOrder(Sequel.NEXT_ROUND, has_lost_peer=True), False, True),
        (StopOrder(Sequel.NEXT_ROUND, peer_signal=SIGTERM), False, True),
        (StopOrder(Sequel.NEXT_ROUND, is_commanded=True), False, True),
        (StopOrder(Sequel.END_OF_WORK, root_cause=Failure(OWN)), False, True),
        (StopOrder(Sequel.END_OF_WORK, peer_signal=SIGTERM, has_lost_store=True), False, False),
        (StopOrder(Sequel.NEXT_ROUND, has_lost_peer=True, has_lost_store=True), False, False),
    ],
)
def test_forks_are_spared_exactly_where_torchrun_would_send_no_signal(order, has_failed_exit, spares):
    stop = stopping.plan_stop(order, {SIGTERM}, 30, False, has_failed_exit, has_failed_exit)
    actions = stopping.step_stop(StopState(stop, 0), Survey((LivingWorker(0),)), 0).actions
    assert actions == (stopping.SignalWorkers(frozenset({0}), SIGTERM, spares_forks=spares),)


@pytest.mark.parametrize("has_lost_store", [False, True])
@pytest.mark.parametrize("is_running", [False, True])
def test_the_forks_of_a_forewarned_worker_get_its_signal_if_it_outlasts_the_store(has_lost_store, is_running):
    order = StopOrder(Sequel.END_OF_WORK, peer_signal=SIGTERM, has_lost_store=has_lost_store)
    stop = stopping.plan_stop(order, {SIGTERM}, 30, False, False, False)
    assert stop.signals_spared_forks(has_running_workers=is_running) == (has_lost_store and is_running)


@pytest.mark.parametrize("is_spared", [False, True])
def test_a_signal_reaches_the_group_without_its_data_loaders_and_spared_forks(is_spared):
    fork, program, loader = Process(2, 1, 1, True), Process(3, 1, 1), Process(4, 1, 1, True, only_loads_data=True)
    everyone = fork, program, loader, Process(5, 1, 5, True)
    _, deliveries = descendants.signal_group(SignalHistory(), 1, SIGTERM, everyone, lambda _: is_spared)
    assert set(deliveries) == {Delivery(pid, SIGTERM) for pid in ((1, 3) if is_spared else (1, 2, 3))}


def test_an_idle_fork_with_a_handler_is_killed_so_that_it_neither_saves_nor_delays_the_next_round():
    history = SignalHistory(trainers=frozenset({7}))
    fork = descendants.describe_leftover(history, Process(7, 1, 1, True), Usage(), catches_sigterm=True)
    first = stopping.step_stop(StopState(Stop(SIGTERM, 30), 0), Survey((), (fork,)), 0)
    assert first.actions == ()
    assert SignalLeftovers(frozenset({7}), SIGKILL) in stopping.step_stop(first.state, Survey((), (fork,)), 3).actions


@pytest.mark.parametrize(("works_until", "end_s"), [(0, 3), (8, 11), (99, 30)])
@pytest.mark.parametrize(("is_job_over", "may_train"), [(True, True), (True, False), (False, False), (False, True)])
def test_a_last_stop_ends_only_the_leftovers_that_could_train_beside_a_round(
    is_job_over, may_train, works_until, end_s
):
    """It waits while they work, because a container ends with its agent."""
    machine, done = StopState(Stop(SIGTERM, 30, is_final=True, is_job_over=is_job_over), 0), []
    for now in range(31):
        leftover = Leftover(7, work=min(now, works_until), may_train=may_train)
        machine, actions, wake_at = stopping.step_stop(machine, Survey((), (leftover,)), now)
        done += [it for it in actions if not isinstance(it, stopping.TellOfWait)]
        if wake_at is None:
            break
    if may_train and not is_job_over:
        assert (done[0], done[-1]) == (SignalLeftovers(frozenset({7})), stopping.KillAll())
    else:
        assert (done, now) == ([], end_s)


ON_DEVICE = WorkerStatus(collectives={"0": 9}, is_asynchronous=True, is_in_collective=True)


@pytest.mark.parametrize(
    ("other", "idle_s", "are_blocked"),
    [
        (ON_DEVICE, 2, True),
        (WorkerStatus(is_in_collective=True), 2, True),
        (ON_DEVICE, 0, False),
        (ON_DEVICE._replace(is_asynchronous=False), 2, False),
        (ON_DEVICE._replace(is_in_collective=False), 2, False),
        (ON_DEVICE._replace(is_saving=True), 2, False),
        (ON_DEVICE._replace(errors=("RuntimeError",)), 2, False),
        (None, 2, False),
    ],
    ids=["device", "set-up", "advances", "gloo", "computes", "saves", "cleans up", "no hook"],
)
def test_workers_are_blocked_only_if_each_is_seen_to_wait_for_its_peers(other, idle_s, are_blocked):
    tracks = {0: Track(Sample(ON_DEVICE), 2, 0, 0, 0)}
    if other is not None:
        tracks[1] = Track(Sample(other), idle_s, 0, 0, 0)
    assert (outcome.find_occupation({0, 1}, tracks, set()) is Occupation.BLOCKED) == are_blocked
    assert outcome.find_occupation({0, 1}, tracks, awaiting_state={1}) is Occupation.BLOCKED


@pytest.mark.parametrize(
    ("other", "seconds", "is_independent"),
    [
        (WorkerStatus(), 60, True),
        (WorkerStatus(collectives={"0": 9}), 60, True),
        (ON_DEVICE._replace(is_in_collective=False, is_saving=True), 60, True),
        (WorkerStatus(collectives={"0": 9}), 1, False),
        (ON_DEVICE._replace(is_asynchronous=False), 60, False),
        (ON_DEVICE._replace(is_in_collective=False), 60, False),
    ],
    ids=["no group", "evaluates", "saves", "trains", "waits", "may wait"],
)
def test_one_worker_that_needs_no_peer_makes_its_node_independent(other, seconds, is_independent):
    tracks = {0: Track(Sample(ON_DEVICE), seconds, 0, 0, 0), 1: Track(Sample(other), seconds, 0, 0, 0)}
    assert (outcome.find_occupation({0, 1}, tracks, set()) is Occupation.INDEPENDENT) == is_independent


@pytest.mark.parametrize("is_commanded", [False, True])
def test_an_operators_stop_also_ends_a_fork_that_trains(is_commanded):
    order = StopOrder(Sequel.END_OF_WORK, is_commanded=is_commanded, is_job_over=True)
    assert stopping.plan_stop(order, (), 30, False, False, False).ends_trainers == is_commanded


WORKER, AGENT, SCRIPT = 1, 99, 50


@pytest.mark.parametrize(
    ("signalled", "living", "trainers"),
    [
        (None, [Process(2, AGENT, 2, name=b"python"), Process(3, AGENT, 3, True)], set()),
        (None, [Process(2, AGENT, WORKER, name=b"python"), Process(3, AGENT, WORKER, True, name=b"sh")], set()),
        (None, [Process(2, AGENT, WORKER, True, name=b"python")], {2}),
        ([2, 3], [Process(2, AGENT, WORKER, name=b"python3"), Process(3, 2, WORKER, name=b"rsync")], set()),
        (None, [Process(2, AGENT, 2), Process(SCRIPT, 2, SCRIPT), Process(4, SCRIPT, 4)], {2, SCRIPT}),
        (None, [Process(2, AGENT, 2, uses_store=True), Process(3, AGENT, 3, True, uses_store=True)], {2}),
        ([], [Process(2, AGENT, WORKER, True, name=b"python"), Process(3, 2, WORKER)], set()),
        ([2], [Process(2, AGENT, WORKER), Process(3, 2, WORKER, has_loaded_torch=True)], {2, 3}),
        (None, [Process(2, AGENT, 2), Process(3, 2, 2, is_attached=True, has_loaded_torch=True)], {2, 3}),
        ([], [Process(2, AGENT, WORKER, has_loaded_torch=True)], set()),
        (None, [Process(2, AGENT, 2, True, name=b"python", is_attached=True)], {2}),
        (None, [Process(2, AGENT, WORKER), Process(3, 2, WORKER, True), Process(4, 3, WORKER, True)], set()),
        (None, [Process(SCRIPT, AGENT, WORKER), Process(3, SCRIPT, 3, True, is_attached=True)], {SCRIPT, 3}),
        (None, [Process(2, AGENT, WORKER), Process(3, 2, WORKER, True, has_loaded_torch=True)], {2, 3}),
    ],
    ids=[
        "detached",
        "attached",
        "copy",
        "ignores its signal",
        "wrapper",
        "store",
        "handler",
        "again",
        "torch",
        "late",
        "own group",
        "forks of an upload",
        "fork of a script",
        "child of a fork server",
    ],
)
def test_only_a_descendant_that_may_train_has_to_end(signalled, living, trainers):
    history, living = SignalHistory(), [it._replace(is_attached=it.is_attached or it.group == WORKER) for it in living]
    if signalled is not None:
        everyone = [Process(WORKER, AGENT, WORKER), *(it for it in living if it.pid in signalled)]
        history, _ = descendants.signal_group(history, WORKER, SIGTERM, everyone, lambda _: False)
    history = descendants.find_trainers(history, living, {SCRIPT})
    assert history.trainers == trainers


@pytest.mark.parametrize(
    ("facts", "must_end"),
    [
        ({"is_fork": True}, True),
        ({"has_loaded_torch": True}, False),
        ({"has_loaded_torch": True, "started_at": 11}, True),
        ({"is_rank": True}, True),
        ({"is_rank": True, "is_attached": False}, True),
        ({"uses_store": True, "is_attached": False}, True),
    ],
    ids=str,
)
def test_beside_known_ranks_a_descendant_does_not_end_just_because_it_uses_torch(facts, must_end):
    living = [Process(2, AGENT, WORKER, is_attached=True)._replace(**facts)]
    history = descendants.note_stop(SignalHistory(), {WORKER}, living)
    assert bool(descendants.find_trainers(history, living, (), known_until=10).trainers) == must_end


def test_what_the_handler_of_a_wrapped_script_has_started_stays_when_the_script_has_ended():
    script = Process(SCRIPT, AGENT, WORKER, is_attached=True, has_loaded_torch=True)
    upload = script._replace(pid=2, parent=SCRIPT)
    history, _ = descendants.signal_group(SignalHistory(), WORKER, SIGTERM, [Process(WORKER, 0, WORKER), script], bool)
    exiting = script._replace(has_loaded_torch=False)
    for living in [script, upload], [exiting, upload], [upload._replace(parent=AGENT)]:
        history = descendants.find_trainers(history, living, {SCRIPT})
    assert not history.trainers


def test_a_later_program_of_a_wrapper_does_not_change_until_when_the_ranks_were_known():
    rank = descendants.Program(1, 0, WorkerStatus(collectives={"0": 1}), False, had_group_at=5)
    assert descendants.ranks_known_until([rank], [0]) > 1e9
    assert descendants.ranks_known_until([rank, descendants.Program(2, 0, WorkerStatus(), False)], [0]) == 5
    assert descendants.ranks_known_until([rank], [0, 1]) < 0


def test_a_victims_upload_gets_the_signal_of_its_group_and_is_never_killed():
    upload = Process(2, AGENT, WORKER, is_attached=True)
    history = descendants.find_trainers(descendants.note_stop(SignalHistory(), {WORKER}, [upload]), [upload], ())
    leftover = descendants.describe_leftover(history, upload, Usage(), catches_sigterm=True)
    machine, done = StopState(Stop(SIGTERM, 30), 0), []
    for now in range(31):
        machine, actions, _ = stopping.step_stop(
            machine, Survey((), (leftover._replace(was_signalled=bool(done)),)), now
        )
        done += [it for it in actions if isinstance(it, SignalLeftovers | stopping.KillAll)]
    assert done == [SignalLeftovers(frozenset({2}))]


PLAIN, WITH_TORCH = WorkerStatus(), WorkerStatus(uses_torch=True)


@pytest.mark.parametrize(
    ("programs", "scripts"),
    [
        ([(PLAIN, False), (PLAIN, True)], {0}),
        ([(WITH_TORCH, False), (PLAIN, False)], {0}),
        ([(WITH_TORCH, False), (WITH_TORCH, True)], {0}),
        ([(PLAIN, False), (WITH_TORCH, True)], {1}),
        ([(PLAIN, True), (PLAIN, True)], {0, 1}),
        ([(WITH_TORCH, False), (WITH_TORCH._replace(collectives={"0": 1}), True)], {0, 1}),
    ],
    ids=["detached upload", "helper", "upload with torch", "detached trainer", "all detached", "communicates"],
)
def test_a_wrappers_upload_or_helper_is_not_taken_for_its_script(programs, scripts):
    of_rank_0 = [descendants.Program(pid, 0, *facts) for pid, facts in enumerate(programs)]
    assert descendants.choose_scripts([*of_rank_0, descendants.Program(9, 1, PLAIN, True)]) == {*scripts, 9}
