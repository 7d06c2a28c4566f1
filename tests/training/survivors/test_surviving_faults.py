"""With keep_workers, a real job loses no committed step, whatever happens to a node or to a worker."""

import math
import re
import signal
from functools import partial

import pytest
from surviving_jobs import HANG, KILL_NODE, KILL_WORKER, RAISE, SILENCE_NODE, SurvivingJob, is_alive

from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci
ETCD = "rallypoint-etcd3"


def started(backend, nnodes, nodes, *options, **more):
    """Node A has rank 0. Name only as many nodes as the job needs: one that misses the last call builds twice."""
    job = SurvivingJob(backend, nnodes, *options, **more)
    for rank, node in enumerate(dict.fromkeys(nodes)):
        job.start(node, conf=f"node_rank={rank}" if nnodes == "2" else "")
    job.trains(nodes)
    return job


@isolated(400)
def test_a_job_without_checkpoints_survives_the_kills_of_both_its_first_nodes():
    """The standby is a new interpreter, so it also imports torch in advance."""
    job = started(ETCD, "2", "AB")
    job.starts_cold = True
    job.add_standby("C")
    job.starts_cold = False
    job.goes_on("BC", lambda: job.kill("A"))
    job.goes_on("CD", lambda: (job.kill("B"), job.start("D")))
    job.finishes("CD")
    assert [job.processes(node) for node in "ABCD"] == [1, 1, 1, 1]


OWN_CONNECTION = """
import socket
server = socket.create_server(("127.0.0.1", 0))
def connect():
    global ends
    ends = socket.create_connection(server.getsockname()), server.accept()[0]
def talk():
    ends[0].sendall(b"!"), say("heard", text=ends[1].recv(1).decode())
"""


@isolated(400)
def test_a_silent_node_frees_the_survivor_and_breaks_no_other_connection():
    job = started(C10D, "2", "AB", before=OWN_CONNECTION, expects_silence=True)
    job.order("A", "step", "connect()")
    job.add_standby("C")
    job.hears("obeys")
    job.goes_on("AC", lambda: job.order("B", "vote", SILENCE_NODE))
    job.order("A", "step", "talk()")
    assert job.hears("heard")[0]["text"] == "!"
    job.kill("B")
    job.finishes("AC")
    assert job.processes("A") == 1


HELPER = """
if not (helper := os.fork()):
    time.sleep(1000), os._exit(0)
say("helps", helper=helper)
"""


@isolated(400)
def test_a_failed_worker_is_replaced_with_its_forks_while_its_neighbour_keeps_its_own():
    job = started(C10D, "1", "AA", "--nproc-per-node=2", "--log-dir=logs", "--redirects=1", before=HELPER)
    for failures, (place, fault) in enumerate([("step", RAISE), ("commit", KILL_WORKER)], 1):
        workers = job.goes_on("AA", partial(job.order, "A", place, fault))
        assert workers[0]["failures"] == failures
        assert job.processes("A") == 2 + failures
        living = {worker["pid"] for worker in workers}
        assert {line["pid"] for line in job.said("helps") if is_alive(line["helper"])} == living
    job.order("A", "step", "print('in the third round')")
    job.hears("obeys", 3)
    job.finishes("A")
    assert "ValueError: a fault of the test" in job.log("A")
    assert [file.parts[-3] for file in job.path.glob("logs/**/stdout.log") if file.read_text()] == ["attempt_2"]


@isolated(400)
def test_a_worker_that_hangs_in_its_second_round_is_named_and_replaced():
    job = started(C10D, "2", "AB", conf="hang_timeout=4")
    job.goes_on("AB", lambda: job.order("A", "step", RAISE))
    job.hears("step", 2 * 10, round=job.last_round())
    job.goes_on("AB", lambda: job.order("B", "step", HANG))
    job.finishes("AB")
    assert "a worker hung on 127.0.0.2" in job.log("A"), job.logs()
    assert [job.processes(node) for node in "AB"] == [2, 2]


@isolated(400)
def test_a_worker_that_does_not_park_in_time_is_replaced():
    job = started(C10D, "2:3", "AB", "--shutdown-timeout=6")
    job.order("B", "step", HANG)
    job.hears("obeys")
    job.goes_on("ABC", lambda: job.start("C"))
    job.finishes("ABC")
    assert "sent SIGTERM to rank" in job.log("B")
    assert [job.processes(node) for node in "AB"] == [1, 2]


@isolated(400)
def test_nodes_join_and_leave_between_two_steps():
    job = started(ETCD, "1:3", "A", uses_ddp=True)
    job.goes_on("AB", lambda: job.start("B"))
    job.goes_on("ABC", lambda: job.start("C"))
    workers = job.goes_on("BC", lambda: job.send_signal("A", signal.SIGTERM))
    job.finishes("BC")
    assert workers[0]["failures"] == 0
    assert [job.processes(node) for node in "ABC"] == [1, 1, 1]
    assert not re.search("has left its round|has failed", "".join(map(job.log, "ABC")))


@pytest.mark.slow
@isolated(400)
def test_a_source_that_is_lost_during_the_copy_costs_no_step():
    job = SurvivingJob(ETCD, "3")
    for rank, node in enumerate("ABC"):
        job.start(node, conf=f"node_rank={rank}")
    job.trains("ABC")
    job.add_standby("D")
    job.order("A", "copy", KILL_NODE)
    job.order("C", "step", KILL_NODE)  # After a kill in the vote, the source alone might have committed a step.
    job.hears("obeys", place="copy")
    job.kill("C")
    job.goes_on("BDE", lambda: job.start("E"))
    job.kill("A")
    job.finishes("BDE")
    assert [job.processes(node) for node in "BDE"] == [1, 1, 1]


@isolated(400)
def test_a_node_that_returns_from_an_old_round_does_not_override_a_later_one():
    """The later round has begun without any state, and so has fewer steps."""
    job = started(ETCD, "1:2", "A", expects_silence=True)
    job.goes_on("AB", lambda: job.start("B"))
    job.hears("step", 50, node="A")
    job.goes_on("B", lambda: job.signal_node("A", signal.SIGSTOP))
    [fresh] = job.goes_on("B", lambda: job.order("B", "step", RAISE))
    job.order("B", "step", "sleep, time.sleep = time.sleep, lambda seconds: sleep(10 * seconds)")
    workers = job.goes_on("AB", lambda: job.signal_node("A", signal.SIGCONT))
    before = max(line["step"] for line in job.said("step", round=fresh["round"]))
    assert [worker["step"] for worker in workers] == [before, before]
    job.finishes("AB", repeats=math.inf)
    assert job.processes("A") == 1
