"""``drain``, ``restart`` and ``stop``: the commands' own code talks to the store of a simulated job."""

import signal

import pytest
from operator_calls import READERS, Call, program_with_commands
from scripted_jobs import (
    C10D,
    ETCD3,
    EVERY_BACKEND,
    catch_signals,
    log_of,
    round_sizes,
    start,
    steady_cluster,
)

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec
from rallypoint.testing.simulation import SimulatedCluster
from rallypoint.testing.simulation.loader import PACKAGE

every_backend = pytest.mark.parametrize("backend", EVERY_BACKEND)


def job(backend, low, high, restarts=0, program=None, **conf):
    spec = JobSpec(backend, low, high, restarts, {"last_call_timeout": "2", **conf})
    return steady_cluster(spec, program or program_with_commands())


def assert_exits(cluster, nodes):
    """These nodes and no others exit, and none of them with 0."""
    cluster.wait_until(lambda: set(nodes) <= cluster.exit_codes().keys(), 20)
    assert (cluster.exit_codes(), cluster.world.crashes) == (dict.fromkeys(nodes, 1), []), cluster.timeline()


def assert_undisturbed(cluster):
    cluster.advance(5)
    assert all(worker.is_running for worker in cluster.workers()), cluster.timeline()


def find_final(cluster):
    """Return the nodes that ask their scheduler for no retry."""
    return "".join(node for node in cluster.agents if "64 (no_retry_exit_code)" in log_of(cluster, node))


def failure_counts(cluster):
    return {worker.environment["RALLYPOINT_FAILURE_COUNT"] for worker in cluster.workers()}


@every_backend
@pytest.mark.parametrize(("kind", "node", "staying"), [("drain", "B", "ASC"), ("restart", "", "ABC"), ("stop", "", "")])
def test_all_workers_save_at_one_moment_and_no_restart_is_used(backend, kind, node, staying):
    with job(backend, 3, 3, no_retry_exit_code="64") as cluster:
        cluster.make_punctual()
        start(cluster, "ABC", "S")
        times, savers = catch_signals(cluster, "ABC", save_s=20), list(cluster.workers())
        call = Call(cluster, kind, node)
        words = {"drain": f"an operator drained {cluster.host_name('B')}", "restart": "an operator asked for a restart"}
        call.succeeds(words.get(kind, "the job is stopped"))
        assert times == pytest.approx([times[0]] * 3, abs=0.02)
        assert [worker.ended_at for worker in savers] == pytest.approx([times[0] + 20] * 3, abs=0.1)
        assert cluster.now < times[0] + 26
        assert_exits(cluster, {"drain": "B", "restart": "", "stop": "ABCS"}[kind])
        assert find_final(cluster) == ("ABCS" if kind == "stop" else "")
        cluster.advance(5)
        assert (cluster.training_nodes(), failure_counts(cluster)) == (list(staying), {"0"})
        assert round_sizes(cluster) == [3] * (2 if staying else 1)
        for name in staying or "ABCS":
            assert words.get(kind, "an operator has stopped the job") in log_of(cluster, name), cluster.timeline()


@pytest.mark.ci
@pytest.mark.parametrize(("kind", "node"), [("drain", "B"), ("stop", "")])
def test_a_checkpoint_that_is_being_written_is_not_cut_short(kind, node):
    with job(ETCD3, 1, 2) as cluster:
        start(cluster, "AB")
        saver, began = cluster.agents["B"].workers[0].record, cluster.now
        cluster.inject(Fault(FaultKind.SAVE, "B", seconds=15))
        Call(cluster, kind, node).succeeds()
        assert began + 15 <= saver.ended_at < began + 20, cluster.timeline()


@pytest.mark.ci
def test_a_save_that_never_ends_holds_a_command_up_for_half_its_time():
    with job(ETCD3, 1, 2) as cluster:
        start(cluster, "AB")
        cluster.agents["B"].workers[0].is_saving, began = True, cluster.now
        Call(cluster, "stop", timeout_s=80).succeeds()
        assert began + 40 < min(worker.ended_at for worker in cluster.workers()) < began + 45


def test_a_save_that_begins_with_the_order_gets_the_shutdown_timeout():
    with job(ETCD3, 1, 1) as cluster:
        start(cluster, "A")
        call = Call(cluster, "stop")
        assert cluster.wait_until(lambda: "an operator has stopped" in log_of(cluster, "A"), 5)
        cluster.inject(Fault(FaultKind.SAVE, "A", seconds=15))
        began = cluster.now
        call.succeeds()
        assert cluster.workers()[0].ended_at >= began + 15, cluster.timeline()


