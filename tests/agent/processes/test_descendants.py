"""What becomes of the processes that a worker has started, and of those that only look like them."""

import io
import os
import resource
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest
from driver_contracts.scripts import WRAPPER
from scripts import ScriptJob, needs_option
from test_processes import is_alive
from test_stopping import kill_agent_and_leave_workers

from rallypoint.impl.agent.workers import guard
from rallypoint.impl.agent.workers.fencing import Guard
from rallypoint.impl.agent.workers.guard import RLIMIT_LOCKS
from rallypoint.impl.agent.workers.hooks import startup_path
from rallypoint.impl.agent.workers.processes import WorkerProcesses
from rallypoint.model.agent.workers import saves
from rallypoint.testing.agent.jobs.torchrun_job import C10D
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci
LOAD_TORCH = "import mmap; file = open('libtorch.so', 'a+b'); file.truncate(1); library = mmap.mmap(file.fileno(), 1)"
"""This looks like an import of torch from outside, and takes no time."""


@pytest.mark.parametrize("event", ["the worker dies", "a node joins"])
@isolated(120)
def test_a_fork_runs_an_inherited_handler_only_where_it_would_under_torchrun(event):
    script = """
        if ROUND > 1:
            say("restarted"), sys.exit()
        worker = os.getpid()
        signal.signal(signal.SIGTERM, lambda *_: (say("saved", is_stale=os.getpid() != worker), os._exit(1)))
        if not os.fork():
            say("forked"), time.sleep(100)
        wait_for("fail")
        os._exit(1)
    """
    job = ScriptJob(C10D, "1:2", "--max-restarts=1").runs(script, "A", conf="last_call_timeout=1")
    forks = job.hears("forked")
    job.start("B") if event == "a node joins" else job.touch("fail")
    job.hears("restarted")
    assert len(job.said("saved", is_stale=True)) == (event == "a node joins")
    assert not any(os.path.exists(f"/proc/{fork['pid']}") for fork in forks)
    assert "--shutdown-timeout" not in job.log("A")


@isolated(120)
def test_a_restart_waits_for_an_upload_that_awaits_the_end_of_its_worker_but_not_for_a_log():
    script = """
        if ROUND == 1:
            worker = os.getpid()
            os.system("while sleep 1; do date; done >> usage.log &")
            if not os.fork():
                with open("upload", "wb", buffering=0) as file:
                    while os.path.exists(f"/proc/{worker}") or file.tell() < 25:
                        file.write(b"x"), time.sleep(0.2)
                say("uploaded")
        sys.exit(ROUND == 1)
    """
    os.environ["TORCH_ELASTIC_SHUTDOWN_TIMEOUT"] = "900"  # No share of it passes during the test.
    job = ScriptJob(C10D, "1", "--max-restarts=1").runs(script, "A")
    job.ends(A=0)
    assert job.said("uploaded")


@isolated(120)
def test_a_node_that_leaves_ends_a_fork_but_no_upload_that_ignores_its_signal_or_that_its_handler_has_started():
    script = """
        import subprocess
        if RANK == 0:
            say("hosting"), time.sleep(100)
        def upload(*_):
            say("uploading", pid=subprocess.Popen(["/bin/sleep", "100"]).pid), os._exit(1)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        early, fork = subprocess.Popen(["/bin/sleep", "100"]), os.fork()
        fork or time.sleep(100)
        signal.signal(signal.SIGTERM, upload)
        say("started", fork=fork, upload=early.pid), time.sleep(100)
    """
    os.environ["TORCH_ELASTIC_SHUTDOWN_TIMEOUT"] = "5"
    job = ScriptJob(C10D, "1:2").runs(script, "A", conf="last_call_timeout=1")
    job.hears("hosting")
    job.start("B")
    (worker,) = job.hears("started")
    job.send_signal("B", signal.SIGTERM)
    job.until(lambda: "B" in job.exit_codes())
    (upload,) = job.said("uploading")
    assert list(map(is_alive, (worker["fork"], worker["upload"], upload["pid"]))) == [False, True, True]


