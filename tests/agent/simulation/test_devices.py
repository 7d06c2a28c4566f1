"""Hangs and blame on asynchronous devices. The test knows the true culprit, and neither promise has an exception."""

import re
import signal
from collections import Counter
from dataclasses import replace
from functools import partial

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from scripted_jobs import C10D, log_of, punctual_cluster, round_sizes, start

from rallypoint.testing.agent.simulation.devices import DeviceSpec, Operation
from rallypoint.testing.cluster import JobSpec, NodeSpec, Outcome
from rallypoint.testing.simulation import Program
from rallypoint.testing.simulation.loader import PACKAGE

pytestmark = pytest.mark.ci
TIMEOUT_S = 4
FAULTS = {
    "never enters": lambda worker: setattr(worker, "is_hung", True),
    "stalled device": lambda worker: setattr(worker.device, "is_stalled", True),
    "exception": lambda worker: worker.end(Outcome.FAILED, 1),
    "device error": lambda worker: worker.end(Outcome.FAILED, 1, "RuntimeError: out of memory"),
    "abort": lambda worker: worker.end(Outcome.FAILED, -signal.SIGABRT),
    "kill": lambda worker: worker.end(Outcome.FAILED, -signal.SIGKILL),
}
DEVICES = st.builds(
    DeviceSpec,
    step=st.lists(st.sampled_from(Operation), min_size=1, max_size=3).map(tuple),
    run_ahead=st.lists(st.sampled_from([1, 3, 8, 50]), min_size=1, max_size=3).map(tuple),
    is_hccl=st.booleans(),
    has_recorder=st.booleans(),
)
LAYOUTS = st.lists(st.integers(1, 3), min_size=2, max_size=3)
SEEDS = st.integers(0, 999)  # The seed decides the races between the devices.


def training_job(device, layout, *, hang_timeout, seed=0, program=None):
    conf = {"hang_timeout": str(TIMEOUT_S)} if hang_timeout else {}
    cluster = punctual_cluster(JobSpec(C10D, len(layout), len(layout), max_restarts=5, conf=conf, seed=seed), program)
    cluster._training.device_spec = device if hang_timeout else replace(device, watchdog_s=TIMEOUT_S)
    return cluster, {name: NodeSpec(workers=count) for name, count in zip("ABC", layout, strict=False)}


def is_culprit_named(device, layout, fault, rank, hang_timeout, seed, program=None):
    """Let one rank fail in two rounds while a standby waits."""
    device = replace(device, step=(*device.step, Operation.WORLD))
    cluster, nodes = training_job(device, layout, hang_timeout=hang_timeout, seed=seed, program=program)
    patience_s = 90 if hang_timeout else 5 * TIMEOUT_S  # Without hang_timeout, only the watchdog notices a hang.
    with cluster:
        start(cluster, nodes, "S", **nodes)
        for rounds in 1, 2:
            [worker] = (
                it for it in cluster._training.workers if it.record.is_running and it.record.rank == rank % sum(layout)
            )
            FAULTS[fault](worker)
            cluster.wait_until(lambda: len(round_sizes(cluster)) > rounds, patience_s)  # noqa: B023
            cluster.advance(4)
        culprit, log = worker.record.node, "\n".join(log_of(cluster, node) for node in nodes)
        named = set(re.findall(r"a worker (?:hung|failed) on ([\w.-]+)", log))
        assert named <= {cluster.host_name(culprit)}, f"a healthy node is named\n{log}"
        assert nodes.keys() - {culprit} <= set(cluster.training_nodes()), f"a healthy node is replaced\n{log}"
        assert len(round_sizes(cluster)) == 3 or (not hang_timeout and Operation.REPLAY in device.step), log
        return bool(named)


def test_a_healthy_node_is_never_named_or_replaced_and_the_culprit_mostly_is():
    tried, named = Counter(), Counter()
    visible = DEVICES.filter(lambda device: Operation.REPLAY not in device.step).map(
        partial(replace, has_recorder=True)
    )
    for fault, devices in ("never enters", visible), *((fault, DEVICES) for fault in FAULTS):

        @settings(max_examples=settings().max_examples // 8, phases=[Phase.generate])
        @given(devices, LAYOUTS, st.just(fault), st.integers(0, 8), st.booleans(), SEEDS)
        def play(device, layout, fault, rank, hang_timeout, seed):
            is_visible = device.has_recorder and Operation.REPLAY not in device.step
            case = fault if is_visible or fault != "never enters" else "never enters, with graphs or no recorder"
            tried[case] += 1
            named[case] += is_culprit_named(device, layout, fault, rank, hang_timeout, seed)

        play()
    print(*(f"{case}: named in {named[case]} of {tried[case]} jobs" for case in tried), sep="\n")
    for fault in FAULTS.keys() - {"stalled device"}:
        assert named[fault] >= 0.9 * tried[fault] > 0, fault


@settings(max_examples=settings().max_examples // 8, phases=[Phase.generate])
@given(DEVICES, LAYOUTS, SEEDS)
def test_a_job_that_makes_progress_is_never_ended_as_hung(device, layout, seed):
    cluster, nodes = training_job(device, layout, hang_timeout=True, seed=seed)
    with cluster:
        start(cluster, nodes, **nodes)
        cluster.advance(12 * TIMEOUT_S)
        assert "hangs are watched" in log_of(cluster, "A")
        assert "exceeds hang_timeout" not in cluster.timeline()


def test_a_plain_hang_is_noticed_within_its_timeout_and_one_second():
    cluster, nodes = training_job(DeviceSpec(), [1, 1], hang_timeout=True)
    with cluster:
        start(cluster, nodes)
        FAULTS["never enters"](cluster._training.workers[-1])
        cluster.advance(TIMEOUT_S)
        assert "exceeds hang_timeout" not in cluster.timeline()
        cluster.advance(1)
        assert "exceeds hang_timeout" in cluster.timeline()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "right", "wrong"),
    [
        ("model/agent/workers/failures.py", " and not status.has_runtime_error", ""),
        ("model/agent/workers/status.py", "status.has_graphs or ", ""),
    ],
    ids=["a text accuses", "graphs are ignored"],
)
def test_a_planted_guess_names_a_healthy_node(file, right, wrong):
    source = (PACKAGE / file).read_text()
    assert source.count(right) == 1
    program = Program(sources={file: source.replace(right, wrong)})

    @settings(max_examples=500, phases=[Phase.generate], report_multiple_bugs=False)
    @given(DEVICES, st.integers(0, 1), SEEDS)
    def play(device, rank, seed):
        is_culprit_named(replace(device, has_recorder=True), [1, 1], "stalled device", rank, False, seed, program)

    with pytest.raises(AssertionError, match="a healthy node"):
        play()