@every_backend
def test_a_drained_standby_disturbs_nobody_and_is_in_the_history(backend):
    with job(backend, 2, 2) as cluster:
        start(cluster, "AB", "S")
        Call(cluster, "drain", "S").succeeds()
        assert_exits(cluster, "S")
        assert "NodeDrainedError: an operator has drained this node" in log_of(cluster, "S")
        assert_undisturbed(cluster)
        Call(cluster, "restart").succeeds(f"an operator asked to drain {cluster.host_name('S')}")


@every_backend
def test_a_drain_takes_all_agents_of_its_host_but_none_that_starts_there_again(backend):
    with job(backend, 1, 3) as cluster:
        start(cluster, "ABC", C=NodeSpec(host="B"))
        cluster.start_node("S", NodeSpec(host="B"))
        cluster.advance(3)
        call = Call(cluster, "drain", "B")
        assert cluster.wait_until(lambda: "S" in cluster.exit_codes(), 10)
        cluster.start_node("N", NodeSpec(host="B"))
        call.succeeds()
        assert_exits(cluster, "BCS")
        assert cluster.wait_until(lambda: cluster.training_nodes() == ["A", "N"], 30), cluster.timeline()
        assert "S" not in {worker.node for worker in cluster.workers()}


def test_a_standby_whose_program_handles_sigterm_itself_gets_no_signal():
    with job(ETCD3, 1, 1) as cluster:
        start(cluster, "A", "S")
        cluster.agents["S"].signal_handlers[signal.SIGTERM] = lambda *_: pytest.fail("the program has got a signal")
        Call(cluster, "drain", "S").fails("cannot obey")
        Call(cluster, "stop").succeeds()
        assert_exits(cluster, "AS")


def test_one_agent_of_a_host_is_named_by_its_process():
    with job(ETCD3, 1, 2) as cluster:
        start(cluster, "AB", B=NodeSpec(host="A"))
        name = f"{cluster.host_name('B')}[{cluster.agents['B'].pid}]"
        Call(cluster, "drain", host="elsewhere").fails(name)
        Call(cluster, "drain", host=name).succeeds()
        assert_exits(cluster, "B")


@every_backend
def test_a_drain_below_the_minimum_needs_force_and_the_waiting_job_can_be_stopped(backend):
    with job(backend, 2, 2, restarts=1, no_retry_exit_code="64") as cluster:
        start(cluster, "AB")
        Call(cluster, "drain", "B").fails("the job has 1 node, which is too few for --nnodes=2:2. Start a standby")
        assert_undisturbed(cluster)
        Call(cluster, "drain", "B", force=True).succeeds()
        assert_exits(cluster, "B")
        cluster.advance(10)
        verdict, reason = Call(cluster, "restart", timeout_s=5).result()
        assert (verdict, "between two rounds" in reason) == ("wait", True), reason
        Call(cluster, "stop").succeeds()
        assert_exits(cluster, "AB")
        assert ("an operator has stopped the job" in log_of(cluster, "A"), find_final(cluster)) == (True, "A")


@every_backend
@pytest.mark.parametrize("second", ["member, at once", "standby"])
def test_a_drain_finds_the_standby_that_the_last_drain_has_left_over(backend, second):
    with job(backend, 3, 3) as cluster:
        start(cluster, "ABC", "ST")
        first = Call(cluster, "drain", "B")
        if second != "member, at once":
            first.succeeds()
        node = next(it for it in "ST" if "round 2:" not in log_of(cluster, it)) if second == "standby" else "C"
        Call(cluster, "drain", node).succeeds()
        first.succeeds()
        assert_exits(cluster, ["B", node])


def abandon_inquiry(cluster):
    """A command asks the nodes, and is gone before it can read their answers or withdraw its question."""
    cluster.inject(Fault(FaultKind.BLOCK, "A", seconds=2))
    call = Call(cluster, "restart")
    cluster.advance(1)
    call.process.pause()
    cluster.advance(10)


def test_a_dead_standby_is_no_replacement_although_it_has_answered_an_earlier_command():
    with job(ETCD3, 2, 2) as cluster:
        start(cluster, "AB", "S")
        abandon_inquiry(cluster)
        cluster.inject(Fault(FaultKind.POWER_OFF, "S"))
        Call(cluster, "drain", "B").fails("too few")
        assert_undisturbed(cluster)


def test_a_checkpoint_is_awaited_although_none_was_written_when_an_earlier_command_asked():
    with job(ETCD3, 1, 2) as cluster:
        start(cluster, "AB")
        abandon_inquiry(cluster)
        saver, began = cluster.agents["B"].workers[0].record, cluster.now
        cluster.inject(Fault(FaultKind.SAVE, "B", seconds=15))
        Call(cluster, "restart").succeeds()
        assert saver.ended_at >= began + 15, cluster.timeline()


