"""What ordinary scripts do is no less safe with keep_workers than without it."""

import signal
import sys
import textwrap

import pytest
import torch.distributed.checkpoint  # noqa: F401  Each worker that saves with it would import it.
from samples import slow_except
from surviving_jobs import SurvivingJob

from rallypoint.impl.training.rounds.member import UNFINISHED
from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci
TWO_WORKERS = "--nproc-per-node=2"
HEAD = """
import datetime, gc, json, os, signal, time
from rallypoint.worker import rounds
gc.disable()  # Collections would take a fifth of the time of this import.
import torch, torch.distributed as dist
gc.freeze(), gc.enable()

def say(what, rank=0, **details):
    with open("said", "a") as file:
        file.write(json.dumps(dict(what=what, node=os.environ["JOB_NODE"], rank=rank, **details)) + "\\n")

def fail_once(round):
    if round.rank == 1 and os.environ["RALLYPOINT_ROUND"] == "1":
        raise ValueError("a fault of the test")

model = torch.nn.Sequential(*(torch.nn.Linear(1, 1) for _ in range(8)))
state = dict(model=model)
"""


def create_job(script, nodes, *options, backend=C10D, conf=""):
    job = SurvivingJob(backend, nodes, *options, conf=conf)
    job.write("train.py", HEAD + textwrap.dedent(script))
    return job


@pytest.mark.parametrize("conf", slow_except(["", "hook=off"], ""))
@isolated(400)
def test_a_standby_that_looks_for_its_rank_before_rounds_gets_it(conf):
    script = """
    say("built")
    say("rank", rank=int(os.environ.get("RANK", -1)))
    for round in rounds(backend="gloo"):
        with round:
            say("begins")
            time.sleep(1000 * (os.environ["JOB_NODE"] == "A"))
    """
    job = create_job(script, "1", "--shutdown-timeout=3", backend="rallypoint-etcd3", conf=conf)
    job.start("A")
    job.hears("begins")
    job.add_standby("B")
    job.send_signal("A", signal.SIGTERM)
    job.ends(B=0)
    assert {line["rank"] for line in job.said("rank", node="B")} == {0}


@pytest.mark.slow
@isolated(400)
def test_the_timeout_of_the_process_group_limits_neither_a_build_nor_the_saving_of_the_result():
    script = """
    time.sleep(12 * (os.environ["RALLYPOINT_ROUND"] == "2"))
    for round in rounds(state, backend="gloo", timeout=datetime.timedelta(seconds=10)):
        with round:
            for _ in round.steps(1):
                with round.commit():  # With a state, rank 0 is kept, and waits for the build of the new rank 1.
                    pass
            fail_once(round)
            time.sleep(12 * (round.rank == 0 and os.environ["RALLYPOINT_ROUND"] == "2"))
    """
    job = create_job(script, "1", TWO_WORKERS, "--max-restarts=1")
    job.start("A")
    job.ends(A=0)


@pytest.mark.slow
@isolated(400)
def test_the_hand_over_does_not_end_the_start_up_for_hang_timeout():
    script = """
    for round in rounds(state, backend="gloo"):
        with round:
            time.sleep(8 * (round.rank == 0))
            dist.barrier()
    """
    job = create_job(script, "1", TWO_WORKERS, "--max-restarts=0", conf="hang_timeout=3")
    job.start("A")
    job.ends(A=0)


@pytest.mark.slow
@isolated(400)
def test_hang_timeout_watches_a_script_that_numbers_its_steps_itself_but_not_the_load_of_its_checkpoint():
    script = """
    for round in rounds(state, backend="gloo"):
        with round:
            for step in range(100, 200):
                with round.commit(step=step):
                    say("step", step=step)
                time.sleep({101: 8, 120: 1000}.get(step, 0.1) * (round.rank == 0))
    """
    job = create_job(script, "1", TWO_WORKERS, "--max-restarts=0", conf="hang_timeout=3")
    job.start("A")
    job.ends(A=1)
    assert "exceeds hang_timeout" in job.log("A")
    assert job.said("step", step=120)


@isolated(400)
def test_a_script_that_holds_its_loop_in_a_variable_and_leaves_it_too_early_does_not_succeed():
    script = """
    all_rounds = rounds(state, backend="gloo")
    with next(all_rounds):
        raise RuntimeError("gloo: Connection closed by peer")
    """
    job = create_job(script, "1", "--max-restarts=1")
    job.start("A")
    job.ends(A=1)
    assert UNFINISHED in job.log("A")


@isolated(400)
def test_a_script_without_a_state_gets_the_signal_on_which_it_saves():
    script = """
    signal.signal(signal.SIGTERM, lambda *_: (say("saved"), os._exit(1)))
    for round in rounds(backend="gloo"):
        with round:
            say("begins")
            for step in round.steps(10**9 * (round.world_size == 1)):
                with round.commit():
                    time.sleep(0.05)
    """
    job = create_job(script, "1:2")
    job.start("A")
    job.hears("begins")
    job.start("B")
    job.ends(A=0, B=0)
    assert job.said("saved", node="A")


@pytest.mark.slow
@isolated(400)
def test_a_worker_that_raises_the_error_of_an_earlier_round_again_is_replaced():
    """That is what the future of an asynchronous save does, if the script keeps it."""
    script = """
    error = RuntimeError("gloo: Connection closed by peer [127.0.0.1]:40072")
    pending = None
    for round in rounds(state, backend="gloo"):
        with round:
            with round.commit():  # A worker without a commit would start anew.
                pass
            if pending or os.environ["RALLYPOINT_ROUND"] == "1":
                raise (pending := error)
    """
    job = create_job(script, "1", "--max-restarts=2")
    job.start("A")
    job.ends(A=0)


@pytest.mark.slow
@isolated(400)
def test_a_worker_that_a_wrapper_has_started_is_not_kept():
    """The wrapper would still have the variables of the first round."""
    script = """
    for round in rounds(state, backend="gloo"):
        with round:
            fail_once(round)
    """
    job = create_job(script, "1", TWO_WORKERS)
    job.command = ["sh", "-c", f"{sys.executable} train.py && echo the wrapper ends in round $RALLYPOINT_ROUND"]
    job.start("A")
    job.ends(A=0)
    assert job.log("A").count("the wrapper ends in round 2") == 2
    assert "`exec`" in job.log("A")


@isolated(400)
def test_an_asynchronous_save_does_not_reach_into_the_next_round():
    script = """
    import threading, torch.distributed.checkpoint as dcp
    is_writing = threading.Event()
    class SlowWriter(dcp.FileSystemWriter):
        def write_data(self, *arguments):
            is_writing.set()
            time.sleep(5)
            say("written", round=os.environ["RALLYPOINT_ROUND"])
            return super().write_data(*arguments)

    for round in rounds(state, backend="gloo"):
        with round:
            with round.commit():  # A worker without a commit would start anew.
                pass
            if os.environ["RALLYPOINT_ROUND"] == "1":
                dcp.async_save(model.state_dict(), storage_writer=SlowWriter("checkpoint"))
                is_writing.wait()
                if round.rank == 1:
                    os.kill(os.getpid(), signal.SIGKILL)
            dist.barrier()
    """
    job = create_job(script, "1", TWO_WORKERS, "--max-restarts=1")
    job.start("A")
    job.ends(A=0)
    assert "keeping rank 0" in job.log("A")
    assert [line["round"] for line in job.said("written")] == ["1"]
