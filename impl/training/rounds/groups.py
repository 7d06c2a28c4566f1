"""The process groups of one round: how a worker creates them, makes sure of their results, and gets rid of them."""

from __future__ import annotations

import gc
import os
import sys
import threading
import time
import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from operator import attrgetter
from typing import Any
from weakref import WeakValueDictionary

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, distributed_c10d  # type: ignore[attr-defined]
from torch.distributed.constants import default_pg_timeout
from torch.distributed.rendezvous import rendezvous

from rallypoint.impl.training.rounds import libraries, link
from rallypoint.impl.training.rounds.nccl import NcclGuard
from rallypoint.impl.training.rounds.sockets import RoundSockets
from rallypoint.model.training.handover.plan import number_vote

SAVING_FILES = ("/torch/distributed/checkpoint/",)
COMMUNICATING_FILES = (*SAVING_FILES, "/torch/distributed/distributed_c10d.py")
THREAD_POLL_S = 0.05
RELEASE_TIMEOUT_S = 5
INTERRUPTIBLE_DEVICES = ("cpu", "cuda")


class Groups:
    """The process groups of one round.

    ``interrupt`` may be called from another thread, at any time. Only a kept worker has an ``agent``.
    """

    def __init__(self, agent: link.AgentLink | None = None) -> None:
        self.device = torch.device("cpu")
        """Where the tensors of this module's collectives are."""
        self.nccl = NcclGuard()
        self.vote_token: int | None = None
        """The round's token, once the ranks have agreed on a plan."""
        self._earlier_votes = 0
        self._agent = agent
        self._sockets = RoundSockets(int(os.environ.get("MASTER_PORT", "0")))
        self._excepthook = sys.excepthook
        self._is_interrupted = False
        self._destroyed: list[dist.ProcessGroup] = []
        """Freeing a group of gloo holds the GIL and waits for its threads, which may still need it for a moment."""
        self._held_votes: WeakValueDictionary[int, torch.Tensor] = WeakValueDictionary()

    def create(self, options: Mapping[str, Any]) -> None:
        if dist.is_initialized():
            options = self._replace_early_group(options)
        if self._agent is not None and dist.is_nccl_available():
            self.nccl.disarm_watchdog()
        dist.init_process_group(**options)
        backends = dict(pair.split(":") for pair in dist.get_backend_config().split(","))
        if kind := next((kind for kind, backend in backends.items() if kind != "cpu" and backend != "gloo"), ""):
            self.device = torch.device(kind, torch.get_device_module(kind).current_device())
        if self._agent is None:
            return
        if kind == "cuda":
            self.nccl.watch(self.interrupt)
        else:
            self.nccl.close()
        self._agent.say_if_uninterruptible(self.device.type not in INTERRUPTIBLE_DEVICES)
        if kind and dist.get_rank() == 0:
            _warn_once_of_device(kind)
        self._check()  # An earlier interruption has found no group to abort.

    def _replace_early_group(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Destroy the group from before ``rounds``, and return options that avoid its addresses in the store."""
        backend = dist.get_backend()
        self._free_groups()
        store, rank, size = next(rendezvous("env://", timeout=options.get("timeout") or default_pg_timeout))
        place = {"store": PrefixStore("rallypoint/groups", store), "rank": rank, "world_size": size}
        return {"backend": None if backend == dist.Backend.UNDEFINED else backend, **options, **place}

    def gather(self, numbers: Sequence[int]) -> list[list[int]]:
        """Return the numbers of each rank."""
        mine = torch.tensor(numbers, dtype=torch.int64).to(self.device)
        rows = [torch.empty_like(mine) for _ in range(dist.get_world_size())]
        dist.all_gather(rows, mine)
        gathered: list[list[int]] = torch.cat(rows).cpu().view(len(rows), -1).tolist()
        self._check()
        return gathered

    def gather_objects(self, value: Any) -> list[Any]:
        values = [None] * dist.get_world_size()
        dist.all_gather_object(values, value)
        self._check()
        return values

    def share(self, value: Any, source: int) -> Any:
        """Return the value of the rank ``source``."""
        dist.broadcast_object_list(values := [value], source, device=self.device)
        self._check()
        return values[0]

    def vote(self, *, wants_to_leave: bool, flags: Sequence[int] = ()) -> list[int]:
        """Count the ranks that want to leave, and those with each flag. Raises if an earlier collective has failed.

        A device only enqueues a collective, and goes on with garbage if that is aborted. So this one is enqueued behind
        the others, and the host waits for its result. An aborted collective also passes garbage on to peers that get no
        error, so a rank casts its vote only if the copy to its device has ended without an interruption.
        """
        size = dist.get_world_size()
        number = 1 if self.vote_token is None else number_vote(self.vote_token, self._earlier_votes, size)
        self._earlier_votes += 1
        votes = torch.tensor([number, wants_to_leave, *flags], dtype=torch.int32).to(self.device)
        self._check()
        self._held_votes[id(votes)] = votes
        dist.all_reduce(votes)
        total, *counts = votes.cpu().tolist()
        self._check(is_complete=total == number * size)
        if counts[0] and self._agent is not None:  # All ranks are about to leave by themselves.
            self._agent.say_if_uninterruptible(False)
        return counts

    def finish(self) -> None:
        """Destroy the groups after the last vote, once gloo's threads have freed the tensors of the votes.

        They need the GIL for that. A DistributedDataParallel that is freed meanwhile holds it, and waits for them.
        """
        deadline = time.monotonic() + RELEASE_TIMEOUT_S
        while self.device.type == "cpu" and self._held_votes and time.monotonic() < deadline:
            time.sleep(THREAD_POLL_S)
        self._destroy_groups()

    def interrupt(self) -> None:
        """Make every collective of this round fail, here and so on the peers. One of HCCL goes on waiting."""
        self._is_interrupted = True  # This comes first, so that no result of an aborted collective is believed.
        self._sockets.shut_down()
        if self.device.type == "cuda":
            self.nccl.abort()

    def destroy(self) -> None:
        """Leave nothing that could communicate, or disturb the next round. Raises if the device is broken."""
        _await_other_threads(COMMUNICATING_FILES)
        self._destroy_groups()
        self._sockets.shut_down()  # The script may still refer to a group, as its DistributedDataParallel does.
        # Groups find each other by this count, which a failed start has raised.
        distributed_c10d._world.group_count = 0
        if getattr(sys.excepthook, "__module__", "") == distributed_c10d.__name__:
            sys.excepthook = self._excepthook  # Each start wraps it once more.
        libraries.forget_round()
        if self.device.type != "cpu":
            torch.ones(1, device=self.device).cpu()

    def _destroy_groups(self) -> None:
        self.nccl.await_aborts()
        self._free_groups()
        self.nccl.close()

    def _free_groups(self) -> None:
        """Destroy all process groups, and abort HCCL's communicators to free their names.

        HCCL refuses a name that is in use, and torch_npu before 2.10 frees it only with a group's last reference.
        """
        if self.device.type == "cpu":
            self._destroyed = list(distributed_c10d._world.pg_names)
        if backends := _list_hccl_backends():
            torch.get_device_module("npu").synchronize()
        if dist.is_initialized():
            dist.destroy_process_group()
        for backend in backends:
            backend.abort_hccl_comm("the round is over")

    def _check(self, *, is_complete: bool = True) -> None:
        if self._is_interrupted or not is_complete or (self.device.type == "cuda" and self.nccl.has_failed()):
            raise dist.DistNetworkError("a collective was aborted, so its result is void")


def count_collectives() -> int:
    """Return how many this rank has begun in the default group, or 0 if that is unknown."""
    with suppress(AttributeError, RuntimeError):
        return int(attrgetter("_get_sequence_number_for_group")(dist.group.WORLD)())
    return 0


def await_saves() -> None:
    """Wait until no other thread saves a checkpoint.

    An asynchronous save ends with collectives, so its checkpoint would stay incomplete without the groups.
    """
    _await_other_threads(SAVING_FILES)


@cache
def _warn_once_of_device(kind: str) -> None:
    link.tell(f"keep_workers is experimental on {kind} devices: docs/guides/survivors.md says how to test it on yours")


def _list_hccl_backends() -> list[Any]:
    groups = list(distributed_c10d._world.pg_names) if "torch_npu" in sys.modules else []
    backends = [group._get_backend(each) for group in groups for each in group._device_types if each.type == "npu"]
    return [backend for backend in backends if hasattr(backend, "abort_hccl_comm")]


def _await_other_threads(files: Sequence[str]) -> None:
    """Wait until no other thread runs code of these files, or raise TimeoutError.

    An asynchronous save would otherwise be cut short, or make its next collective in the next round's group.
    """
    deadline = time.monotonic() + default_pg_timeout.total_seconds()
    while any(part in file for file in _list_files_of_other_threads() for part in files):
        if time.monotonic() > deadline:
            raise TimeoutError("a thread still saves or communicates, so this worker cannot leave its round")
        time.sleep(THREAD_POLL_S)


def _list_files_of_other_threads() -> set[str]:
    if was_enabled := gc.isenabled():  # CPython 3.11 can deadlock if it collects garbage while it lists the frames.
        gc.disable()
    try:
        tops = [top for thread, top in sys._current_frames().items() if thread != threading.get_ident()]
    finally:
        if was_enabled:
            gc.enable()
    return {frame.f_code.co_filename for top in tops for frame, _ in traceback.walk_stack(top)}
