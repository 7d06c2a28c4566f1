"""A worker that has waited for its round saves nothing before it has that round's state."""

import os
import re
import signal

import pytest
from samples import slow_except
from surviving_jobs import KILL_WORKER, RAISE, SurvivingJob, is_alive, undisturbed_weights

from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.network import isolated

ETCD = "rallypoint-etcd3"
SAVES_ON_SIGNAL = "signal.signal(signal.SIGTERM, lambda *_: (say('saved'), os._exit(1)))"
SAVES_ON_REQUEST = "signal.signal(signal.SIGUSR1, lambda *_: say('saved', step=round.step, weights=weights_of(model)))"
SAVES_AT_EXIT = "import atexit; atexit.register(say, 'saved')"


def signal_worker(job, node):
    """Slurm and systemd signal each process of a job, and not only its agent."""
    pid = job.said("built", node=node)[-1]["pid"]
    os.kill(pid, signal.SIGTERM)
    job.until(lambda: not is_alive(pid))


def lose_peer(job, node):
    """Wait until A waits for its next round."""
    known = len(job.log("A"))
    job.kill(node)
    job.until(lambda: "rallypoint: waiting" in job.log("A")[known:].partition("keeping rank")[2])


def with_kept_worker(before):
    job = SurvivingJob(C10D, "2", before=before)
    job.start("A")
    job.start("B")
    job.trains("AB")
    lose_peer(job, "B")
    return job


def with_standby(before, *options):
    job = SurvivingJob(ETCD, "2", *options, before=before)
    job.start("A")
    job.start("B")
    job.trains("AB")
    job.add_standby("C")
    return job


@pytest.mark.slow
@isolated(400)
def test_the_handlers_of_a_kept_worker_and_of_a_standby_work_in_their_round():
    job = with_standby(SAVES_ON_SIGNAL, "--shutdown-timeout=20")
    job.goes_on("AC", lambda: job.kill("B"))
    assert [job.processes(node) for node in "AC"] == [1, 1]
    job.send_signal("A", signal.SIGTERM)
    job.hears("saved", 2)
    assert {line["node"] for line in job.said("saved")} == {"A", "C"}


@pytest.mark.ci
@isolated(400)
def test_a_standby_saves_on_a_signal_neither_while_it_waits_nor_during_the_hand_over():
    job = with_standby(SAVES_ON_SIGNAL)
    signal_worker(job, "C")
    job.order("C", "copy", "os.kill(os.getpid(), signal.SIGTERM), time.sleep(100)")
    job.goes_on("AC", lambda: job.kill("B"))
    assert job.said("obeys", node="C")
    assert not job.said("saved")
    job.finishes("AC")


@pytest.mark.ci
@isolated(400)
def test_a_standby_whose_hand_over_fails_reports_its_error_and_does_not_save():
    job = with_standby(SAVES_AT_EXIT)
    job.order("C", "copy", RAISE)
    job.goes_on("AC", lambda: job.kill("B"))
    assert not job.said("saved")
    # The sender can notice the failure before this worker has exited. The cause then has no exit code.
    cause = r"a worker failed on 127.0.0.3 \(restart 1 of 9\): rank 1, (exit code 1, )?ValueError"
    assert re.search(cause, job.log("C")), job.logs()
    assert "Traceback" in job.log("C")
    assert "a fault of the test" in job.log("C")
    assert "a fault of the test" not in job.log("A")
    job.finishes("AC")


@pytest.mark.slow
@isolated(400)
def test_a_standby_does_not_save_when_the_job_fails_during_its_hand_over():
    job = with_standby(SAVES_AT_EXIT, "--max-restarts=0")
    job.order("A", "copy", KILL_WORKER)
    job.send_signal("B", signal.SIGTERM)
    job.ends(A=1, C=1)
    assert not job.said("saved", node="C")


@pytest.mark.ci
@isolated(400)
def test_a_request_to_save_lapses_on_a_waiting_standby_and_is_served_with_the_jobs_state_after_a_hand_over():
    """The early request has another signal, because two equal ones would be served as one."""
    job = with_standby(f"{SAVES_ON_REQUEST}\n{SAVES_ON_REQUEST.replace('USR1', 'USR2')}", "--max-restarts=0")
    os.kill(job.said("built", node="C")[0]["pid"], signal.SIGUSR2)
    for node in "AC":
        job.order(node, "copy", "os.kill(os.getpid(), signal.SIGUSR1)")
    workers = job.goes_on("AC", lambda: job.send_signal("B", signal.SIGTERM))
    job.finishes("AC")
    assert job.processes("C") == 1
    step = workers[0]["step"]  # A already has the state, so only C holds its handler back.
    assert [(line["node"], line["step"]) for line in job.said("saved")] == [("A", step), ("C", step + 1)]
    for line in job.said("saved"):
        assert line["weights"] == pytest.approx(undisturbed_weights(line["step"]), rel=0, abs=1e-12)


