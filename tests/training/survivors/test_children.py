"""The child processes of a script, such as those of a DataLoader, find the rank of their worker."""

import errno
import os
import resource
import signal

import pytest
from samples import slow_except
from surviving_jobs import SurvivingJob

from rallypoint.impl.agent.workers.first_round import FirstRound
from rallypoint.testing.processes.network import isolated

SCRIPT = """
import gc, json, multiprocessing, os, socket, subprocess, time
from rallypoint.worker import rounds

NODE = os.environ["JOB_NODE"]
def say(what, rank=0, **details):
    with open("said", "a") as file:
        file.write(json.dumps(dict(what=what, node=NODE, rank=rank, **details)) + "\\n")

def read_place():
    return [int(os.getenv("RANK", 0)), int(os.getenv("WORLD_SIZE", 1))]

def say_built_and_read_place():
    say("built")
    return read_place()

def create_group():
    import torch.distributed as dist
    read_place()
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    say("has group")

def require_place(*_):
    return [int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])]

def ask_new_child():
    with context.Pool(1) as pool:
        return pool.apply(read_place)

def serve(is_listening):
    with socket.create_server(("127.0.0.1", 9000 + ord(NODE))):
        is_listening.send(True)
        time.sleep(1000)

if __name__ == "__main__":
    gc.disable()  # Collections would take a fifth of the time of this import.
    import torch
    gc.freeze(), gc.enable()
    context = multiprocessing.get_context("{method}")
    {before}
    say("built")
    for round in rounds(dict(model=torch.nn.Linear(1, 1)), backend="gloo"):
        with round:
            with round.commit():
                pass
            say("reads", round.rank, place={place})
            for step in round.steps(10**9):
                with round.commit():
                    time.sleep(0.05)
"""
START_METHODS = ["fork", "spawn", "forkserver"]
KEEPS_POOL = """
    pool = context.Pool(1, id, [counter := context.Value("i")])
    next(iter(torch.utils.data.DataLoader(range(9), num_workers=1, multiprocessing_context=context)))
"""
SERVES_AND_ASKS = """
    reader, writer = context.Pipe()
    context.Process(target=serve, args=[writer], daemon=True).start()
    reader.recv()
    with context.Pool(1) as pool:
        shard = pool.apply(say_built_and_read_place)
    say("has shard", place=shard)
"""
NEEDS_RANK = {
    "pool": "context.Pool(1, require_place).apply(require_place)",
    "loader": "next(iter(torch.utils.data.DataLoader([0], num_workers=1, collate_fn=require_place)))",
    "program": "json.loads(subprocess.check_output(['sh', '-uc', 'echo [$RANK, $WORLD_SIZE]']))",
}


def with_second_node(**parts):
    """A trains alone, and then with B."""
    job = SurvivingJob("rallypoint-etcd3", "1:2", "--max-restarts=0")
    job.write("train.py", SCRIPT.format(**parts))
    job.start("A")
    job.hears("reads")
    job.start("B")
    job.hears("reads", 3)
    return job


def cut_first_round_short():
    """The kernel accepts only a part of that file, as it may on a full disk."""
    publish, limits = FirstRound.publish, resource.getrlimit(resource.RLIMIT_FSIZE)

    def publish_with_limit(*arguments):
        resource.setrlimit(resource.RLIMIT_FSIZE, (40, limits[1]))
        try:
            publish(*arguments)
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    FirstRound.publish = publish_with_limit


def list_places(job, node):
    return [line["place"] for line in job.said("reads", node=node)]


def replace_second_node(job, **standby_options):
    job.add_standby("C", **standby_options)
    job.send_signal("B", signal.SIGTERM)
    job.hears("reads", node="C")


@pytest.mark.ci
@pytest.mark.parametrize("method", slow_except(START_METHODS, "fork"))
@isolated(400)
def test_a_standby_keeps_its_model_and_its_idle_pool_which_gets_its_rank(method):
    job = with_second_node(method=method, before=KEEPS_POOL, place="pool.apply(read_place)")
    replace_second_node(job)
    assert (list_places(job, "C"), job.processes("C")) == ([[1, 2]], 1)


@pytest.mark.slow
@pytest.mark.parametrize("method", START_METHODS)
@isolated(400)
def test_a_standby_whose_child_waits_for_its_rank_finishes_that_work_and_starts_anew_with_its_port(method):
    job = with_second_node(method=method, before=SERVES_AND_ASKS, place="shard")
    replace_second_node(job)
    assert [line["place"] for line in job.said("has shard", node="C")] == [[1, 2], [1, 2]]
    assert list_places(job, "C") == [[1, 2]]


@pytest.mark.ci
@isolated(400)
def test_a_standby_that_cannot_write_the_round_for_its_children_starts_anew_without_a_failure():
    job = with_second_node(method="fork", before=SERVES_AND_ASKS, place="shard")
    replace_second_node(job, prepare=cut_first_round_short)
    assert list_places(job, "C") == [[1, 2]]
    assert os.strerror(errno.EFBIG) in job.log("C")


@pytest.mark.slow
@isolated(400)
def test_a_child_with_a_rank_gets_a_process_group_only_after_a_new_start():
    before = "say('starts'); context.Pool(1, create_group).apply(int)"
    job = with_second_node(method="fork", before=before, place="read_place()")
    assert (len(job.said("starts", node="B")), len(job.said("has group", node="B"))) == (2, 1)


@pytest.mark.ci
@pytest.mark.parametrize(
    "child", [pytest.param(child, marks=() if child == "loader" else pytest.mark.slow) for child in NEEDS_RANK]
)
@isolated(400)
def test_a_node_joins_without_a_failure_although_a_child_cannot_run_without_its_rank(child):
    job = with_second_node(method="fork", before=f"shard = {NEEDS_RANK[child]}", place="shard")
    assert (list_places(job, "B"), job.processes("A")) == ([[1, 2]], 1)


@pytest.mark.ci
@isolated(400)
def test_a_kept_workers_fork_server_gives_new_children_the_present_round():
    job = with_second_node(method="forkserver", before="", place="ask_new_child()")
    assert (list_places(job, "A"), job.processes("A")) == ([[0, 1], [0, 2]], 1)
