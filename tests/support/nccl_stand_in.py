"""Gives gloo's ``all_reduce`` the traits of CUDA and NCCL that matter after a fault. PyTorch's Python code stays real.

* A collective with a dead peer leaves garbage and blocks the stream. A copy to the host waits for the stream.
* An abort frees its group's part of the stream, and returns only once all of it is free. Later collectives raise.
* An aborted collective may pass garbage on to a peer, which gets no error. Until its abort, a group stays connected.
* A watchdog that notices the fault records it. It also ends the process, unless a variable has turned that off.
"""

import os
import threading
import time
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch.overrides import TorchFunctionMode

from rallypoint.impl.training.rounds.sockets import RoundSockets

GARBAGE = 2  # It passes for the vote of two ranks.
ABORT_S = 0.2  # The script's thread runs on while the abort ends.


class NcclStandIn(TorchFunctionMode):
    """It lasts until the process ends. The watchdog records the ``ErrorType`` with the name ``finding``."""

    def __init__(self, finding="SUCCESS"):
        super().__init__()
        self.finding, self.blocked, self.aborted = finding, set(), set()
        self.broken_round = ""
        """The test sets it when a peer dies, so that nothing depends on when gloo notices that."""
        self.stalled, self.spoiled = set(), set()
        """Single groups whose collectives block until their abort, and those whose peer has aborted them."""
        self.late = set()
        """The groups whose abort begins late, as a thread can."""
        self.used = set()
        """Freeing a group of gloo can deadlock, and ``Groups`` prevents that only if it knows of gloo."""
        self.changed = threading.Condition()
        for name in "allreduce", "allreduce_coalesced":
            setattr(dist.ProcessGroup, name, self._enqueuing(getattr(dist.ProcessGroup, name)))
        dist.ProcessGroup.abort = lambda group: self._abort(group)  # noqa: PLW0108  It has to become a method.
        dist.ProcessGroupGloo.get_error = self._get_error
        dist.is_nccl_available, dist.get_backend_config = lambda: True, lambda: "cuda:nccl"
        torch.cuda.current_device = lambda: 0
        shut_down = RoundSockets.shut_down
        RoundSockets.shut_down = lambda sockets: self.late <= self.aborted and shut_down(sockets)
        self.__enter__()

    def __torch_function__(self, function, types, args=(), kwargs=None):
        def move(value):
            return torch.device("cpu") if isinstance(value, torch.device) else value

        if function.__name__ in ("to", "cpu", "item", "tolist"):
            self.wait_for(lambda: not self.blocked)
        return function(*map(move, args), **{name: move(value) for name, value in (kwargs or {}).items()})

    def wait_for(self, condition):
        with self.changed:
            self.changed.wait_for(condition)

    def _enqueuing(self, collective):
        def enqueue(group, tensors, *options):
            self.used.add(group)
            if group in self.aborted:
                raise dist.DistBackendError("NCCL communicator was aborted")
            if group in self.spoiled:
                tensors[0].fill_(GARBAGE)
            elif os.environ["RALLYPOINT_ROUND"] != self.broken_round and group not in self.stalled:
                collective(group, tensors, *options).wait()
            else:
                tensors[0].fill_(GARBAGE)
                if self.finding != "SUCCESS" and os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING") != "0":
                    os._exit(134)
                with self.changed:
                    self.blocked |= {group} - self.aborted
            return SimpleNamespace(wait=lambda: True)

        return enqueue

    def _get_error(self):
        return getattr(torch._C._distributed_c10d.ErrorType, self.finding if self.blocked else "SUCCESS")

    def _abort(self, group):
        time.sleep(5 * ABORT_S * (group in self.late))
        with self.changed:
            self.aborted.add(group)
            self.blocked.discard(group)
            self.changed.notify_all()
        self.wait_for(lambda: not self.blocked)
        time.sleep(ABORT_S)