@isolated(120)
def test_a_stop_waits_for_an_upload_from_memory_through_a_slow_connection():
    script = """
        import socket
        if ROUND == 1 and not os.fork():
            with socket.create_connection(("127.0.0.1", 9000)) as connection:
                connection.sendall(bytes(12 << 20))
            os._exit(0)
        sys.exit(ROUND == 1)
    """
    with socket.create_server(("127.0.0.1", 9000)) as server, ThreadPoolExecutor() as pool:

        def receive():
            with server.accept()[0] as connection:
                return sum(len(piece) for piece in iter(lambda: time.sleep(0.1) or connection.recv(1 << 17), b""))

        server.settimeout(60)
        received = pool.submit(receive)
        ScriptJob(C10D, "1", "--max-restarts=1").runs(script, "A").ends(A=0)
        assert received.result() == 12 << 20


@isolated(120)
def test_a_restart_ends_a_detached_trainer_and_leaves_uploads_and_a_submitted_job():
    script = """
        import socket, subprocess
        if ROUND > 1:
            say("restarted"), wait_for("finish"), sys.exit()
        store = socket.create_connection((os.environ["MASTER_ADDR"], os.environ["MASTER_PORT"]))
        trainer = subprocess.Popen(["/bin/sleep", "100"], stdin=store, env={}, start_new_session=True)
        uploads = [subprocess.Popen(["/bin/sleep", "100"], start_new_session=it).pid for it in (False, True)]
        say("started", trainer=trainer.pid, uploads=uploads, environment=dict(os.environ))
        wait_for("fail")
        sys.exit(1)
    """
    job = ScriptJob(C10D, "1", "--max-restarts=1").runs(
        script, "A", prepare=lambda: resource.setrlimit(RLIMIT_LOCKS, (1024, 1024))
    )
    (worker,) = job.hears("started")
    with subprocess.Popen(["sleep", "100"], env=worker["environment"]) as submitted:
        resource.prlimit(submitted.pid, RLIMIT_LOCKS, resource.prlimit(worker["pid"], RLIMIT_LOCKS))
        job.touch("fail")
        job.hears("restarted")
        alive = list(map(is_alive, (worker["trainer"], *worker["uploads"], submitted.pid)))
        submitted.kill()
    assert alive == [False, True, True, True]
    assert f"process {worker['trainer']} " in job.log("A")
    for pid in worker["uploads"]:  # Their agent reaps them, although their round is over.
        os.kill(pid, signal.SIGKILL)
    job.until(lambda: not any(os.path.exists(f"/proc/{pid}") for pid in worker["uploads"]))
    job.touch("finish")
    job.ends(A=0)


@isolated(120)
def test_a_restart_ends_a_detached_rank_that_is_not_connected_and_leaves_its_forked_upload():
    script = """
        if ROUND > 1:
            say("restarted"), wait_for("finish"), sys.exit()
        if not os.fork():
            import torch.distributed as dist
            os.setsid(), dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
            say("trainer") if os.fork() else (os.setsid(), say("upload"))
            wait_for("finish"), os._exit(0)
        wait_for("fail"), os._exit(1)
    """
    job = ScriptJob(C10D, "1", "--max-restarts=1").runs(script, "A")
    (trainer,), (upload,) = job.hears("trainer"), job.hears("upload")
    job.touch("fail")
    job.hears("restarted")
    assert (is_alive(trainer["pid"]), is_alive(upload["pid"])) == (False, True)
    job.touch("finish")
    job.ends(A=0)