def test_the_host_of_the_store_is_drained_only_by_force_and_keeps_the_store():
    with job(C10D, 1, 2) as cluster:
        start(cluster, "AB")
        Call(cluster, "drain", "A").fails("hosts the job's store")
        assert_undisturbed(cluster)
        Call(cluster, "drain", "A", force=True).succeeds("stays to host the store")
        assert cluster.wait_until(lambda: cluster.training_nodes() == ["B"], 10)
        Call(cluster, "stop").succeeds()
        assert_exits(cluster, "AB")


@every_backend
def test_commands_keep_to_whole_units(backend):
    with job(backend, 2, 4, node_unit="2") as cluster:
        start(cluster, "ABCD")
        Call(cluster, "drain", "B").succeeds("2 nodes (was 4)")
        cluster.advance(5)
        Call(cluster, "restart").succeeds("2 nodes")
        cluster.advance(5)
        [left_over] = set("ACD") - set(cluster.training_nodes())
        Call(cluster, "drain", left_over).succeeds()
        assert_exits(cluster, ["B", left_over])
        Call(cluster, "drain", cluster.training_nodes()[1]).fails("too few")
        assert (round_sizes(cluster), failure_counts(cluster)) == ([4, 2, 2], {"0"}), cluster.timeline()


@every_backend
@pytest.mark.parametrize("standbys", ["", "S"])
def test_of_two_drains_at_once_only_one_gets_the_standby(backend, standbys):
    members = "AB" if standbys else "ABS"
    with job(backend, 2, len(members)) as cluster:
        start(cluster, members, standbys)
        calls = {node: Call(cluster, "drain", node) for node in "BS"}
        [drained] = [node for node, call in calls.items() if call.result()[0] == "done"]
        calls["S" if drained == "B" else "B"].fails("too few")
        assert_exits(cluster, drained)
        assert cluster.wait_until(lambda: len(cluster.training_nodes()) == 2, 10)


@every_backend
@pytest.mark.parametrize(("kind", "wait_s"), [("restart", 0), ("stop", 30)])
def test_a_command_never_reaches_the_next_job(backend, kind, wait_s):
    with job(backend, 2, 2) as cluster:
        start(cluster, "AB")
        for node in "AB":
            cluster.inject(Fault(FaultKind.BLOCK, node, seconds=100))
        call = Call(cluster, kind)
        cluster.advance(2)
        call.process.pause()
        for node in "AB":
            cluster.inject(Fault(FaultKind.KILL, node))
        cluster.advance(30)
        cluster.start_node("C", NodeSpec(host="A"))
        cluster.advance(3)
        call.process.resume()
        cluster.advance(wait_s)
        cluster.start_node("D", NodeSpec(host="B"))
        assert call.result()[0] == "failed", cluster.timeline()
        assert cluster.wait_until(lambda: cluster.training_nodes() == ["C", "D"], 200), cluster.timeline()
        cluster.advance(10)
        assert [worker.node for worker in cluster.workers() if not worker.is_running] in (["A", "B"], ["B", "A"])


@pytest.fixture(scope="module")
def deaf_on_host3():
    """Like a node of PyTorch, the one on host3 answers no inquiry."""
    file, line = "impl/agent/job/requests.py", "case WriteAnswer(answer):"
    source = (PACKAGE / file).read_text()
    assert line in source
    return program_with_commands((file, source.replace(line, f'{line[:-1]} if answer.label.hostname != "host3":')))


@pytest.mark.ci
@pytest.mark.parametrize(("members", "standbys"), [("ABC", ""), ("AB", "C")])
def test_a_job_with_a_node_that_cannot_obey_refuses_every_command(deaf_on_host3, members, standbys):
    with job(C10D, 1, len(members), program=deaf_on_host3) as cluster:
        start(cluster, members, standbys)
        for call in [Call(cluster, "drain", "B"), Call(cluster, "restart"), Call(cluster, "stop")]:
            call.fails("Nodes of PyTorch cannot obey")
        assert_undisturbed(cluster)


def test_a_job_that_is_finishing_is_not_restarted_and_is_no_success_if_it_is_stopped():
    with job(ETCD3, 1, 2) as cluster:
        start(cluster, "AB", B=NodeSpec(finish_s=100))
        cluster.finish_training()
        cluster.advance(3)
        Call(cluster, "restart").fails("have finished")
        Call(cluster, "drain", "A").fails("have finished")
        Call(cluster, "stop").succeeds()
        assert_exits(cluster, "AB")
        Call(cluster, "restart").fails("the job was stopped")