@pytest.mark.ci
@isolated(400)
def test_between_two_rounds_a_kept_worker_delays_a_request_to_save_and_ends_on_a_signal_without_saving():
    job = with_kept_worker(f"{SAVES_ON_REQUEST}\n{SAVES_ON_SIGNAL}")
    os.kill(job.said("built", node="A")[0]["pid"], signal.SIGUSR1)
    workers = job.goes_on("AC", lambda: job.start("C"))
    lose_peer(job, "C")
    signal_worker(job, "A")
    assert [(line["node"], line.get("step")) for line in job.said("saved")] == [("A", workers[0]["step"] + 1)]


ENDS_IN_ADVANCE = f"""
{SAVES_AT_EXIT}
if "RANK" not in list(os.environ):
    import concurrent.futures as futures, subprocess
    for executor in (executors := [futures.ProcessPoolExecutor(1), futures.ThreadPoolExecutor(1)]):
        executor.submit(time.sleep, 1000)
    say("built", helper=subprocess.Popen(["sleep", "1000"]).pid)
    while not os.path.exists("end"):
        time.sleep(0.1)
    ENDING
"""


@pytest.mark.ci
@pytest.mark.parametrize("ending", slow_except([RAISE, "sys.exit(0)"], "sys.exit(0)"), ids=["error", "exit"])
@pytest.mark.parametrize("has_round", slow_except([False, True], False), ids=["without a round", "in its round"])
@isolated(400)
def test_a_standby_that_ends_before_rounds_does_not_save_and_starts_anew_without_a_failure(has_round, ending):
    job = with_standby(ENDS_IN_ADVANCE.replace("ENDING", ending))
    helper = job.said("built", node="C")[0]["helper"]

    def end_and_replace():
        if has_round:
            job.kill("B")
            job.until(lambda: "rallypoint: round" in job.log("C").partition("rallypoint: waiting")[2])
        job.touch("end")
        job.until(lambda: not is_alive(helper))
        if not has_round:
            job.kill("B")

    job.goes_on("AC", end_and_replace)
    assert not job.said("saved")
    assert ("ValueError" in job.log("C")) == (ending == RAISE)
    assert "exit code" not in job.log("C")


FORKS_TWICE = f"""
{SAVES_ON_SIGNAL}
if not os.fork():
    signal.raise_signal(signal.SIGTERM)
os.wait()
if not (second := os.fork()):
    time.sleep(1000)
"""


@pytest.mark.slow
@isolated(400)
def test_the_forks_of_a_standby_run_its_handlers_only_once_it_has_the_state():
    job = with_standby(FORKS_TWICE)
    job.goes_on("AC", lambda: job.kill("B"))
    assert not job.said("saved", node="C")
    job.order("C", "step", "os.kill(second, signal.SIGTERM)")
    job.hears("saved", node="C")


@pytest.mark.slow
@isolated(400)
def test_a_former_standby_can_compile_code_that_reads_the_environment():
    job = with_standby("def scale(x): return x * int(os.getenv('SCALE', '2'))", "--max-restarts=0")
    job.order("C", "step", "torch.compile(scale, fullgraph=True, backend='eager')(torch.ones(1))")
    job.goes_on("AC", lambda: job.send_signal("B", signal.SIGTERM))
    job.finishes("AC")


NATIVE_HANDLER_AND_FORK = """
import faulthandler
signal.signal(signal.SIGUSR1, handler := lambda *_: say("handled"))
faulthandler.register(signal.SIGUSR1, open(f"stacks-{NODE}", "w"), chain=True)
if not os.fork():
    signal.raise_signal(signal.SIGUSR1)
    os._exit(0)
os.wait()
"""


@pytest.mark.slow
@isolated(400)
def test_a_standby_begins_its_round_with_the_handlers_that_it_has_installed():
    job = with_standby(NATIVE_HANDLER_AND_FORK)
    assert len(job.said("handled", node="C")) == 1  # That was its fork.
    job.goes_on("AC", lambda: job.kill("B"))
    job.order("C", "step", "assert signal.getsignal(signal.SIGUSR1) is handler; signal.raise_signal(signal.SIGUSR1)")
    job.hears("handled", 2, node="C")
    assert (job.path / "stacks-C").read_text().count("Current thread") == 2