@isolated(120)
def test_a_restart_ends_a_wrappers_trainer_that_has_no_hook_and_leaves_its_python_upload():
    script = f"""
        if ROUND > 1:
            say("restarted"), wait_for("finish"), sys.exit()
        if sys.argv[1] == "trainer":
            {LOAD_TORCH}
        say(sys.argv[1])
        sys.argv[1] == "preparation" or wait_for("finish")
    """
    job, run = ScriptJob(C10D, "1", "--max-restarts=1").runs(script, ""), f"{sys.executable} train.py"
    first_round = f"{run} preparation; PYTHONPATH= timeout 100 {run} trainer & setsid {run} upload &"
    job.command = [
        "sh",
        "-c",
        f"[ -e fail ] && exec {run}; {first_round} until [ -e fail ]; do sleep 0.1; done; exit 1",
    ]
    job.start("A")
    (trainer,), (upload,) = job.hears("trainer"), job.hears("upload")
    job.touch("fail")
    job.hears("restarted")
    assert (is_alive(trainer["pid"]), is_alive(upload["pid"])) == (False, True)
    job.touch("finish")
    job.ends(A=0)


@needs_option("--shutdown-timeout")
@pytest.mark.parametrize("event", ["a restart", "a relaunch"])
@isolated(120)
def test_a_trainer_that_its_wrapper_has_started_again_ends_and_the_wrappers_upload_stays(event):
    script = """
        if sys.argv[1] == "trainer" and not os.path.exists("crash"):
            say("first try"), wait_for("crash"), sys.exit(1)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        say(sys.argv[1]), wait_for("finish")
    """
    job = ScriptJob(C10D, "1", "--max-restarts=1", "--shutdown-timeout=1").runs(script, "")
    run = f"{sys.executable} train.py"
    retries = f"until [ -e go ]; do sleep 0.1; done; until {run} trainer; do sleep 0.1; done"
    job.command = ["sh", "-c", f"[ -e go ] && exec {run} successor; setsid {run} upload & {retries}"]
    job.start("A", "--rdzv-id=none")
    (upload,) = job.hears("upload")
    job.touch("go")
    (first,) = job.hears("first try")
    wrapper = guard.read_process(first["pid"]).parent
    if event == "a relaunch":
        kill_agent_and_leave_workers(job, "A", first["pid"])
    job.touch("crash")
    (trainer,) = job.hears("trainer")
    if event == "a relaunch":
        job.start("A2", "--rdzv-id=none", prepare=lambda: setattr(saves, "ORPHAN_PAUSE_S", 0))
    else:
        os.kill(wrapper, signal.SIGTERM)
    job.hears("successor")
    assert list(map(is_alive, (wrapper, trainer["pid"], upload["pid"]))) == [False, False, True]


@isolated(120)
def test_of_a_killed_workers_python_programs_only_one_with_torch_ends_and_a_successful_workers_all_stay():
    script = f"""
        import subprocess
        def start(code):
            command = [sys.executable, "-S", "-c", code + "; import time; print(flush=True); time.sleep(100)"]
            (child := subprocess.Popen(command, stdout=subprocess.PIPE)).stdout.readline()
            return child.pid
        say("started", children=[start({LOAD_TORCH!r}), start("pass")]), wait_for("finish")
    """
    job = ScriptJob(C10D, "1", "--max-restarts=1").runs(script, "A")
    (first,) = job.hears("started")
    os.kill(first["pid"], signal.SIGKILL)
    (second,) = job.hears("started", round=2)
    job.touch("finish")
    job.ends(A=0)
    assert list(map(is_alive, first["children"] + second["children"])) == [False, True, True, True]


@isolated(120)
def test_a_restart_ends_the_server_of_a_worker_that_has_failed_second_as_torchrun_does():
    script = """
        import subprocess
        if ROUND > 1:
            say("restarted"), wait_for("finish"), sys.exit()
        say("started", child=subprocess.Popen(["/bin/sleep", "100"]).pid)
        if RANK:
            wait_for("exit"), os._exit(1)
        import torch.distributed
        try:
            raise RuntimeError("[gloo] Connection closed by peer")
        except RuntimeError:
            say("cleans up"), wait_for("stopping")
            raise
    """
    job = ScriptJob(C10D, "1", "--nproc-per-node=2", "--max-restarts=1").runs(script, "A")
    children = {worker["rank"]: worker["child"] for worker in job.hears("started", 2)}
    job.hears("cleans up")
    job.touch("exit")
    job.says("A", "exit code 1")
    job.touch("stopping")
    job.hears("restarted", 2)
    assert (is_alive(children[0]), is_alive(children[1])) == (False, True)
    job.touch("finish")
    job.ends(A=0)


