"""The worker of ``composed_jobs.py``. In the first round, rank 0 behaves as ``case.json`` says, and the others wait.

Every process writes what it has done into the file ``facts``. This program does not import rallypoint, and it
imports torch only for a case with a process group or a data loader.
"""

import atexit
import ctypes
import faulthandler
import fcntl
import json
import os
import resource
import signal
import sys
import threading
import time
from pathlib import Path

SLOW_S = 4  # This is longer than any grace period of an agent, and much shorter than --shutdown-timeout.
STEP_S = 0.1
FORK_ENDS_S = 1  # Under either agent, a quick save would race with a fork that the same signal ends.
COLLECTIVES = 20
GIVE_UP_S = 30  # PyTorch's agent does not kill a script that outlives its shell.


def note(fact, pid=None):
    with open("facts", "a") as file:
        file.write(f"{pid or os.getpid()} {fact}\n")


def write_slowly(path):
    with open(path, "wb", buffering=0) as file:
        for _ in range(round(SLOW_S / STEP_S)):
            file.write(bytes(1024))
            time.sleep(STEP_S)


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
        write_slowly(f"{origin}.upload")
    note(f"{origin} {task} has finished")


def helper_command(origin, task):
    return [sys.executable, "-IS", __file__, origin, task]


def train_together(case):
    """Make real collectives, as a worker does before the moment that a case is about."""
    if case["has_group"]:
        import torch
        import torch.distributed as dist

        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        dist.init_process_group("gloo")
        for _ in range(COLLECTIVES):
            dist.all_reduce(total := torch.ones(1))
            assert total.item() == 2
        if case["reason"] == "peer aborts":
            dist.destroy_process_group()


class Tensor:
    def cpu(self):
        return SLOW_S


class Trainer:
    def __init__(self, case):
        import composed_partners  # A helper runs this file without its folder on the path.

        self.case = case
        self.pid = os.getpid()
        self.helper_name = ""
        self.warnings = composed_partners.warnings
        self.start_partner = composed_partners.PARTNERS[case["partner"]]

    def run(self):
        train_together(self.case)
        if self.case["handler"] == "native":  # As CANN's does, it prints the stack and lets the signal take effect.
            faulthandler.register(signal.SIGTERM, chain=True)
        elif self.case["handler"] != "none":
            for number in signal.SIGTERM, signal.SIGINT:
                signal.signal(number, self.handle)
        self.partner = self.start_partner()
        self.partner.use()
        self.start_helpers()
        if self.case["last_save"] == "atexit":
            atexit.register(self.checkpoint, "the exit handler")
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
                self.checkpoint("the finally block")
            elif self.case["last_save"] == "thread":
                threading.Thread(target=self.checkpoint, args=["a thread"]).start()

    def train(self):
        note("rank 0 has started")
        while not os.path.exists("success"):
            if self.warnings:
                self.checkpoint("the training loop")
                sys.exit(1)
            if os.path.exists("exception"):
                raise ValueError("the loss is not finite")
            if os.path.exists("broken-connection"):
                note("a collective has failed")
                raise RuntimeError("[gloo/transport/tcp/pair.cc:534] Connection closed by peer [127.0.0.2]:1234")
            time.sleep(STEP_S)

    def handle(self, number, frame):
        if self.warnings:
            return
        self.warnings.append(number)
        if self.case["partner"] != "none":
            signal.alarm(GIVE_UP_S)
        if os.getpid() != self.pid:
            if self.helper_name or self.case["handler"] == "saves":
                who = self.helper_name or self.case["partner"]
                Path("periodic").write_text(f"{who} has run the worker's handler and replaced the periodic save")
        elif self.case["handler"] == "saves":
            self.checkpoint("the signal handler")
        if self.case["handler"] != "sets a flag":
            sys.exit(1)

    def checkpoint(self, who):
        """This is not named ``save``, because our agent recognizes a save by that function name."""
        if self.case["awaits_partner"]:
            self.part()
        Path("save-has-begun").touch()
        if self.case["save"] == "to a file":
            write_slowly("model")
        elif self.case["save"] == "slow":
            time.sleep(SLOW_S)
        elif self.case["save"] == "from a device":
            time.sleep(Tensor().cpu())
        elif self.case["save"] == "holds the GIL":
            end = time.monotonic() + SLOW_S
            while (left := end - time.monotonic()) > 0:
                ctypes.PyDLL(None).usleep(int(left * 1e6))
        if self.partner and self.case["partner"] != "none":
            time.sleep(FORK_ENDS_S)
            self.partner.use()
        if self.case["partner"] == "writer":
            Path("last").write_text("current")
        note(f"{who} has saved")
        self.part()

    def part(self):
        partner, self.partner = self.partner, None
        if partner:
            partner.await_end()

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
    case = json.loads(Path("case.json").read_text())
    if os.environ["RANK"] == "0":
        Trainer(case).run()
        return
    train_together(case)
    note(f"rank {os.environ['RANK']} has started")
    while not os.path.exists("save-has-begun" if case["reason"] in ("peer aborts", "both fail") else "success"):
        time.sleep(STEP_S)
    if case["reason"] == "both fail":
        os._exit(1)  # With torch, an orderly exit can take longer than the save.
    if case["reason"] == "peer aborts":
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        os.abort()


if __name__ == "__main__":
    if sys.argv[1:] == ["exec"]:
        os.execv(sys.executable, [sys.executable, __file__])
    elif sys.argv[1:]:
        run_helper(*sys.argv[1:])
    else:
        main()
