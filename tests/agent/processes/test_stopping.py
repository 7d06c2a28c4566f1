"""Checkpoints, logs and the real error survive when workers stop."""

import logging
import os
import re
import signal
import socket
import subprocess
import sys
import time

import pytest
from scripts import ScriptJob, needs_option
from test_processes import is_alive
from torch.distributed.elastic.multiprocessing.api import MultiprocessContext
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.launcher.api import LaunchConfig, elastic_launch

from rallypoint.impl.agent.workers import guard, procfs, relaunch
from rallypoint.model.agent.workers import saves
from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci
WAITS = (
    "say('started', restarts=os.environ['TORCHELASTIC_RESTART_COUNT'], failures=os.environ['RALLYPOINT_FAILURE_COUNT'])"
)
WAITS += "\nprint('round', ROUND)\nwait_for('finish')"


@isolated(120)
def test_a_lost_node_counts_as_a_restart_and_deletes_no_log():
    job = ScriptJob(C10D, "1:2", "--log-dir=logs", "--redirects=3").runs(WAITS, "AB")
    job.hears("started", 2, restarts="0", failures="0")
    job.until(lambda: [file.read_text() for file in job.path.glob("logs/**/stdout.log")] == ["round 1\n"] * 2)
    job.kill("B")
    job.hears("started", restarts="1", failures="0")
    job.touch("finish")
    job.ends(A=0)
    logs = sorted(file.read_text() for file in job.path.glob("logs/**/stdout.log"))
    assert logs == ["round 1\n", "round 1\n", "round 2\n"]


@needs_option("--signals-to-handle")
@isolated(120)
def test_all_workers_get_the_signal_of_a_leaving_node_once_and_go_on_until_they_have_saved():
    script = """
        signal.signal(signal.SIGUSR1, lambda *_: (say("signalled"), wait_for("saved"), sys.exit()))
        say("started")
        wait_for("finish")
    """
    job = ScriptJob(C10D, "1:2", "--signals-to-handle=SIGTERM,SIGUSR1").runs(script, "AB")
    workers = job.hears("started", 2)
    job.send_signal("B", signal.SIGUSR1)
    job.hears("signalled", 2)
    job.says("B", "waiting up to 30 s for rank 1")
    assert all(is_alive(worker["pid"]) for worker in workers)
    job.touch("saved")
    job.ends(B=1)
    job.hears("started", round=2)
    assert sorted(line["rank"] for line in job.said("signalled")) == [0, 1]


@isolated(120)
def test_a_worker_that_has_raised_finishes_its_finally_block():
    script = """
        try:
            wait_for("finish" if ROUND > 1 else "fail" if RANK else "said")
            raise ConnectionResetError() if RANK else ValueError("sample 4711 is damaged")
        finally:
            if not RANK:
                say("flushing"), wait_for("flushed"), say("flushed")
    """
    job = ScriptJob(C10D, "2", "--max-restarts=1").runs(script, "AB")
    job.hears("flushing")
    job.touch("fail")
    job.says("A", "waiting up to 30 s for rank 0 to finish handling an exception")
    job.touch("flushed")
    job.hears("flushed")
    job.says("A", "rank 0 has failed with exit code 1: ValueError: sample 4711 is damaged")


@isolated(120)
def test_a_healthy_worker_finishes_after_the_job_has_failed():
    script = """
        if RANK:
            sys.exit(3)
        wait_for("evaluated"), say("saved")
    """
    job = ScriptJob(C10D, "2").runs(script, "AB")
    job.until(lambda: "no round follows" in job.logs())
    job.touch("evaluated")
    job.ends(A=1, B=1)
    assert job.said("saved")
    assert "sent SIGTERM" not in job.logs()


@pytest.mark.parametrize("is_alone", [False, True])
@isolated(120)
def test_only_a_worker_that_nobody_can_replace_outlives_its_agent(is_alone):
    job = ScriptJob(C10D, "1").runs('say("started"), wait_for("go"), say("saved")', "")
    job.start("A", "--rdzv-id=none" if is_alone else "--rdzv-id=job")
    (worker,) = job.hears("started")
    time.sleep(0.5)  # A quick worker can speak before its agent has turned to the guard.
    job.send_signal("A", signal.SIGKILL)
    assert wait_until(lambda: not is_alive(worker["pid"]), 2 if is_alone else 60) != is_alone
    job.touch("go")
    assert wait_until(lambda: not is_alive(worker["pid"]), 60)
    assert bool(job.said("saved")) == is_alone