@isolated(120)
def test_a_worker_that_waits_for_its_fork_and_its_daemon_still_saves():
    script = """
        warned = []
        signal.signal(signal.SIGTERM, lambda *_: warned.append(1))
        daemon = int(os.popen("setsid sleep 100 >/dev/null & echo $!").read())
        child = os.fork()
        say("started")
        while not warned:
            time.sleep(0.05)
        os.waitpid(child, 0), os.kill(daemon, signal.SIGKILL)
        while os.path.exists(f"/proc/{daemon}"):
            time.sleep(0.05)
        say("saved")
    """
    job = ScriptJob(C10D, "1").runs(script, "A")
    job.hears("started", 2)
    job.send_signal("A", signal.SIGTERM)
    job.ends(A=1)
    assert job.said("saved")


def test_of_wrapped_workers_only_the_children_of_their_handlers_count_as_signalled():
    script = """if True:
        import os, signal, time
        def start_child(*_):
            print(os.posix_spawnp("sleep", ["sleep", "100"], os.environ, setsid=True), flush=True)
        signal.signal(signal.SIGTERM, start_child)
        start_child()
        time.sleep(100)
    """
    command = ["sh", "-c", '"$0" -S -c "$1"; true', sys.executable, script]
    with ExitStack() as stack:
        processes = WorkerProcesses(stack.enter_context(closing(Guard())))
        start = partial(subprocess.Popen, command, stdout=subprocess.PIPE, start_new_session=True)
        workers = [stack.enter_context(start(env=os.environ | processes.environment(rank))) for rank in range(2)]
        stack.callback(processes.close)
        processes.watch({rank: worker.pid for rank, worker in enumerate(workers)}, {})
        daemons, helpers = [int(worker.stdout.readline()) for worker in workers], []
        for rank, worker in enumerate(workers):
            processes.send_signal(rank, signal.SIGTERM)
            helpers.append(int(worker.stdout.readline()))
        was_signalled = {leftover.pid: leftover.was_signalled for leftover in processes.list_leftovers()}
    assert [was_signalled[pid] for pid in daemons + helpers] == [False, False, True, True]


LOADS_UNDER_FORK_SERVER = """
import multiprocessing, os, signal, time
def load(connection):
    with open("/proc/self/comm", "w") as file:
        file.write("pt_data_worker")
    while True:
        connection.send(os.getppid()), connection.recv()
if __name__ == "__main__":
    stopped, (near, far) = [], multiprocessing.Pipe()
    signal.signal(signal.SIGTERM, lambda *_: stopped.append(1))
    multiprocessing.get_context("forkserver").Process(target=load, args=[far], daemon=True).start()
    print(near.recv(), flush=True)
    while not stopped:
        time.sleep(0.01)
    time.sleep(0.3), near.send(None), print(near.recv(), flush=True)
"""


def test_a_stop_leaves_a_data_loader_its_fork_server(tmp_path):
    """PyTorch's loader ends when its parent changes."""
    (tmp_path / "train.py").write_text(LOADS_UNDER_FORK_SERVER)
    command = [*WRAPPER, sys.executable, tmp_path / "train.py"]
    with ExitStack() as stack:
        processes = WorkerProcesses(stack.enter_context(closing(Guard())))
        options = {"env": os.environ | processes.environment(0), "stdout": subprocess.PIPE, "start_new_session": True}
        worker = stack.enter_context(subprocess.Popen(command, **options))
        stack.callback(processes.close)
        processes.watch({0: worker.pid}, {})
        parent = int(worker.stdout.readline())
        processes.send_signal(0, signal.SIGTERM)
        assert int(worker.stdout.readline()) == parent


