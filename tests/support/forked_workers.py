"""Runs the workers of a job as forks, which start in milliseconds. They use the real ``rounds``, channel and groups.

This takes the agent's place, as far as a worker can tell. The other tests of ``keep_workers`` have real agents.
"""

import gc
import os
import signal
import socket
import sys
import time
import traceback
from multiprocessing import Pipe
from pathlib import Path

import torch
import torch.distributed as dist
from worker_costs import import_for_workers, keep_gloo_from_spinning

from rallypoint.impl.agent.workers.channels import CHANNEL_VARIABLE, Channel
from rallypoint.impl.training.rounds import link
from rallypoint.model.agent.workers.parking import Candidate, Fate, choose_fate
from rallypoint.model.agent.workers.stopping import Stop

STARTS_ANEW = 75
"""A worker that starts anew becomes a program that exits with this code, and a new fork gets its round."""
MAX_ROUNDS = 8
AFTER_FAILURE = Stop(signal.SIGKILL, timeout_s=180, has_anything_failed=True)
import_for_workers()


def ask_for(command):
    """A worker has the operator give "drain" for its own node, "join" or "restart", and waits to hear of it."""
    request = Path(f"command-{command}-{os.environ['RANK']}")
    request.touch()
    while request.exists() or not all(agent.is_asked_to_leave or agent._is_closed for agent in link._links):
        time.sleep(0.005)


def start_store_server():
    """Return a pipe that answers each message with the port of a new store.

    The stores have a process of their own, because a fork would inherit the locks of their threads.
    """
    ours, theirs = Pipe()
    if not os.fork():
        try:
            stores, libuv = [], torch.__version__ >= "2.13"  # Its server takes no socket in torch 2.7.
            while theirs.recv():
                listener = socket.create_server(("127.0.0.1", 0))
                address = listener.getsockname()
                theirs.send(address[1])
                store = dist.TCPStore(*address, is_master=True, master_listen_fd=listener.detach(), use_libuv=libuv)
                stores.append(store)
        finally:
            os._exit(1)
    theirs.close()
    return ours


def exit_code_of(script):
    try:
        script()
    except Exception:
        traceback.print_exc()
        return 1
    return 0


class ForkedJob:
    """Each of the ``size`` workers calls ``script`` in the current folder. Use it in an isolated network."""

    def __init__(self, script, size, *, rotates_ranks=False):
        self.script, self.size, self.rotates_ranks = script, size, rotates_ranks
        self.channels = [Channel() for _ in range(size)]
        self.pids, self.codes, self.ports = {}, {}, []
        self.output = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        torch.set_num_threads(1)
        keep_gloo_from_spinning()
        gc.freeze()

    def run(self):
        """Return whether the job has succeeded."""
        stores = start_store_server()
        for _ in range(MAX_ROUNDS):
            stores.send("start")
            self.ports.append(stores.recv())
            self.codes = {}
            for rank in range(self.size):
                self._begin_round(rank)
            self._await_end_of_round()
            if any(channel.fatal_error for channel in self.channels):
                break
            if list(self.codes.values()) == [0] * self.size:
                return True
            self._tell(Fate.KEEP)
        return False

    def _begin_round(self, rank):
        variables = {
            "RANK": str((rank + self.rotates_ranks * len(self.ports)) % self.size),
            "WORLD_SIZE": str(self.size),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(self.ports[-1]),
            "RALLYPOINT_ROUND": str(len(self.ports)),
            "TORCHELASTIC_USE_AGENT_STORE": "True",
            "GLOO_SOCKET_IFNAME": "lo",
        }
        channel = self.channels[rank]
        if rank in self.pids:
            channel.begin_round(["/bin/sh", "-c", f"exit {STARTS_ANEW}"], variables, variables, [self.output] * 2)
            return
        channel.forget_process()
        self.pids[rank] = os.fork()
        if not self.pids[rank]:
            try:
                os.environ.update(variables, **{CHANNEL_VARIABLE: channel.address})
                os.dup2(self.output, 1), os.dup2(self.output, 2)
                sys.stdout = sys.stderr = os.fdopen(self.output, "w", buffering=1)
                os._exit(exit_code_of(self.script))
            finally:
                os._exit(1)

    def _await_end_of_round(self):
        leaving, failed_at = set(), None
        while any(not self.channels[rank].word.is_parked for rank in self.pids):
            time.sleep(0.02)
            for rank in list(self.pids):
                self._look_at(rank)
            for request in Path().glob("command-*"):
                _, command, rank = request.name.split("-")
                leaving |= {"join": set(), "drain": {int(rank)}, "restart": set(self.pids)}[command]
                self._tell(Fate.FINISH_STEP)
                request.unlink()
            if any(self.codes.values()) or any(channel.word.error for channel in self.channels):
                self._tell(Fate.INTERRUPT)
                failed_at = failed_at or time.monotonic()
                self._kill_stuck_workers(time.monotonic() - failed_at)
        for rank in leaving & self.pids.keys():
            os.kill(self.pids[rank], signal.SIGKILL)
            os.waitpid(self.pids.pop(rank), 0)

    def _kill_stuck_workers(self, elapsed_s):
        for rank, pid in self.pids.items():
            word = self.channels[rank].word
            if word.is_listening and choose_fate(Candidate(rank, word), AFTER_FAILURE, None, elapsed_s) is Fate.STOP:
                os.kill(pid, AFTER_FAILURE.number)

    def _look_at(self, rank):
        has_ended, status = os.waitpid(self.pids[rank], os.WNOHANG)
        self.channels[rank].receive()
        if has_ended:
            del self.pids[rank]
            if (code := os.waitstatus_to_exitcode(status)) == STARTS_ANEW:
                self._begin_round(rank)
            else:
                self.codes[rank] = code

    def _tell(self, fate):
        for rank in self.pids:
            if self.channels[rank].word.is_listening:
                self.channels[rank].tell(fate)
