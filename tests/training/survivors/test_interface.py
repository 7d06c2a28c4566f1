"""``rounds`` in a single process without an agent, and the copy of a state."""

import argparse
import gc
import io
import os
import subprocess
import sys
import threading
import time
import weakref
from contextlib import redirect_stderr
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from rallypoint.impl.training.rounds.groups import Groups
from rallypoint.impl.training.rounds.mistakes import NO_SCHEDULER
from rallypoint.testing.processes.network import isolated
from rallypoint.worker import rounds

pytestmark = pytest.mark.ci


def alone(state=None):
    os.environ.update(RANK="0", WORLD_SIZE="1", MASTER_ADDR="127.0.0.1", MASTER_PORT="29500", GLOO_SOCKET_IFNAME="lo")
    return rounds(state, backend="gloo")


def test_importing_the_module_imports_no_torch():
    program = "import sys, rallypoint.worker; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], check=False, timeout=120).returncode == 0


@isolated(120)
def test_without_an_agent_there_is_one_round_which_can_resume_from_a_checkpoint():
    steps = []
    for round in alone({"model": torch.nn.Linear(1, 1)}):
        with round:
            assert (round.rank, round.world_size, round.step) == (0, 1, 0)
            with round.commit(step=7):
                pass
            for step in round.steps(10):
                with round.commit():
                    steps.append(step)
    assert (steps, round.step) == ([7, 8, 9], 10)
    assert not dist.is_initialized()


@isolated(120)
def test_the_end_of_the_loop_does_not_cut_an_asynchronous_save_short(tmp_path):
    import torch.distributed.checkpoint as dcp

    is_writing = threading.Event()

    class SlowWriter(dcp.FileSystemWriter):
        def write_data(self, *arguments):
            is_writing.set()
            time.sleep(1)
            return super().write_data(*arguments)

    for round in alone():
        with round:
            save = dcp.async_save({"weights": torch.ones(1)}, storage_writer=SlowWriter(tmp_path))
            is_writing.wait()
    assert save.exception() is None
    assert (tmp_path / ".metadata").exists()


@isolated(120)
def test_a_collection_of_garbage_does_not_block_a_worker_that_leaves_its_round():
    """CPython 3.11 holds a lock while it lists the frames of the threads, and needs it to free a thread's data."""
    for _ in range(8):
        threading.Thread(target=threading.Event().wait, daemon=True).start()
    groups = Groups()
    gc.callbacks.append(lambda *_: threading.local() and None)
    gc.set_threshold(1, 10**9)
    groups.destroy()
    assert gc.isenabled()


def forget_the_block(round):
    pass


def forget_the_commit(round):
    with round:
        for _ in round.steps(2):
            round.commit()


def commit_outside_the_block(round):
    with round.commit():
        pass


def go_on_after_a_broken_commit(round):
    with round:
        with pytest.raises(KeyError), round.commit():
            raise KeyError
        with round.commit():
            pass


def commit_twice(round):
    with round:
        for _ in round.steps(2):
            for _ in "discriminator", "generator":
                with round.commit():
                    pass


def destroy_the_group(round):
    with round:
        dist.destroy_process_group()


def call_it_again(round):
    next(alone())


def lose_a_peer(round):
    with round:
        raise RuntimeError("gloo: Connection closed by peer")


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (forget_the_block, "must be a block `with round:`"),
        (forget_the_commit, "step 0 has not committed"),
        (commit_outside_the_block, "belong inside the block"),
        (go_on_after_a_broken_commit, "may be half changed"),
        (commit_twice, "can commit only once"),
        (destroy_the_group, "leave that to rounds"),
        (call_it_again, "only once"),
        (lose_a_peer, "closed by peer"),
    ],
)
@isolated(120)
def test_a_mistake_in_the_loop_is_an_error(body, message):
    with pytest.raises(RuntimeError, match=message):
        list(map(body, alone()))


@isolated(120)
def test_a_wrapper_in_the_place_of_the_model_is_refused_at_the_first_commit():
    model = torch.nn.Linear(**vars(argparse.Namespace(in_features=1, out_features=1)))
    for round in alone({"model": model}):
        model = torch.nn.parallel.DistributedDataParallel(model)
        with round, pytest.raises(RuntimeError, match="a name of its own"), round.commit():
            pass


@isolated(120)
def test_the_loop_ends_only_when_a_late_thread_of_gloo_has_freed_the_last_vote(monkeypatch):
    """Otherwise a script that then frees its DistributedDataParallel deadlocks with that thread."""
    held, all_reduce = [], dist.all_reduce

    def reduce_and_free_late(tensor):
        all_reduce(tensor)
        held.append(tensor)
        threading.Timer(0.3, held.clear).start()

    monkeypatch.setattr(dist, "all_reduce", reduce_and_free_late)
    for round in alone():
        with round:
            pass
    assert not held


@isolated(120)
def test_a_wrapper_that_is_freed_after_the_loop_does_not_wait_for_the_threads_of_gloo():
    """It would hold the GIL meanwhile, which they may need."""
    import torch._dynamo  # A later import would keep the group in the defaults of some functions.

    for round in alone():
        with round:
            parallel = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    del parallel
    assert any("gloo" in name.read_text() for name in Path("/proc/self/task").glob("*/comm"))


@isolated(120)
def test_nothing_that_a_function_has_built_in_its_first_round_is_kept_alive():
    for round in alone():
        built = weakref.ref(parallel := Box())
        with round, round.commit():
            pass
    del parallel
    assert built() is None


@isolated(120)
def test_what_a_function_has_taken_from_locals_stays_as_it_was():
    def train(rate):
        config = locals()
        for round in alone():
            with round, round.commit():
                pass
        return config

    config = train(0.1)
    assert config["rate"] == 0.1
    assert "round" not in config


@pytest.mark.parametrize("is_forgotten", [False, True])
@isolated(120)
def test_a_scheduler_that_is_missing_from_the_state_gets_a_warning(is_forgotten):
    optimizer = torch.optim.SGD([torch.zeros(1)])
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    for round in alone({"optimizer": optimizer} | ({} if is_forgotten else {"scheduler": scheduler})):
        with round, redirect_stderr(io.StringIO()) as log, round.commit():
            pass
    assert (NO_SCHEDULER in log.getvalue()) == is_forgotten


@pytest.mark.parametrize(
    ("arguments", "options", "message"),
    [
        ([torch.nn.Identity()], {}, "must be a dictionary"),
        ([{"step": object()}], {}, "'step' needs the methods state_dict and load_state_dict"),
        ([], {"model": torch.nn.Identity()}, "pass the state as a dictionary"),
        ([], {"rank": 0}, "takes no rank"),
    ],
)
def test_a_wrong_argument_is_an_error(arguments, options, message):
    with pytest.raises(TypeError, match=message):
        next(rounds(*arguments, **options))


class Box:
    def __init__(self, content=None):
        self.content = content

    def state_dict(self):
        return self.content

    def load_state_dict(self, content):
        self.content = content


@isolated(120)
def test_a_sharded_state_is_refused_at_the_first_commit():
    from torch.distributed.tensor import distribute_tensor, init_device_mesh

    for round in alone({"model": (box := Box())}):
        box.content = distribute_tensor(torch.ones(2), init_device_mesh("cpu", (1,)))
        with round, pytest.raises(TypeError, match="is sharded"), round.commit():
            pass
