"""What the handler that a fork has inherited can do when its delay is over: it changes no checkpoint of another."""

import fcntl
import io
import json
import multiprocessing
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from os import remove
from pathlib import Path

import numpy as np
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


def write_and_sync(_):
    with open("saves/last", "wb") as file:
        np.savez(file, weights=np.zeros(5000))
        file.truncate(), os.fsync(file.fileno())


def edit_in_place(_):
    with open("saves/last", "r+") as file:
        assert file.read() == "current"
        file.seek(0), file.write("stale")


def rotate(_):
    os.rename("saves/last", "saves/previous")
    Path("saves/last").write_text("stale")
    os.remove("saves/previous")


def rebuild_folder(_):
    shutil.rmtree("saves")
    os.makedirs("saves")
    torch.save(0, "saves/last")


def swap_folder(_):
    os.mkdir("draft"), torch.save(0, "draft/last")
    os.rename("saves", "old"), os.rename("draft", "saves"), shutil.rmtree("old")


def point_link_elsewhere(_):
    try:
        os.symlink("step-0", "link")
    except FileExistsError:
        os.remove("link")
        os.symlink("step-0", "link")


DISCARDED = {
    "a thread": save_in_thread,
    "open": lambda _: open("saves/last", "w").close(),
    "pathlib": lambda _: Path("saves/last").write_text("stale"),
    "a descriptor": lambda _: os.write(os.open("saves/last", os.O_WRONLY | os.O_TRUNC), b"stale"),
    "a synced archive": write_and_sync,
    "a copy": lambda _: shutil.copyfile(__file__, "saves/last"),
    "torch.save": lambda _: torch.save(0, "saves/last"),
    "torch's native writer": lambda _: torch._C.PyTorchFileWriter("saves/last").write_end_of_file(),
    "a temporary file": replace_atomically,
    "a write through a link": lambda _: Path("link").write_text("stale"),
    "a new link": point_link_elsewhere,
    "an imported name": lambda _: remove("saves/last"),
    "truncate": lambda _: os.truncate("saves/last", 0),
    "rmtree": lambda _: shutil.rmtree("saves"),
    "a rebuilt folder": rebuild_folder,
}
DISCARDED_IN_HANDLER = {
    "an edit": edit_in_place,
    "a rotation": rotate,
    "a swapped folder": swap_folder,
    "a file that was open": lambda file: file.write(b"stale"),
    "a shell": lambda _: os.system("echo stale > saves/last"),
    "a program": lambda _: subprocess.run(["rm", "saves/last"], check=True),
}
REFUSED = {"a raw file": lambda _: io.FileIO("saves/last", "w")}
WAYS = DISCARDED | DISCARDED_IN_HANDLER | REFUSED


def write_checkpoint(text):
    Path("saves").mkdir(exist_ok=True)
    Path("saves/last").write_text(text)
    Path("saves/complete").touch()
    Path("link").unlink(missing_ok=True)
    Path("link").symlink_to("saves/last")


def read_checkpoint():
    return os.readlink("link"), {path.name: path.read_bytes() for path in Path("saves").iterdir()}


def run_fork(work):
    (fork := FORK.Process(target=work)).start()
    fork.join()
    return fork.exitcode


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


@pytest.mark.parametrize("way", WAYS)
@in_own_process
def test_it_changes_no_checkpoint_and_the_fork_goes_on(way):
    write_checkpoint("current")
    before = read_checkpoint()
    with open("saves/last", "r+b", buffering=0) as file:
        install(lambda *_: WAYS[way](file))
        assert run_fork(receive_delayed_signal) == (way in REFUSED)
    assert read_checkpoint() == before
    assert not os.path.exists("draft")


@in_own_process
def test_it_writes_new_files():
    def flush(*_):
        os.mkdir("rows"), Path("rows/flushed").touch()
        for rows in [1], [1, 2]:
            Path("rows/draft").write_text(json.dumps(rows))
            os.replace("rows/draft", "rows/all")

    install(flush)
    assert run_fork(receive_delayed_signal) == 0
    assert (sorted(os.listdir("rows")), Path("rows/all").read_text()) == (["all", "flushed"], "[1, 2]")


def save_into_opened_file():
    with open("new", "wb") as file:
        torch.save(0, file, _use_new_zipfile_serialization=False)