OWN_GROUPS = {
    "env": "dist.init_process_group('gloo')",
    "tcp": "os.environ.update(TORCHELASTIC_USE_AGENT_STORE='False'); "
    "dist.init_process_group('gloo', 'tcp://127.0.0.1:29400', rank=0, world_size=1)",
    "file": "dist.init_process_group('gloo', f'file://{os.getcwd()}/{time.time_ns()}', rank=0, world_size=1)",
    "store": "dist.init_process_group('gloo', store=dist.HashStore(), rank=0, world_size=1)",
    "none": "shard = os.getenv('RANK')",
}
TRAINS_WITHOUT_ROUNDS = f"""
{SAVES_AT_EXIT}
signal.signal(signal.SIGTERM, lambda *_: sys.exit(dist.is_initialized() and dist.destroy_process_group()))
has_loaded = os.path.exists("checkpoint")
say("built")
OWN_GROUP
say("trains", has_loaded=has_loaded)
while True:
    time.sleep(0.1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("group", OWN_GROUPS)
@isolated(400)
def test_a_standby_that_trains_without_rounds_loads_the_last_checkpoint_and_saves_on_a_signal(group):
    job = SurvivingJob(ETCD, "1", before=TRAINS_WITHOUT_ROUNDS.replace("OWN_GROUP", OWN_GROUPS[group]))
    job.start("A")
    job.hears("trains")
    job.add_standby("B")
    job.touch("checkpoint")
    job.send_signal("A", signal.SIGTERM)
    job.hears("trains", node="B")
    assert job.said("trains", node="B")[0]["has_loaded"]
    job.send_signal("B", signal.SIGTERM)
    job.hears("saved", node="B")


@pytest.mark.slow
@isolated(400)
def test_a_thread_that_asks_for_the_rank_does_not_cost_a_standby_its_model():
    job = with_standby("import threading; threading.Thread(target=lambda: say('read', it=os.environ['RANK'])).start()")
    job.goes_on("AC", lambda: job.kill("B"))
    (line,) = job.hears("read", node="C")
    assert (int(line["it"]), job.processes("C")) == (line["rank"], 1)


@pytest.mark.ci
@isolated(400)
def test_a_former_standby_that_leaves_the_loop_after_a_broken_round_fails_and_does_not_save():
    job = SurvivingJob(ETCD, "2", before=SAVES_AT_EXIT)
    job.write(
        "train.py", (job.path / "train.py").read_text().replace('say("done"', '    if NODE == "C": break\nsay("done"')
    )
    job.start("A")
    job.start("B")
    job.trains("AB")
    job.add_standby("C")
    job.goes_on("AC", lambda: job.kill("B"))
    job.order("A", "step", KILL_WORKER)
    job.says("C", "failed with exit code 1")
    assert "its training is not finished" in job.log("C")
    assert not job.said("saved")


ENDS_ON_ALARM = f"""
import threading
{SAVES_AT_EXIT}
signal.signal(signal.SIGALRM, lambda *_: sys.exit(0))
signal.signal(signal.SIGVTALRM, lambda *_: threading.active_count() > 1 and say("is in rounds"))
"""


@pytest.mark.slow
@pytest.mark.parametrize(("create_job", "node"), [(with_standby, "C"), (with_kept_worker, "A")])
@isolated(400)
def test_a_waiting_worker_does_not_save_when_its_own_time_limit_ends_it(create_job, node):
    job = create_job(ENDS_ON_ALARM)
    pid = job.said("built", node=node)[0]["pid"]
    if node == "C":
        job.until(lambda: os.kill(pid, signal.SIGVTALRM) or job.said("is in rounds"))
    os.kill(pid, signal.SIGALRM)
    job.until(lambda: not is_alive(pid))
    assert not job.said("saved")


HOLDS_PORT_AND_MEMORY = """
import multiprocessing.shared_memory, socket
metrics = socket.create_server(("127.0.0.1", 9000 + ord(NODE)))
pool = multiprocessing.get_context("fork").Pool(4)
if NODE == "C":
    cache = multiprocessing.shared_memory.SharedMemory(os.path.basename(os.getcwd()), create=True, size=1)
next(batches := iter(torch.utils.data.DataLoader(range(9), num_workers=1)))
say("built")
os.environ["RANK"]
"""


@pytest.mark.slow
@isolated(400)
def test_a_standby_that_starts_anew_gets_its_port_and_its_shared_memory_again():
    job = with_standby(HOLDS_PORT_AND_MEMORY, "--max-restarts=0")
    job.goes_on("AC", lambda: job.send_signal("B", signal.SIGTERM))
    job.finishes("AC")
