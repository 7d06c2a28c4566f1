"""What the handler that a fork has inherited can do when its delay is over: it sets flags, and changes no file."""

import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from os import remove
from pathlib import Path

import pytest
import torch
from isolated_tests import in_own_process

from rallypoint.impl.workers.startup import rallypoint_forks
from rallypoint.impl.workers.startup.rallypoint_forks import DUE_SIGNAL, RELAY_BASE, shield_inherited_handlers
from rallypoint.live.processes.child import wait_until

FORK = multiprocessing.get_context("fork")


def replace_atomically(_):
    with tempfile.NamedTemporaryFile(dir="saves", delete=False) as file:
        torch.save(0, file)
        os.fsync(file.fileno())
    os.replace(file.name, "saves/last")


def save_in_thread(_):
    (thread := threading.Thread(target=torch.save, args=(0, "saves/last"))).start()
    thread.join()


DISCARDED = {
    "a thread": save_in_thread,
    "an import": lambda _: __import__("wave"),
    "open": lambda _: open("saves/last", "w").close(),
    "a new file": lambda _: Path("saves/step-0").write_text("stale"),
    "torch.save": lambda _: torch.save(0, "saves/last"),
    "a temporary file": replace_atomically,
    "rmtree": lambda _: shutil.rmtree("saves"),
    "a file that was open": lambda file: file.write(b"stale"),
    "a shell": lambda _: os.system("echo stale > saves/last"),
}
REFUSED = {
    "native code": lambda _: torch._C.PyTorchFileWriter("saves/last"),
    "an imported name": lambda _: remove("saves/last"),
}


def receive_delayed_signal():
    signal.raise_signal(RELAY_BASE + signal.SIGTERM)
    signal.raise_signal(DUE_SIGNAL)


def await_end_of_stop():
    signal.raise_signal(RELAY_BASE + signal.SIGTERM)
    Path("delayed").touch()
    time.sleep(60)


def install(handler):
    signal.signal(signal.SIGTERM, handler)
    os.register_at_fork(after_in_child=shield_inherited_handlers)


@pytest.mark.parametrize("way", DISCARDED | REFUSED)
@in_own_process
def test_it_changes_no_checkpoint_and_the_fork_can_write_afterwards(way):
    def work():
        try:
            receive_delayed_signal()
        finally:
            Path("result").write_text(f"{len(flags)} flags")

    flags = []
    Path("saves").mkdir()
    Path("saves/last").write_text("current")
    with open("saves/last", "r+b", buffering=0) as file:
        install(lambda *_: flags.append((DISCARDED | REFUSED)[way](file)))
        (fork := FORK.Process(target=work)).start()
        fork.join()
    assert {path.name: path.read_text() for path in Path("saves").iterdir()} == {"last": "current"}
    assert Path("result").read_text() == ("1 flags" if way in DISCARDED else "0 flags")


@pytest.mark.parametrize(
    ("handler", "program"),
    [
        ("sys.exit()", "try: start_fork()\nfinally: save()"),
        ("sys.exit()", "atexit.register(save); start_fork()"),
        ("None", "atexit.register(save); start_fork()"),
    ],
)
def test_a_bare_fork_does_not_save_on_its_way_out_of_the_script(handler, program, tmp_path):
    prelude = f"""if True:
        import atexit, os, signal, sys, rallypoint_forks
        os.register_at_fork(after_in_child=rallypoint_forks.shield_inherited_handlers)
        signal.signal(signal.SIGTERM, lambda *_: {handler})
        def save():
            print("saved", file=open({str(tmp_path / "saves")!r}, "a"), flush=True)
        def start_fork():
            if os.fork():
                return os.wait()
            signal.raise_signal({RELAY_BASE + signal.SIGTERM}), signal.raise_signal({DUE_SIGNAL}), sys.exit()
    """
    command = [sys.executable, "-S", "-c", f"{prelude}\n{program}"]
    output = subprocess.check_output(command, cwd=Path(rallypoint_forks.__file__).parent, stderr=subprocess.STDOUT)
    assert (tmp_path / "saves").read_text() == "saved\n"
    assert b"a handler of its own" in output


OVERWRITING = ("open", "torch.save", "a temporary file", "rmtree")


