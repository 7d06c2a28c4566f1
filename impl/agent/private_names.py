"""The private names of PyTorch that a job depends on. A node checks them before it contacts its store.

Any other private name is missing in some supported version, and is looked up as a string, with a fallback.
"""

from __future__ import annotations

import importlib
import inspect
from typing import NamedTuple

import torch

from rallypoint.model.errors import UnusableError

AGENT = "torch.distributed.elastic.agent.server.local_elastic_agent:LocalElasticAgent"
SUBPROCESS = "torch.distributed.elastic.multiprocessing.subprocess_handler:SubprocessHandler"
CONTEXT = "torch.distributed.elastic.multiprocessing.api:SubprocessContext"
DYNAMIC = "torch.distributed.elastic.rendezvous.dynamic_rendezvous"


class PrivateName(NamedTuple):
    owner: str
    """A module, or "MODULE:NAME" for something in a module."""
    name: str
    arguments: int | None = None
    """With how many arguments this method is called."""
    is_field: bool = False
    """Whether only instances have it."""
    option: str = ""
    """The options that need it, if a job can do without."""

    def __str__(self) -> str:
        return f"{self.owner.rpartition(':')[2]}.{self.name}"

    def find_owner(self) -> object:
        module, _, name = self.owner.partition(":")
        found = importlib.import_module(module)
        return getattr(found, name) if name else found

    def exists(self) -> bool:
        try:
            owner = self.find_owner()
            if self.is_field:
                return isinstance(owner, type) and _mentions(owner, self.name)
            value = getattr(owner, self.name)
            if self.arguments is not None:
                inspect.signature(value).bind(*[None] * (1 + self.arguments))
        except (ImportError, AttributeError, TypeError):
            return False
        return True


PRIVATE_NAMES = (
    PrivateName(AGENT, "_invoke_run", 1),
    PrivateName(AGENT, "_initialize_workers", 1),
    PrivateName(AGENT, "_restart_workers", 1),
    PrivateName(AGENT, "_rendezvous", 1),
    PrivateName(AGENT, "_assign_worker_ranks", 4),
    PrivateName(AGENT, "_start_workers", 1),
    PrivateName(AGENT, "_setup_local_watchdog", 1),
    PrivateName(AGENT, "_monitor_workers", 1),
    PrivateName(AGENT, "_shutdown", 0),
    PrivateName(AGENT, "_exit_barrier", 0),
    PrivateName(AGENT, "_record_metrics", 1),
    PrivateName(AGENT, "_record_worker_events", 1),
    PrivateName(AGENT, "_remaining_restarts", is_field=True),
    PrivateName(AGENT, "_exit_barrier_timeout", is_field=True),
    PrivateName(AGENT, "_logs_specs", is_field=True),
    PrivateName(AGENT, "_pcontext", is_field=True),
    PrivateName("torch.distributed.elastic.multiprocessing.api", "_terminate_process_handler"),
    PrivateName("torch.distributed.elastic.multiprocessing.api:MultiprocessContext", "_pc", is_field=True),
    PrivateName(DYNAMIC, "_NodeDesc"),
    PrivateName(DYNAMIC, "_RendezvousState"),
    PrivateName("torch.distributed.distributed_c10d:_world", "pg_names", option="hook keep_workers"),
    PrivateName("torch.distributed:ProcessGroup", "_get_backend", option="hook keep_workers"),
    PrivateName("torch.distributed:ProcessGroup", "_device_types", option="hook keep_workers"),
    PrivateName("torch._C._distributed_c10d:Backend", "_get_sequence_number_for_group", option="hook"),
    PrivateName("torch.cuda", "_initialized", option="hook"),
    PrivateName(SUBPROCESS, "_popen", 2, option="preload keep_workers"),
    PrivateName(SUBPROCESS, "_stdout", is_field=True, option="preload keep_workers"),
    PrivateName(SUBPROCESS, "_stderr", is_field=True, option="preload keep_workers"),
    PrivateName(SUBPROCESS, "local_rank_id", is_field=True, option="preload keep_workers"),
    PrivateName(SUBPROCESS, "proc", is_field=True, option="keep_workers"),
    PrivateName(CONTEXT, "subprocess_handlers", is_field=True, option="keep_workers"),
    PrivateName("torch.distributed.distributed_c10d:_world", "group_count", option="keep_workers"),
)


def check_private_names(options: object) -> None:
    """Raise UnusableError if this PyTorch lacks a name that a job with these ``Options`` needs."""
    users = {name: [option for option in name.option.split() if getattr(options, option)] for name in PRIVATE_NAMES}
    needed = (name for name in PRIVATE_NAMES if not name.option or users[name])
    if not (missing := [name for name in needed if not name.exists()]):
        return
    advice = "install a version of torch that rallypoint's docs/reference/versions.md lists"
    if all(name.option for name in missing):
        remedies = sorted({f"{option}=false" for name in missing for option in users[name]})
        advice += f", or add {','.join(remedies)} to --rdzv-conf"
    problem = f"it lacks or has changed {', '.join(map(str, missing))}"
    raise UnusableError(f"rallypoint cannot run on torch {torch.__version__}", problem, advice)


def _mentions(kind: type, name: str) -> bool:
    """Does any method of the class use this attribute? There is no instance to ask yet."""
    methods = (inspect.unwrap(it) for base in kind.__mro__ for it in vars(base).values() if inspect.isfunction(it))
    return any(inspect.isfunction(method) and name in method.__code__.co_names for method in methods)
