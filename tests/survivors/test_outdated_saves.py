"""A worker that has waited for its round saves nothing before it has that round's state."""

import os
import signal

import pytest
from surviving_jobs import KILL_WORKER, RAISE, SurvivingJob, is_alive

from rallypoint.live.jobs.cluster import C10D
from rallypoint.live.processes.network import isolated

ETCD = "rallypoint-etcd3"
SAVES_ON_SIGNAL = "signal.signal(signal.SIGTERM, lambda *_: (say('saved'), os._exit(1)))"
SAVES_AT_EXIT = "import atexit; atexit.register(say, 'saved')"


def signal_worker(job, node):
    """Slurm and systemd signal each process of a job, and not only its agent."""
    pid = job.said("built", node=node)[-1]["pid"]
    os.kill(pid, signal.SIGTERM)
    job.until(lambda: not is_alive(pid))


def with_standby(before, *options):
    job = SurvivingJob(ETCD, "2", *options, before=before)
    job.start("A")
    job.start("B")
    job.trains("AB")
    job.add_standby("C")
    return job


@pytest.mark.slow
@isolated(400)
def test_a_standby_does_not_save_on_a_signal_and_is_replaced():
    job = with_standby(SAVES_ON_SIGNAL)
    signal_worker(job, "C")
    assert not job.said("saved")
    job.goes_on("AC", lambda: job.kill("B"))
    job.finishes("AC")


@pytest.mark.ci
@isolated(400)
def test_a_kept_worker_does_not_save_on_a_signal_between_two_rounds():
    job = SurvivingJob(C10D, "2", before=SAVES_ON_SIGNAL)
    job.start("A")
    job.start("B")
    job.trains("AB")
    job.kill("B")
    job.says("A", "keeping rank")
    job.until(lambda: "rallypoint: waiting" in job.log("A").partition("keeping rank")[2])
    signal_worker(job, "A")
    assert not job.said("saved")


@pytest.mark.slow
@isolated(400)
def test_the_handlers_of_a_kept_worker_and_of_a_standby_work_in_their_round():
    job = with_standby(SAVES_ON_SIGNAL, "--shutdown-timeout=20")
    job.goes_on("AC", lambda: job.kill("B"))
    assert [job.processes(node) for node in "AC"] == [1, 1]
    job.send_signal("A", signal.SIGTERM)
    job.hears("saved", 2)
    assert {line["node"] for line in job.said("saved")} == {"A", "C"}


@pytest.mark.slow
@isolated(400)
def test_a_standby_does_not_save_on_a_signal_during_the_hand_over():
    job = with_standby(SAVES_ON_SIGNAL)
    job.order("C", "copy", "os.kill(os.getpid(), signal.SIGTERM), time.sleep(100)")
    job.goes_on("AC", lambda: job.kill("B"))
    assert job.said("obeys", node="C")
    assert not job.said("saved")
    job.finishes("AC")


@pytest.mark.slow
@isolated(400)
def test_a_standby_whose_hand_over_fails_reports_its_error_and_does_not_save():
    job = with_standby(SAVES_AT_EXIT)
    job.order("C", "copy", RAISE)
    job.goes_on("AC", lambda: job.kill("B"))
    assert not job.said("saved")
    assert "failed with exit code 1: ValueError: a fault of the test" in job.log("C")
    assert "Traceback" in job.log("C")
    job.finishes("AC")


@pytest.mark.slow
@isolated(400)
def test_a_standby_does_not_save_when_the_job_fails_during_its_hand_over():
    job = with_standby(SAVES_AT_EXIT, "--max-restarts=0")
    job.order("A", "copy", KILL_WORKER)
    job.send_signal("B", signal.SIGTERM)
    job.ends(A=1, C=1)
    assert not job.said("saved", node="C")


@pytest.mark.slow
@isolated(400)
def test_a_request_to_save_ends_no_worker_and_is_served_with_the_jobs_state():
    save = "signal.signal(signal.SIGUSR1, lambda *_: say('saved', weights=weights_of(model)))"
    job = with_standby(save, "--max-restarts=0")
    for node in "AC":
        job.order(node, "copy", "os.kill(os.getpid(), signal.SIGUSR1)")
    workers = job.goes_on("AC", lambda: job.send_signal("B", signal.SIGTERM))
    job.finishes("AC")
    assert [line["weights"] for line in job.said("saved")] == [line["weights"] for line in workers]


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


TRAINS_WITHOUT_ROUNDS = f"""
{SAVES_ON_SIGNAL}
say("built")
dist.init_process_group("gloo")
say("trains")
while True:
    time.sleep(0.1)
"""


@pytest.mark.slow
@isolated(400)
def test_a_standby_that_imports_rounds_but_trains_without_it_saves_on_a_signal():
    job = SurvivingJob(ETCD, "1", before=TRAINS_WITHOUT_ROUNDS)
    job.start("A")
    job.hears("trains")
    job.add_standby("B")
    job.send_signal("A", signal.SIGTERM)
    job.hears("trains", node="B")
    job.send_signal("B", signal.SIGTERM)
    job.hears("saved", node="B")