def test_the_guard_finds_an_orphan_although_its_input_ends_before_its_agent_does():
    """A dying agent closes its files first, and from then on adopts no orphans. Here that moment lasts longer."""
    agent_script = """if True:
        import os, subprocess, sys, time
        arguments = [sys.executable, "-I", "-S", sys.argv[1], str(os.getpid()), "-1", ""]
        guard = subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        guard.stdin.write(b"round 7\\ndeadline 0\\n"), guard.stdin.flush(), guard.stdout.readline()
        guard.stdin.write(b"round 77\\n"), guard.stdin.flush()
        command = "setsid sleep 100 >/dev/null & echo $!"
        subprocess.run(["sh", "-c", command], env={**os.environ, "RALLYPOINT_GUARD": "77"})
        guard.stdin.close(), time.sleep(0.3)
    """
    orphan = int(subprocess.check_output([sys.executable, "-S", "-c", agent_script, guard.__file__]))
    deadline = time.monotonic() + 10
    while is_alive(orphan) and time.monotonic() < deadline:
        time.sleep(0.05)
    if has_survived := is_alive(orphan):
        os.kill(orphan, signal.SIGKILL)
    assert not has_survived


AGENT = """if True:
    import os, signal, subprocess, sys, time
    from rallypoint.impl.agent.workers.fencing import Guard
    from rallypoint.impl.agent.workers.processes import WorkerProcesses
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # The tests may run under nohup.
    processes = WorkerProcesses(guard := Guard())
    worker = subprocess.Popen(sys.argv[1:], env=os.environ | processes.environment(0), start_new_session=True)
    processes.watch({0: worker.pid}, {})
    exec(input())
    sys.stdin.read()
"""
SHARES_MEMORY = """if True:
    import os, time
    from multiprocessing import resource_tracker, shared_memory
    block = shared_memory.SharedMemory(create=True, size=1)
    if child := os.fork():
        print(block.name, os.getpid(), child, resource_tracker._resource_tracker._pid, flush=True)
    time.sleep(300)
"""
KILL_AGENT = "os.kill(os.getpid(), signal.SIGKILL)"
ENDS = {
    "the agent dies": KILL_AGENT,
    "the lifetime is over": "processes.kill_at(0)",
    "the stop times out": "processes.kill()",
    "the terminal is closed": "processes.send_signal(0, signal.SIGHUP)",
    "the guard dies, too": f"guard.close(); {KILL_AGENT}",
}


@pytest.mark.parametrize("end", ENDS)
def test_the_end_of_a_wrapped_worker_leaves_no_process_and_no_shared_memory(end):
    command = [sys.executable, "-c", AGENT, *WRAPPER, sys.executable, "-S", "-c", SHARES_MEMORY]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as agent:
        name, *pids = agent.stdout.readline().split()
        block = Path("/dev/shm", name)
        try:
            assert block.exists()
            print(ENDS[end], file=agent.stdin, flush=True)
            assert wait_until(lambda: not any(is_alive(int(pid)) for pid in pids), 60)
            assert end == "the guard dies, too" or not block.exists()
        finally:
            block.unlink(missing_ok=True)


SAYS = "import os, sys, time; os.write(1, f'{sys.argv[1]} {os.getpid()}\\n'.encode()); time.sleep(300)"


class WrappedWorker:
    """A shell script below a small agent. Each of its programs prints its name and its id."""

    def __init__(self, folder):
        self.folder, self.pids = folder, {}
        (folder / "plain.py").write_text(SAYS)
        (folder / "heavy.py").write_text(f"{LOAD_TORCH}; {SAYS}")

    def start(self, *lines):
        command = [sys.executable, "-c", AGENT, "sh", "-c", "\n".join(lines), sys.executable]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with (self.folder / "log").open("w") as log:
            self.agent = subprocess.Popen(command, cwd=self.folder, stderr=log, text=True, **pipes)

    def hear(self, count):
        self.pids |= {name: int(pid) for name, pid in (self.agent.stdout.readline().split() for _ in range(count))}

    def let_agent(self, act):
        print(f"processes.wait(0); {act}", file=self.agent.stdin, flush=True)

    def is_killed_but_for(self, *names):
        doomed, log = [pid for name, pid in self.pids.items() if name not in names], self.folder / "log"
        assert wait_until(lambda: all(f"killed process {pid} " in log.read_text() for pid in doomed), 60)
        assert wait_until(lambda: not any(map(is_alive, doomed)), 60)
        return all(is_alive(self.pids[name]) for name in names)

    def close(self):
        with self.agent:
            self.agent.kill()
            for pid in filter(is_alive, self.pids.values()):
                os.kill(pid, signal.SIGKILL)


