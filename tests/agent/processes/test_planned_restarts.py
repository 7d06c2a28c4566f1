"""With real processes: a restart that waits for a checkpoint, and one that an exit code forbids."""

import signal
from functools import partial

import pytest
from scripts import ScriptJob

from rallypoint.live.jobs.cluster import C10D, use_release
from rallypoint.live.processes.child import wait_until
from rallypoint.live.processes.network import isolated

pytestmark = pytest.mark.ci
EXITS = """
    say("started")
    wait_for("fail" if os.environ["JOB_NODE"] == "B" else "finish")
    sys.exit(42)
"""


@isolated(300)
def test_a_newcomer_waits_for_a_checkpoint_on_another_node_but_not_for_a_log():
    script = """
        def write_until(name, path, data):
            with open(path, "wb", buffering=0) as file:
                say("writing")
                while not os.path.exists(name):
                    file.write(data), time.sleep(0.05)
        if (RANK, ROUND) == (1, 1):
            write_until("saved", "model.pt", bytes(64))
            say("saved")
        write_until("finish", f"progress-{RANK}.txt", b"one more step\\n")
    """
    job = ScriptJob(C10D, "2:3", conf="last_call_timeout=1").runs(script, "AB")
    job.hears("writing", 2)
    job.start("C")
    job.says("A", "a new node waits while workers on")
    assert not wait_until(lambda: "sent SIGTERM" in job.logs(), 3)
    job.touch("saved")
    job.hears("writing", 3, round=2)
    assert job.said("saved")


@pytest.mark.parametrize("old", "AB")
@isolated(300)
def test_a_job_with_a_node_of_ee20036_grows_and_passes_a_signal_on(last_release, old):
    script = """
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        say("started", size=int(os.environ["WORLD_SIZE"]))
        wait_for("finish")
    """
    job = ScriptJob(C10D, "2:3", conf="last_call_timeout=1").runs(script, "")
    for node in "AB":
        job.start(node, prepare=(lambda: use_release(last_release, C10D)) if node == old else None)
    job.hears("started", 2, size=2)
    job.start("C")
    job.hears("started", 3, size=3)
    job.send_signal("C", signal.SIGTERM)
    job.hears("started", 4, size=2)
    job.touch("finish")
    job.ends(A=0, B=0, C=1)
    assert "release ee20036" in job.log(old)
    assert "PyTorch's rules apply" not in job.log("A") + job.log("B")


@pytest.fixture(scope="module")
def last_release(unpack_release):
    return unpack_release("ee20036")


@pytest.fixture(scope="module", params=[None, "ee20036", "1e64590"], ids=["current", "shared record", "mixed round"])
def prepare_peer(request, unpack_release):
    return request.param and partial(use_release, unpack_release(request.param), C10D)


@isolated(300)
def test_a_fatal_exit_code_ends_the_job(prepare_peer):
    job = ScriptJob(C10D, "1:2", "--max-restarts=3").runs(EXITS, "A", prepare=prepare_peer)
    job.start("B", conf="fatal_exit_codes=42+43")
    job.hears("started", rank=1)
    job.touch("fail")
    job.ends(A=1, B=1)
    assert len(job.said("started", rank=1)) == 1
    assert "fatal_exit_codes forbids a restart" in job.log("B")
    assert "exitcode  : 42" in job.log("B")
