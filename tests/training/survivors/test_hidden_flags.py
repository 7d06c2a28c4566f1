"""An interrupted step can leave a flag in any object. No worker is kept into the resulting error twice."""

import gc
import os
import signal
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from forked_workers import ForkedJob, ask_for

from rallypoint.testing.processes.network import isolated
from rallypoint.worker import rounds

pytestmark = pytest.mark.ci
STEPS, FAULT_STEP = 5, 2


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def is_at(number, step, rank, round):
    return (int(os.environ["RALLYPOINT_ROUND"]), round.step, round.rank) == (number, step, rank)


def run(before_commit, after_commit=lambda round: None, *, has_state=True, build=dict):
    """Rank 1 is killed before a commit. Return the steps at which the rounds have begun, and the log."""

    def train():
        total = torch.zeros(1)
        for round in rounds({"total": total, **build()} if has_state else {}, backend="gloo"):
            with round:
                Path(f"round-{os.environ['RALLYPOINT_ROUND']}-{round.rank}").write_text(str(round.step))
                for _ in round.steps(STEPS):
                    dist.barrier()
                    before_commit(round)
                    if is_at(1, FAULT_STEP, 1, round):
                        os.kill(os.getpid(), signal.SIGKILL)
                    with round.commit():
                        total += 1
                    after_commit(round)
        assert total.item() == STEPS or not has_state

    has_succeeded, log = ForkedJob(train, 2).run(), Path("log").read_text()
    assert has_succeeded, log
    return [int(path.read_text()) for path in sorted(Path().glob("round-*-0"))], log


@pytest.mark.parametrize("has_state", [True, False])
@pytest.mark.parametrize("is_found_after_commit", [False, True])
@isolated(120)
def test_all_workers_are_replaced_if_a_kept_one_fails_in_its_first_step(has_state, is_found_after_commit):
    open_steps = []

    def begin(round):
        if open_steps and not is_found_after_commit:
            raise RuntimeError("the last step has not ended")
        open_steps.append(round.step)

    def end(round):
        if len(open_steps) > 1:
            raise RuntimeError("the last step has not ended")
        open_steps.clear()

    begins, log = run(begin, end, has_state=has_state)
    assert begins == [0, FAULT_STEP * has_state, 0], log
    assert "Traceback" in log
    assert log.count("starts anew") == 2


def lose_peer(round):
    if is_at(2, FAULT_STEP, 1, round):
        os.kill(os.getpid(), signal.SIGKILL)


def fail_after_losing_peer(round):
    if is_at(2, FAULT_STEP, 1, round):
        raise dist.DistNetworkError("a fault of the test")
    try:
        dist.barrier()
    except RuntimeError:
        return [][int(os.environ["RALLYPOINT_ROUND"])]


def fail_twice_after_losing_peer(round):
    if is_at(2, FAULT_STEP, 0, round):
        with ExitStack() as clean_up:
            clean_up.callback({}.pop, "loss")
            clean_up.callback([].pop)
            raise dist.DistNetworkError("a fault of the test")


def fail_in_new_worker(round):
    if is_at(2, FAULT_STEP, 1, round):
        raise ValueError("a fault of the test")


def fail_in_second_step(round):
    if is_at(2, FAULT_STEP + 1, 0, round):
        raise ValueError("a fault of the test")


@pytest.mark.parametrize(
    "fault", [lose_peer, fail_after_losing_peer, fail_twice_after_losing_peer, fail_in_new_worker, fail_in_second_step]
)
@isolated(120)
def test_any_other_second_fault_keeps_the_state(fault):
    begins, log = run(fault)
    assert begins == [0, FAULT_STEP, FAULT_STEP + (fault is fail_in_second_step)], log


@isolated(120)
def test_an_error_after_a_change_between_two_steps_keeps_the_state():
    def fail_after_join(round):
        if is_at(1, 0, 0, round):
            ask_for("join")
        if is_at(2, 1, 0, round):
            raise OSError("a fault of the test")

    begins, log = run(fail_after_join)
    assert begins == [0, 1, 1], log


@pytest.mark.parametrize("is_in_state", [True, False])
@isolated(120)
def test_a_scaler_that_has_unscaled_in_the_interrupted_step_is_kept(is_in_state):
    weight, built = torch.nn.Parameter(torch.ones(1)), {}
    optimizer = SimpleNamespace(param_groups=[{"params": [weight]}])  # One of torch would import its compiler.

    def build():
        built["scaler"] = torch.amp.GradScaler("cpu", growth_interval=1, growth_factor=1 + 1e-12)
        if is_in_state:
            gc.freeze()  # No search finds it now.
        return built if is_in_state else {}

    def unscale(round):
        built["scaler"].scale(weight.sum()).backward()
        built["scaler"].unscale_(optimizer)

    begins, log = run(unscale, lambda round: built["scaler"].update(), build=build)
    assert begins == [0, FAULT_STEP], log