FAULTS = [
    Fault(FaultKind.KILL, "C"),
    Fault(FaultKind.POWER_OFF, "C"),
    Fault(FaultKind.TERMINATE, "C"),
    Fault(FaultKind.FAIL_WORKER, "C"),
    Fault(FaultKind.PAUSE, "B", 4),
    Fault(FaultKind.CUT_STORE, "B", 25),
    Fault(FaultKind.LOSE_REPLY, "B"),
    Fault(FaultKind.STORE_PAUSE, seconds=5),
    Fault(FaultKind.STORE_ERRATIC, seconds=10),
]
SILENCING = (FaultKind.KILL, FaultKind.POWER_OFF, FaultKind.STORE_PAUSE, FaultKind.STORE_ERRATIC)
"""After these, the last word of a node may be missing from the store."""


def play_with_fault(backend, kind, fault, delay_s, seed):
    """Whatever happens meanwhile, the command's verdict is true, and the command itself costs nothing."""
    spec = JobSpec(backend, 1, 3, 1, {"last_call_timeout": "2"}, collectives_hang=seed % 2 == 0, seed=seed)
    with SimulatedCluster(spec, program_with_commands()) as cluster:
        start(cluster, "ABC", "S")
        catch_signals(cluster, "AB")
        call, before = Call(cluster, kind, "B" if kind == "drain" else ""), list(cluster.workers())
        cluster.advance(delay_s)
        cluster.inject(fault)
        verdict, text = call.result()
        is_lost = fault.kind is FaultKind.CUT_STORE
        is_unconfirmed = fault.kind in SILENCING and "no confirmation has come" in text
        assert verdict == "done" or is_unconfirmed or (is_lost and verdict == "failed"), cluster.timeline()
        cluster.advance(45)
        codes = cluster.exit_codes()
        assert (0 in codes.values(), cluster.world.crashes) == (False, []), cluster.timeline()
        if kind == "stop" and (verdict == "done" or is_unconfirmed):
            assert codes.keys() >= set("ACS" if is_lost else "ABCS"), cluster.timeline()
            assert set(call.running) <= ({"B"} if is_lost else set()), cluster.timeline()
            return
        if verdict == "done":
            assert not any(worker.is_running for worker in before), cluster.timeline()
            assert ("B" in codes) == (kind == "drain"), cluster.timeline()
        if kind != "stop":
            assert cluster.wait_until(lambda: "A" in cluster.training_nodes(), 60), cluster.timeline()
            assert failure_counts(cluster) <= ({"0", "1"} if fault.kind is FaultKind.FAIL_WORKER else {"0"})


@pytest.mark.ci
@every_backend
@pytest.mark.parametrize("kind", ["drain", "restart", "stop"])
def test_a_command_survives_a_fault(backend, kind):
    """Each backend and command gets a third of the faults. The slow test has all of them."""
    offset = list(READERS).index(backend) + len(kind)
    for index, fault in enumerate(FAULTS[offset % 3 :: 3]):
        play_with_fault(backend, kind, fault, (0.05, 0.6, 1.3)[index], offset + index)


@pytest.mark.ci
def test_a_drain_finds_a_member_that_has_no_lease_between_two_rounds():
    play_with_fault("rallypoint-etcd3", "drain", Fault(FaultKind.KILL, "C"), 0.1, 0)


@pytest.mark.ci
@pytest.mark.parametrize(("host", "drained"), [("B", "BST"), ("S", "ST")])
def test_a_drain_between_two_rounds_finds_the_standbys_of_its_host(host, drained):
    with job(ETCD3, 1, 3, restarts=1) as cluster:
        start(cluster, "ABC")
        cluster.start_node("S", NodeSpec(host="B") if host == "B" else NodeSpec())
        cluster.start_node("T", NodeSpec(host=host))
        cluster.advance(6)
        cluster.inject(Fault(FaultKind.FAIL_WORKER, "C"))
        Call(cluster, "drain", host).succeeds()
        assert_exits(cluster, drained)


@pytest.mark.ci
@pytest.mark.parametrize("fault", [FaultKind.KILL, FaultKind.TERMINATE])
def test_a_drain_of_a_host_that_is_gone_fails_although_no_round_can_form(fault):
    with job(ETCD3, 2, 2, restarts=1) as cluster:
        start(cluster, "AB")
        cluster.inject(Fault(fault, "B"))
        cluster.advance(30)
        began = cluster.now
        Call(cluster, "drain", "B", force=True).fails("the job has no node on")
        assert cluster.now < began + 10


@pytest.mark.slow
@pytest.mark.parametrize("backend", READERS)
@pytest.mark.parametrize("kind", ["drain", "restart", "stop"])
@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.kind.name)
@pytest.mark.parametrize("seed", range(3))
def test_a_command_survives_each_fault_at_any_stage(backend, kind, fault, seed):
    play_with_fault(backend, kind, fault, 0.1 + 0.5 * seed, seed)
