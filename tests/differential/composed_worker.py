"""The worker of ``composed_jobs.py``. In the first round, rank 0 behaves as ``case.json`` says, and the others wait.

Every process writes what it has done into the file ``facts``. This program imports neither torch nor rallypoint.
"""

import atexit
import ctypes
import fcntl
import json
import os
import signal
import sys
import threading
import time
from pathlib import Path

SLOW_S = 4  # This is longer than any grace period of an agent, and much shorter than --shutdown-timeout.
STEP_S = 0.1


def note(fact):
    with open("facts", "a") as file:
        file.write(f"{os.getpid()} {fact}\n")


def run_helper(origin, task):
    """The helper's standard input ends when the worker does."""
    note(f"{origin} {task} has started")
    if task == "server":
        with open("servers.lock") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
        note(f"{origin} server is alive")
        return
    os.read(0, 1)
    if task == "cleaner":  # torch_shm_manager, too, sleeps for a moment before it cleans up.
        time.sleep(1)
    else:
        with open(f"{origin}.upload", "wb", buffering=0) as file:
            for _ in range(round(SLOW_S / STEP_S)):
                file.write(bytes(1024))
                time.sleep(STEP_S)
    note(f"{origin} {task} has finished")


def helper_command(origin, task):
    return [sys.executable, "-IS", __file__, origin, task]


class Tensor:
    def cpu(self):
        return SLOW_S


class Trainer:
    def __init__(self, case):
        self.case = case
        self.helper_name = ""
        self.is_warned = False

    def run(self):
        if self.case["handler"] != "none":
            for number in signal.SIGTERM, signal.SIGINT:
                signal.signal(number, self.handle)
        self.start_helpers()
        if self.case["last_save"] == "atexit":
            atexit.register(self.save, "the exit handler")
        try:
            if self.case["trains_in"] == "except":
                try:
                    Path("no-checkpoint").read_bytes()
                except FileNotFoundError:
                    self.train()
            else:
                self.train()
        finally:
            if self.case["last_save"] == "finally":
                self.save("the finally block")
            elif self.case["last_save"] == "thread":
                threading.Thread(target=self.save, args=["a thread"]).start()

    def train(self):
        note("rank 0 has started")
        while not os.path.exists("success"):
            if self.is_warned:
                self.save("the training loop")
                sys.exit(1)
            if os.path.exists("exception"):
                raise ValueError("the loss is not finite")
            if os.path.exists("broken-connection"):
                note("a collective has failed")
                raise RuntimeError("[gloo/transport/tcp/pair.cc:534] Connection closed by peer [127.0.0.2]:1234")
            time.sleep(STEP_S)

    def handle(self, number, frame):
        if self.is_warned:
            return
        self.is_warned = True
        if self.helper_name:
            note(f"{self.helper_name} has run the worker's handler")
        elif self.case["handler"] == "saves":
            self.save("the signal handler")
        if self.case["handler"] != "sets a flag":
            sys.exit(1)

    def save(self, who):
        if self.case["save"] == "slow":
            time.sleep(SLOW_S)
        elif self.case["save"] == "from a device":
            time.sleep(Tensor().cpu())
        elif self.case["save"] == "holds the GIL":
            end = time.monotonic() + SLOW_S
            while (left := end - time.monotonic()) > 0:
                ctypes.PyDLL(None).usleep(int(left * 1e6))
        note(f"{who} has saved")

    def start_helpers(self):
        reader, writer = os.pipe()
        for origin, task in self.case["helpers"]:
            if origin == "submitted":
                Path("submitted.json").write_text(json.dumps(dict(os.environ)))
            elif os.fork() == 0:
                try:
                    os.close(writer)
                    os.dup2(reader, 0)
                    self.become_helper(origin, task)
                finally:
                    os._exit(0)

    def become_helper(self, origin, task):
        self.helper_name = f"{origin} {task}"
        if self.case["launch"] == "function":  # PyTorch sees no exit of a function while a fork holds its pipes.
            os.closerange(3, 1024)
        if origin in ("daemon", "forked daemon"):
            os.setsid()
            if os.fork():
                return
        if origin in ("child", "daemon"):
            os.execv(sys.executable, helper_command(origin, task))
        run_helper(origin, task)


def main():
    if os.path.exists("first-round-is-running"):
        return
    if os.environ["RANK"] == "0":
        Trainer(json.loads(Path("case.json").read_text())).run()
        return
    note(f"rank {os.environ['RANK']} has started")
    while not os.path.exists("success"):
        time.sleep(STEP_S)


if __name__ == "__main__":
    if sys.argv[1:] == ["exec"]:
        os.execv(sys.executable, [sys.executable, __file__])
    elif sys.argv[1:]:
        run_helper(*sys.argv[1:])
    else:
        main()
