"""The child processes of a script, such as those of a DataLoader, find the rank of their worker."""

import signal

import pytest
from surviving_jobs import SurvivingJob

from rallypoint.live.processes.network import isolated

SCRIPT = """
import json, multiprocessing, os, socket, time
from rallypoint.worker import rounds

NODE = os.environ["JOB_NODE"]
def say(what, rank=0, **details):
    with open("said", "a") as file:
        file.write(json.dumps(dict(what=what, node=NODE, rank=rank, **details)) + "\\n")

def read_place():
    return [int(os.getenv("RANK", 0)), int(os.getenv("WORLD_SIZE", 1))]

def ask_new_child():
    with context.Pool(1) as pool:
        return pool.apply(read_place)

def serve(is_listening):
    with socket.create_server(("127.0.0.1", 9000 + ord(NODE))):
        is_listening.send(True)
        time.sleep(1000)

if __name__ == "__main__":
    import torch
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
    shard = ask_new_child()
    reader, writer = context.Pipe()
    context.Process(target=serve, args=[writer], daemon=True).start()
    reader.recv()
"""


def with_second_node(**parts):
    """A trains alone, and then with B."""
    job = SurvivingJob("rallypoint-etcd3", "1:2", "--max-restarts=0")
    job.write("train.py", SCRIPT.format(**parts))
    job.start("A")
    job.hears("reads")
    job.start("B")
    job.hears("reads", 3)
    return job


def list_places(job, node):
    return [line["place"] for line in job.said("reads", node=node)]


def replace_second_node(job):
    job.add_standby("C")
    job.send_signal("B", signal.SIGTERM)
    job.hears("reads", node="C")


@pytest.mark.slow
@pytest.mark.parametrize("method", START_METHODS)
@isolated(400)
def test_a_standby_keeps_its_model_and_its_idle_pool_which_gets_its_rank(method):
    job = with_second_node(method=method, before=KEEPS_POOL, place="pool.apply(read_place)")
    replace_second_node(job)
    assert (list_places(job, "C"), job.processes("C")) == ([[1, 2]], 1)


@pytest.mark.slow
@pytest.mark.parametrize("method", START_METHODS)
@isolated(400)
def test_a_standby_whose_child_has_found_no_rank_starts_anew_and_gets_its_port_again(method):
    job = with_second_node(method=method, before=SERVES_AND_ASKS, place="shard")
    replace_second_node(job)
    assert list_places(job, "C") == [[1, 2]]


@pytest.mark.ci
@isolated(400)
def test_a_kept_workers_fork_server_gives_new_children_the_present_round():
    job = with_second_node(method="forkserver", before="", place="ask_new_child()")
    assert (list_places(job, "A"), job.processes("A")) == ([[0, 1], [0, 2]], 1)