@isolated(120)
def test_a_relaunch_lets_a_dead_agents_worker_save_and_then_stops_it():
    script = """
        if os.path.exists("shard-0"):
            say("relaunched", is_whole=os.path.exists("shard-2"), is_alone=os.path.exists("stopped")), sys.exit()
        signal.signal(signal.SIGTERM, lambda *_: (time.sleep(0.5), open("stopped", "w"), os._exit(1)))
        for number in range(3):
            open(f"shard-{number}", "wb").write(bytes(1 << 20))
            number or (say("saving"), wait_for("go"))
            time.sleep(2)
        time.sleep(999)
    """
    job = ScriptJob(C10D, "1").runs(script, "")
    job.command = ["sh", "-c", f"{sys.executable} train.py; exit $?"]
    job.start("A", "--rdzv-id=none")
    (worker,) = job.hears("saving")
    kill_agent_and_leave_workers(job, "A", worker["pid"])
    job.start("A2", "--rdzv-id=none")
    job.says("A2", "of a dead agent")
    job.touch("go")
    job.ends(A2=0)
    assert job.said("relaunched", is_whole=True, is_alone=True)


@isolated(120)
def test_a_relaunch_waits_for_a_marked_save_that_writes_nothing():
    script = """
        from rallypoint.worker import saving
        if os.path.exists("began"):
            say("relaunched", is_whole=os.path.exists("whole")), sys.exit()
        with saving():
            open("began", "w").close(), say("saving"), wait_for("go"), time.sleep(6), open("whole", "w").close()
    """
    job = ScriptJob(C10D, "1").runs(script, "")
    job.start("A", "--rdzv-id=none")
    (worker,) = job.hears("saving")
    kill_agent_and_leave_workers(job, "A", worker["pid"])
    job.start("A2", "--rdzv-id=none", prepare=lambda: setattr(saves, "ORPHAN_PAUSE_S", 1.5))
    job.says("A2", "of a dead agent")
    job.touch("go")
    job.ends(A2=0)
    assert job.said("relaunched", is_whole=True)


@isolated(120)
def test_a_relaunch_gives_a_dead_agents_worker_the_shutdown_timeout_of_the_environment():
    script = """
        if os.path.exists("began"):
            sys.exit()
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        open("began", "w").close(), say("training"), time.sleep(999)
    """

    def prepare():
        saves.ORPHAN_PAUSE_S, os.environ["TORCH_ELASTIC_SHUTDOWN_TIMEOUT"] = 0, "1"
        plan = relaunch.plan_stop_of_orphans
        relaunch.plan_stop_of_orphans = lambda seconds: plan(seconds) if seconds == 1 else sys.exit(3)

    job = ScriptJob(C10D, "1").runs(script, "")
    job.start("A", "--rdzv-id=none")
    (worker,) = job.hears("training")
    kill_agent_and_leave_workers(job, "A", worker["pid"])
    job.start("A2", "--rdzv-id=none", prepare=prepare)
    job.ends(A2=0)
    assert not is_alive(worker["pid"])


@isolated(120)
def test_an_upload_is_a_sign_of_a_save_and_the_workers_own_traffic_is_not():
    sender = "import socket; s = socket.create_connection(('127.0.0.1', PORT)); s.sendall(bytes(1 << 28))"
    with socket.create_server(("127.0.0.1", 0)) as server:
        code = sender.replace("PORT", str(server.getsockname()[1]))
        with subprocess.Popen([sys.executable, "-c", code]) as worker, server.accept()[0]:
            assert wait_until(lambda: relaunch._read_output([worker.pid])[1] > 1 << 16, 60)
            assert relaunch._read_output([os.getpid()])[1] == 0
            worker.kill()


@isolated(120)
def test_another_job_with_the_same_id_leaves_a_dead_agents_worker_alone():
    def launch(node, line="driver.py", devices="0"):
        """Launch as a program does that passes torchrun its options in code."""

        def prepare():
            sys.argv, os.environ["CUDA_VISIBLE_DEVICES"] = [line], devices

        job.launch(node, ["--rdzv-id=1"], prepare)

    script = """
        if os.environ["JOB_NODE"] == "A":
            say("started"), wait_for("go"), say("saved")
    """
    job = ScriptJob(C10D, "1").runs(script, "")
    launch("A")
    (worker,) = job.hears("started")
    kill_agent_and_leave_workers(job, "A", worker["pid"])
    launch("line", line="other.py")
    launch("devices", devices="1")
    job.command = ["true"]
    launch("program")
    job.ends(line=0, devices=0, program=0)
    assert "of a dead agent" not in job.logs()
    job.touch("go")
    job.hears("saved")