NEW_SAVES = {
    "torch.save": lambda: torch.save(0, "new"),
    "an opened file": save_into_opened_file,
    "a buffer": lambda: (torch.save(0, buffer := io.BytesIO()), Path("new").write_bytes(buffer.getvalue())),
    "torch's native writer": lambda: torch._C.PyTorchFileWriter("new").write_end_of_file(),
    "numpy": lambda: np.savez("new", weights=np.zeros(5)),
    "a renamed draft": lambda: (Path(f"{os.getpid()}").write_text("stale"), os.rename(f"{os.getpid()}", "new.pt")),
    "a copy": lambda: (torch.save(0, "new"), shutil.copy2("new", "best")),
    "a folder": lambda: (os.makedirs("a/b"), Path("a/b/config").write_text("{}"), torch.save(0, "a/b/new")),
}
MARKERS = {
    "a folder": lambda: os.mkdir("marker"),
    "an exclusive lock": lambda: os.close(os.open("marker.lock", os.O_CREAT | os.O_EXCL)),
    "an empty file": lambda: Path("marker").touch(),
    "an appended file": lambda: open("marker", "a").close(),
    "a link": lambda: os.symlink("new", "marker"),
}


@pytest.mark.parametrize("way", NEW_SAVES)
@in_own_process
def test_it_leaves_no_checkpoint_under_a_new_name(way):
    before = os.listdir()
    install(lambda *_: NEW_SAVES[way]())
    assert (run_fork(receive_delayed_signal), os.listdir()) == (0, before)


@pytest.mark.parametrize("order", [1, -1], ids=["before", "after"])
@pytest.mark.parametrize("marker", MARKERS)
@in_own_process
def test_it_leaves_no_marker_of_a_save_that_was_discarded(marker, order):
    Path("last").write_text("current")
    before = os.listdir()
    install(lambda *_: [act() for act in (MARKERS[marker], lambda: Path("last").write_text("stale"))[::order]])
    assert (run_fork(receive_delayed_signal), os.listdir()) == (0, before)


@in_own_process
def test_a_discarded_save_costs_neither_the_forks_own_file_nor_its_log_nor_its_later_work():
    def handle(*_):
        Path("last").write_text("stale")
        Path(f"rows-{os.getpid()}.pkl").write_text("rows")
        with open("train.log", "a") as log:
            log.write("line")

    Path("last").write_text("current")
    install(handle)
    assert run_fork(lambda: (receive_delayed_signal(), os.rename("last", "uploaded"))) == 0
    assert [path.read_text() for path in Path().glob("rows-*")] == ["rows"]
    assert (Path("train.log").read_text(), Path("uploaded").read_text()) == ("line", "current")


@pytest.mark.parametrize(("name", "mode"), [("history", "a"), ("train.log", "w")])
@in_own_process
def test_it_adds_lines_to_the_scripts_log(name, mode):
    def log(*_):
        print("inherited", file=inherited)
        with open(name, "a") as file:
            print("opened", file=file)

    with open(name, mode, buffering=1) as inherited:
        print("script", file=inherited)
        install(log)
        run_fork(receive_delayed_signal)
    assert Path(name).read_text().split() == ["script", "inherited", "opened"]