HOOKED = f'PYTHONPATH={startup_path()} "$0"'


@pytest.mark.parametrize("end", ["the agent dies", "the lifetime is over"])
def test_the_guard_kills_and_logs_what_may_train_and_leaves_a_detached_upload(end, tmp_path):
    with closing(WrappedWorker(tmp_path)) as worker:
        worker.start(
            'echo worker $$; "$0" -S plain.py attached &',
            'setsid "$0" -S plain.py upload &',
            f"setsid env {HOOKED} plain.py script &",
            """setsid sh -c 'echo wrapper $$; setsid "$0" -S heavy.py trainer; sleep 300' "$0" & wait""",
        )
        worker.hear(6)
        worker.let_agent(ENDS[end])
        assert worker.is_killed_but_for("upload")


def test_the_guard_leaves_an_upload_that_has_begun_before_the_script(tmp_path):
    with closing(WrappedWorker(tmp_path)) as worker:
        worker.start(
            f"echo wrapper $$; setsid env {HOOKED} plain.py upload &",
            f"until [ -e go ]; do sleep 0.1; done; until {HOOKED} plain.py trainer; do sleep 1; done",
        )
        worker.hear(2)
        worker.let_agent("open('go', 'w').close(); exec(input())")
        worker.hear(1)
        worker.let_agent(KILL_AGENT)
        assert worker.is_killed_but_for("upload")


def test_the_guard_kills_a_detached_wrapper_between_two_tries_of_its_script(tmp_path):
    with closing(WrappedWorker(tmp_path)) as worker:
        worker.start(
            f"""setsid sh -c 'until {HOOKED} plain.py trainer; do echo wrapper $$; sleep 300; done' "$0" & wait"""
        )
        worker.hear(1)
        worker.let_agent(f"os.kill({worker.pids.pop('trainer')}, signal.SIGKILL); exec(input())")
        worker.hear(1)
        worker.let_agent(KILL_AGENT)
        assert worker.is_killed_but_for()


def test_workers_are_killed_without_a_read_of_their_memory(monkeypatch):
    """Such a read waits for a lock, which a worker that hangs in a device driver may hold forever."""
    opened = set()
    monkeypatch.setattr(guard, "open", lambda path, *_, **__: opened.add(path) or io.FileIO(path), raising=False)
    with subprocess.Popen(["sleep", "60"], start_new_session=True) as worker:
        guard.ProcessFamily(guard.create_token(), os.getpid()).kill([worker.pid])
    assert worker.returncode == -signal.SIGKILL
    assert {path for path in opened if path.startswith(f"/proc/{worker.pid}/")} == {f"/proc/{worker.pid}/stat"}


def test_a_killed_worker_leaves_no_shared_tensor():
    script = """if True:
        import time, torch
        torch.multiprocessing.set_sharing_strategy("file_system")
        storage = torch.ones(1).share_memory_().untyped_storage()
        print(storage._share_filename_cpu_()[1].decode(), flush=True)
        time.sleep(300)
    """
    command = [sys.executable, "-c", script]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as worker:
        block = Path("/dev/shm" + worker.stdout.readline().strip())
        try:
            was_loaded = block.is_file() and guard.has_loaded_torch(worker.pid)
            round = guard.Round(guard.create_token(), os.getpid())
            round.workers = [worker.pid]
            round.doom(b"the test is over")
            assert was_loaded
            assert wait_until(lambda: not block.exists(), 30)
        finally:
            block.unlink(missing_ok=True)