def kill_agent_and_leave_workers(job, node, script):
    def is_held():
        guards = (pid for pid in job.descendants(node) if guard.read_variable(pid, guard.OWNER_VARIABLE))
        return any(script in procfs.list_held_processes(pid) for pid in guards)

    job.until(is_held)
    job.kill_agent(node)


@needs_option("--signals-to-handle")
@isolated(120)
def test_a_program_that_outlives_its_wrapper_finishes_its_checkpoint():
    script = """
        signal.signal(signal.SIGUSR1, lambda *_: (wait_for("saved"), say("saved"), sys.exit()))
        say("started")
        wait_for("finish")
    """
    job = ScriptJob(C10D, "1", "--signals-to-handle=SIGUSR1").runs(script, "")
    job.command = ["sh", "-c", f"{sys.executable} train.py; echo done"]
    job.start("A")
    job.hears("started")
    job.send_signal("A", signal.SIGUSR1)
    job.until(lambda: re.search(r"waiting up to \d+ s for (?!rank)", job.log("A")))  # The wrapper has ended.
    job.touch("saved")
    job.ends(A=1)
    assert job.said("saved")


@isolated(120)
def test_the_error_is_logged_before_a_scheduler_can_cancel_the_node():
    script = """
        signal.signal(signal.SIGTERM, lambda *_: None)
        say("started")
        wait_for("fail" if RANK == 1 else "finish")
        raise ValueError("sample %d is damaged" % 4711)
    """
    job = ScriptJob(C10D, "1", "--nproc-per-node=2", "--redirects=3").runs(script, "A")
    job.hears("started", 2)
    job.touch("fail")
    job.says("A", "sent SIGTERM to rank 0")
    assert "rank 1 has failed with exit code 1: ValueError: sample 4711" in job.log("A")
    job.send_signal("A", signal.SIGTERM)
    job.touch("finish")
    job.ends(A=1)
    assert re.search(r"(?s)Root Cause.*rank +: 1 .*sample 4711", job.log("A"))


@isolated(120)
def test_the_root_cause_is_the_killed_worker_even_if_its_victim_ends_first():
    script = """
        say("started")
        wait_for("finish" if RANK else "fail")
        raise ConnectionResetError()
    """
    job = ScriptJob(C10D, "1", "--nproc-per-node=2").runs(script, "A")
    victim, killed = job.hears("started", 2)
    job.send_signal("A", signal.SIGSTOP)
    job.touch("fail")
    job.until(lambda: not is_alive(victim["pid"]))
    os.kill(killed["pid"], signal.SIGKILL)
    job.until(lambda: not is_alive(killed["pid"]))
    job.send_signal("A", signal.SIGCONT)
    job.ends(A=1)
    assert re.search(r"(?s)Root Cause.*rank +: 1 .*exitcode +: -9", job.log("A"))


@pytest.mark.parametrize("line", ["round 1: ", "is a standby"], ids=["member", "standby"])
@isolated(120)
def test_a_signal_that_logging_swallows_is_not_lost(line):
    def signal_while_logging():
        format_time, lines = logging.Formatter.formatTime, [line]

        def interrupted(formatter, record, *rest):
            if lines and line in record.getMessage():
                lines.clear()
                signal.raise_signal(signal.SIGTERM)
            return format_time(formatter, record, *rest)

        logging.Formatter.formatTime = interrupted

    job = ScriptJob(C10D, "2").runs(WAITS, "A")
    if "standby" in line:
        job.start("B")
        job.hears("started", 2)
    job.start("C", prepare=signal_while_logging)
    job.ends(C=1)
    assert "Logging error" in job.log("C")


@isolated(120)
def test_a_worker_that_trains_inside_an_except_block_gets_its_signal_at_once():
    script = """
        try:
            open("checkpoint")
        except FileNotFoundError:
            say("started"), wait_for("finish")
    """
    job = ScriptJob(C10D, "1:2").runs(script, "A", conf="last_call_timeout=1")
    job.hears("started")
    job.start("B")
    job.hears("started", 2, round=2)
    assert "to finish handling an exception" not in job.log("A")