@pytest.mark.parametrize("is_in_handler", [False, True])
@pytest.mark.parametrize(("name", "text"), [("busy", ""), ("saves.lock", "4711")])
@in_own_process
def test_the_fork_shares_the_scripts_lock(name, text, is_in_handler):
    def try_lock(*_):
        with open(name, "w") as file, pytest.raises(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def work():
        signal.raise_signal(RELAY_BASE + signal.SIGTERM)
        turns.wait(), turns.wait()
        signal.raise_signal(DUE_SIGNAL)
        try_lock()

    turns = FORK.Barrier(2, timeout=30)
    install(try_lock if is_in_handler else lambda *_: None)
    (fork := FORK.Process(target=work)).start()
    turns.wait()
    with open(name, "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX), lock.write(text), lock.flush()
        turns.wait()
        fork.join()
    assert fork.exitcode == 0


@in_own_process
def test_it_finishes_the_file_that_the_fork_is_writing():
    def work():
        files.append(open("shard.tmp", "w", buffering=1))  # noqa: SIM115
        print("first", file=files[0])
        receive_delayed_signal()

    files = []
    install(lambda *_: (print("last", file=files[0]), files[0].close(), os.rename("shard.tmp", "shard")))
    run_fork(work)
    assert Path("shard").read_text().split() == ["first", "last"]


@in_own_process
def test_it_opens_no_connection_but_another_thread_of_the_fork_does():
    def connect():
        socket.create_connection(address).close()

    def handle(*_):
        with pytest.raises(PermissionError, match="hook=off"):
            connect()
        is_in_handler.set(), threads[0].join()

    def work():
        threads.append(threading.Thread(target=lambda: (is_in_handler.wait(), connect(), Path("sent").touch())))
        threads[0].start()
        receive_delayed_signal()

    threads, is_in_handler = [], threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = server.getsockname()
        install(handle)
        assert run_fork(work) == 0
    assert Path("sent").exists()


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
        import atexit, os, signal, sys, time, rallypoint_forks
        os.register_at_fork(after_in_child=rallypoint_forks.shield_inherited_handlers)
        signal.signal(signal.SIGTERM, lambda *_: {handler})
        def save():
            print(who, file=open({str(tmp_path / "saves")!r}, "w"), flush=True)
        who = "script"
        save(), time.sleep(0.2)
        def start_fork():
            global who
            if os.fork():
                os.wait(), os._exit(0)
            who = "fork"
            signal.raise_signal({RELAY_BASE + signal.SIGTERM}), signal.raise_signal({DUE_SIGNAL}), sys.exit()
    """
    command = [sys.executable, "-S", "-c", f"{prelude}\n{program}"]
    output = subprocess.check_output(command, cwd=Path(rallypoint_forks.__file__).parent, stderr=subprocess.STDOUT)
    assert (tmp_path / "saves").read_text() == "script\n"
    assert b"handler of its own" in output
    assert b"hook=off" in output


def save_late(save, meanwhile, first=lambda: None):
    """Let a fork save after its late signal, and return its exit code. The script acts during the delay."""

    def work():
        signal.raise_signal(RELAY_BASE + signal.SIGTERM)
        first()
        turns.wait(), turns.wait()
        signal.raise_signal(DUE_SIGNAL)
        save()

    turns = FORK.Barrier(2, timeout=30)
    time.sleep(0.15)
    install(lambda *_: None)
    (fork := FORK.Process(target=work)).start()
    turns.wait(), meanwhile(), turns.wait()
    fork.join()
    return fork.exitcode


@pytest.mark.parametrize("way", DISCARDED)
@in_own_process
def test_its_flag_does_not_let_the_fork_replace_what_the_script_has_saved_since(way):
    write_checkpoint("old")
    assert save_late(lambda: DISCARDED[way](None), lambda: write_checkpoint("current")) == 0
    assert read_checkpoint() == ("saves/last", {"last": b"current", "complete": b""})


@pytest.mark.parametrize("way", ["open", "torch.save", "a temporary file", "rmtree"])
@pytest.mark.parametrize("first", [lambda: None, lambda: torch.save(1, "saves/last")], ids=["older", "own"])
@in_own_process
def test_its_flag_lets_the_fork_replace_an_older_file_or_its_own(way, first):
    last, before = Path("saves/last"), []
    write_checkpoint("old")
    assert save_late(lambda: DISCARDED[way](None), lambda: before.append(last.read_bytes()), first) == 0
    assert not last.exists() or last.read_bytes() != before[0]


@in_own_process
def test_a_fork_whose_save_was_discarded_does_not_go_on_to_replace_older_files():
    paths = Path("last"), Path("best")
    paths[1].write_text("best")
    save_late(lambda: [path.write_text("stale") for path in paths], lambda: paths[0].write_text("current"))
    assert [path.read_text() for path in paths] == ["current", "best"]


@in_own_process
def test_a_fork_whose_save_was_discarded_does_not_go_on_to_save_under_a_new_name():
    save_late(lambda: [torch.save(0, name) for name in ("last.pt", "0.pt")], lambda: torch.save(9, "last.pt"))
    assert (torch.load("last.pt"), os.path.exists("0.pt")) == (9, False)


NATIVE_LIBRARY = """
import os
def serialize_file(data, filename, metadata=None):
    os.system(f"echo {data} > {filename}")
class safe_open:
    def __new__(cls, filename, framework):
        return super().__new__(cls)
"""


@pytest.mark.parametrize("has_read", [False, True])
@in_own_process
def test_safetensors_counts_also_if_the_fork_imports_it_late(has_read):
    """Like the real library, this stand-in reads and writes without Python's file functions."""

    def save():
        from safetensors._safetensors_rust import safe_open, serialize_file

        if has_read:
            safe_open("last", "pt")
        serialize_file("converted", "last")

    Path("safetensors").mkdir()
    Path("safetensors/__init__.py").touch()
    Path("safetensors/_safetensors_rust.py").write_text(NATIVE_LIBRARY)
    sys.path.insert(0, os.getcwd())
    for name in [name for name in sys.modules if name.startswith("safetensors")]:
        del sys.modules[name]
    assert save_late(save, lambda: Path("last").write_text("current")) == 0
    assert Path("last").read_text().strip() == ("converted" if has_read else "current")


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
def test_a_fork_that_the_script_terminates_survives_rewriting_the_scripts_marker():
    def work():
        signal.raise_signal(RELAY_BASE + signal.SIGTERM)
        Path("delayed").touch()
        wait_until(lambda: flags, 30)
        Path("rollouts").write_text("new")

    flags = []
    Path("rollouts").write_text("old")
    time.sleep(0.15)
    install(lambda *_: flags.append(Path("marker").write_text("preempted")))
    (fork := FORK.Process(target=work)).start()
    assert wait_until(Path("delayed").exists, 30)
    signal.raise_signal(signal.SIGTERM)
    fork.terminate(), fork.join()
    assert (fork.exitcode, Path("rollouts").read_text()) == (0, "new")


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