@pytest.mark.parametrize("way", OVERWRITING)
@pytest.mark.parametrize("writer", ["nobody", "the fork", "the script"])
@in_own_process
def test_its_flag_lets_the_fork_replace_any_file_but_one_that_the_script_has_written_since(way, writer):
    def work():
        signal.raise_signal(RELAY_BASE + signal.SIGTERM)
        if writer == "the fork":
            torch.save(1, "saves/last")
        turns.wait(), turns.wait()
        signal.raise_signal(DUE_SIGNAL)
        DISCARDED[way](None)

    last, turns = Path("saves/last"), FORK.Barrier(2, timeout=30)
    last.parent.mkdir()
    last.write_text("old")
    time.sleep(0.2)
    install(lambda *_: None)
    (fork := FORK.Process(target=work)).start()
    turns.wait()
    if writer == "the script":
        last.write_text("current")
    before = last.read_bytes()
    turns.wait()
    fork.join()
    assert (last.exists() and last.read_bytes() == before) == (writer == "the script") == bool(fork.exitcode)


@pytest.mark.parametrize("upload", [shutil.copy, lambda *paths: subprocess.run(["cp", *paths], check=True)])
@in_own_process
def test_the_fork_can_still_upload_and_remove_the_scripts_save(upload):
    def work():
        receive_delayed_signal()
        turns.wait(), turns.wait()
        upload("shard", "uploaded")
        os.remove("shard")

    turns = FORK.Barrier(2, timeout=30)
    install(lambda *_: None)
    (fork := FORK.Process(target=work)).start()
    turns.wait(), Path("shard").write_text("current"), turns.wait()
    fork.join()
    assert (Path("uploaded").read_text(), Path("shard").exists()) == ("current", False)


@pytest.mark.parametrize("kind", ["daemon", "pool"])
@in_own_process
def test_a_fork_that_the_script_terminates_after_its_save_does_not_replace_it(kind):
    def save_and_exit(*_):
        Path("last").write_text("stale")
        sys.exit()

    install(save_and_exit)
    if kind == "pool":
        (fork := FORK.Pool(1)).apply_async(await_end_of_stop)
    else:
        (fork := FORK.Process(target=await_end_of_stop, daemon=True)).start()
    assert wait_until(Path("delayed").exists, 30)
    Path("last").write_text("current")
    fork.terminate(), fork.join()
    assert Path("last").read_text() == "current"


@in_own_process
def test_without_a_stop_a_fork_has_the_scripts_handler_itself():
    install(handler := lambda *_: None)
    (fork := FORK.Process(target=lambda: sys.exit(signal.getsignal(signal.SIGTERM) is not handler))).start()
    fork.join()
    assert fork.exitcode == 0


@in_own_process
def test_it_does_not_interrupt_the_run_that_the_scripts_own_signal_has_begun():
    def save_and_exit(*_):
        receive_delayed_signal()
        Path("model").write_text("saved")
        sys.exit()

    install(save_and_exit)
    (fork := FORK.Process(target=signal.raise_signal, args=[signal.SIGTERM])).start()
    fork.join()
    assert Path("model").read_text() == "saved"


@in_own_process
def test_a_fork_that_installs_the_same_function_can_save_in_it_at_once():
    def save(*_):
        Path("model").write_text("saved")

    def work():
        signal.signal(signal.SIGTERM, save)
        signal.raise_signal(RELAY_BASE + signal.SIGTERM)

    install(save)
    (fork := FORK.Process(target=work)).start()
    fork.join()
    assert Path("model").read_text() == "saved"


@in_own_process
def test_it_sends_no_state_to_a_process_that_saves():
    queue, (near, far) = FORK.Queue(), FORK.Pipe()
    install(lambda *_: (queue.put("stale"), near.send("stale")))
    FORK.Process(target=lambda: (receive_delayed_signal(), queue.put("own"), near.send("own"))).start()
    assert (queue.get(timeout=30), far.recv()) == ("own", "own")


@in_own_process
def test_its_exit_does_not_lose_the_task_of_a_pool():
    install(lambda *_: sys.exit(143))
    pool = FORK.Pool(1)
    task = pool.apply_async(receive_delayed_signal)
    task.wait(30)
    assert task.successful()
    pool.close()
    pool.join()
