"""The simulation runs the real agent on every backend, repeats exactly, and notices what it does not control."""

import os
import subprocess
import sys
import zlib
from pathlib import Path

import pytest

from rallypoint.testing.cluster import ClusterError, Fault, FaultKind, JobSpec, NodeSpec
from rallypoint.testing.simulation import BACKENDS, Program, SimulatedCluster
from rallypoint.testing.simulation.loader import PACKAGE


def run_job_with_faults(backend, seed=0, program=None):
    job = JobSpec(backend, min_nodes=2, max_nodes=3, conf={"last_call_timeout": "2"}, seed=seed)
    with SimulatedCluster(job, program) as cluster:
        for name in "ABC":
            cluster.start_node(name)
        assert cluster.wait_until(lambda: cluster.training_nodes() == ["A", "B", "C"], 5), cluster.timeline()
        cluster.inject(Fault(FaultKind.LOSE_REPLY, "C", at_request=1, within="next_rendezvous"))
        cluster.inject(Fault(FaultKind.KILL, "B"))
        assert cluster.wait_until(lambda: cluster.training_nodes() == ["A", "C"], 30), cluster.timeline()
        cluster.finish_training()
        cluster.wait_until(lambda: len(cluster.exit_codes()) == 3, 30)
    return cluster


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_job_survives_a_killed_node_and_a_lost_reply(backend):
    cluster = run_job_with_faults(backend)
    assert cluster.exit_codes() == {"A": 0, "B": -9, "C": 0}
    assert [fault.kind for _, fault in cluster.struck] == [FaultKind.KILL, FaultKind.LOSE_REPLY]
    assert cluster.world.crashes == []


def fingerprints(seed):
    return [zlib.crc32(repr(run_job_with_faults(backend, seed).logs()).encode()) for backend in BACKENDS]


@pytest.mark.ci
def test_the_seed_decides_the_run():
    first, other, again = fingerprints(1), fingerprints(2), fingerprints(1)
    assert first == again
    assert not set(first) & set(other)


@pytest.mark.slow
def test_another_process_repeats_the_run():
    program = f"from {Path(__file__).stem} import fingerprints; print(fingerprints(1))"
    environment = {**os.environ, "PYTHONHASHSEED": "4711", "PYTHONPATH": str(Path(__file__).parent)}
    assert (
        subprocess.check_output([sys.executable, "-c", program], env=environment, text=True) == f"{fingerprints(1)}\n"
    )


def with_code_before_each_connection(code):
    file = "impl/core/addresses.py"
    wrapper = f"""
def connect(*arguments, connect=connect, **keywords):
    try:
        {code}
    except Exception:
        pass
    return connect(*arguments, **keywords)
"""
    return Program(sources={file: (PACKAGE / file).read_text() + wrapper})


@pytest.mark.ci
@pytest.mark.parametrize(
    "code",
    [
        "time.process_time()",
        pytest.param("from concurrent.futures import ThreadPoolExecutor; ThreadPoolExecutor()", marks=pytest.mark.slow),
        pytest.param("import _thread; _thread.allocate_lock()", marks=pytest.mark.slow),
        pytest.param("socket.if_nameindex()", marks=pytest.mark.slow),
        pytest.param("from random import SystemRandom; SystemRandom()", marks=pytest.mark.slow),
    ],
)
def test_a_call_that_the_simulation_does_not_control_fails_the_run_even_if_it_is_caught(code):
    with pytest.raises(ClusterError, match=r"addresses.py:\d+ calls .*, which the simulation does not control"):
        run_job_with_faults(BACKENDS[0], program=with_code_before_each_connection(code))


def test_each_process_has_its_own_global_variables():
    with SimulatedCluster(JobSpec(BACKENDS[0], 1, 1)) as cluster:
        leases = cluster.program.module("rallypoint.impl.core.leases")
        assert cluster.call(lambda: leases.keeper_of(())) is not cluster.call(lambda: leases.keeper_of(()))


def test_threads_switch_between_two_blocking_calls():
    def count_without_a_lock(cluster):
        threading, time, counter = cluster.program.module("threading"), cluster.program.module("time"), [0]

        def count():
            for _ in range(2000):
                before = counter[0]
                time.monotonic()
                counter[0] = before + 1

        threads = [threading.Thread(target=count) for _ in range(2)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return counter[0]

    with SimulatedCluster(JobSpec(BACKENDS[0], 1, 1)) as cluster:
        assert cluster.call(lambda: count_without_a_lock(cluster)) < 4000


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda cluster: cluster.inject(Fault(FaultKind.KILL, "Z")), "Fault.node must name a node .* not 'Z'"),
        (lambda cluster: cluster.inject(Fault(FaultKind.CUT_PEER, "A", 1)), "Fault.peer must name a node"),
        (lambda cluster: cluster.inject(Fault("kill", "A")), "needs a FaultKind"),
        (lambda cluster: cluster.inject(Fault(FaultKind.PAUSE, "A", -3)), "at least 0 s"),
        (lambda cluster: cluster.start_node("B", NodeSpec(host="Z")), "NodeSpec.host must name a node"),
        (lambda cluster: cluster.advance(-1), "cannot go back"),
    ],
)
def test_a_mistake_in_a_script_is_named_and_leaves_the_job_intact(mistake, message):
    with SimulatedCluster(JobSpec(BACKENDS[0], 1, 1)) as cluster:
        cluster.start_node("A")
        with pytest.raises(ClusterError, match=message):
            mistake(cluster)
        assert cluster.wait_until(cluster.training_nodes, 5)