@isolated(120)
def test_a_second_ctrl_c_kills_only_after_the_log_has_said_so():
    script = """
        signal.signal(signal.SIGINT, lambda *_: say("signalled"))
        say("started")
        wait_for("finish")
    """
    job = ScriptJob(C10D, "1").runs(script, "A")
    job.hears("started")
    job.send_signal("A", signal.SIGINT)
    job.says("A", "sent SIGINT")
    job.send_signal("A", signal.SIGINT)
    job.says("A", "Ctrl-C")
    job.send_signal("A", signal.SIGINT)
    job.says("A", "sent SIGKILL to rank 0")


@isolated(120)
def test_a_signal_that_was_ignored_at_the_start_stays_ignored():
    job = ScriptJob(C10D, "1").runs(WAITS, "A", prepare=lambda: signal.signal(signal.SIGHUP, signal.SIG_IGN))
    job.hears("started")
    job.send_signal("A", signal.SIGHUP)
    job.touch("finish")
    job.ends(A=0)


@pytest.mark.parametrize("text", ["", "[]"])
@isolated(120)
def test_a_broken_error_file_does_not_end_the_agent(text):
    script = f"""
        with open(os.environ["TORCHELASTIC_ERROR_FILE"], "w") as file:
            file.write({text!r})
        sys.exit(ROUND == 1)
    """
    ScriptJob(C10D, "1", "--max-restarts=1").runs(script, "A").ends(A=0)


@isolated(120)
def test_the_users_own_sitecustomize_and_pythonpath_stay():
    job = ScriptJob(C10D, "1")
    job.write("sitecustomize.py", "MARK = 1")
    script = "say('seen', mark=sys.modules['sitecustomize'].MARK, variable=os.environ['PYTHONPATH'], path=sys.path)"
    job.runs(script, "A", prepare=lambda: os.environ.update(PYTHONPATH=str(job.path)))
    (seen,) = job.hears("seen", mark=1, variable=str(job.path))
    assert not any("startup" in folder for folder in seen["path"])


def fail_or_clean_up(folder):
    try:
        if os.environ["RANK"] == "0":
            raise ConnectionResetError
        wait_until(lambda: (folder / "cleaning").exists() and (folder / "fail").exists(), 60)
        raise ValueError("sample 4711 is damaged")
    except ConnectionResetError:
        (folder / "cleaning").touch()
        time.sleep(3)
        (folder / "cleaned").touch()
        raise


def check_function_cleans_up(folder, start_method):
    config = LaunchConfig(1, 1, 2, rdzv_backend=C10D, max_restarts=0, start_method=start_method)
    with pytest.raises(ChildFailedError) as raised:
        elastic_launch(config, fail_or_clean_up)(folder)
    rank, failure = raised.value.get_first_failure()
    assert (rank, failure.message["message"]) == (1, "ValueError: sample 4711 is damaged")
    assert (folder / "cleaned").exists()


@isolated(240)
def test_a_function_is_stopped_with_the_same_care(tmp_path):
    (tmp_path / "fail").touch()
    check_function_cleans_up(tmp_path, "forkserver")


@isolated(120)
def test_a_function_cleans_up_even_if_pytorch_sees_the_failure_first(tmp_path, monkeypatch):
    poll = MultiprocessContext._poll

    def poll_after_failure(context):
        if not (tmp_path / "fail").exists():
            (tmp_path / "fail").touch()
            os.waitid(os.P_PID, context.pids()[1], os.WEXITED | os.WNOWAIT)
        return poll(context)

    monkeypatch.setattr(MultiprocessContext, "_poll", poll_after_failure)
    check_function_cleans_up(tmp_path, "fork")


def return_generator_or_wait():
    time.sleep(100 * (os.environ["RANK"] == "0"))
    return (number for number in range(3))


@isolated(120)
def test_the_log_shows_why_a_function_could_not_return_its_value(tmp_path):
    logging.getLogger(MultiprocessContext.__module__).addHandler(logging.FileHandler(tmp_path / "log"))
    config = LaunchConfig(1, 1, 2, rdzv_backend=C10D, max_restarts=0, start_method="fork")
    with pytest.raises(ChildFailedError):
        elastic_launch(config, return_generator_or_wait)()
    assert "cannot pickle 'generator'" in (tmp_path / "log").read_text()


@isolated(120)
def test_the_functions_that_the_hook_wraps_can_still_be_pickled():
    script = """
        import pickle
        assert pickle.loads(pickle.dumps([os.execv, os.execve])) == [os.execv, os.execve]
        assert os.execve in os.supports_fd
    """
    ScriptJob(C10D, "1").runs(script, "A").ends(A=0)
