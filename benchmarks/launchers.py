"""The launchers that are compared, with their settings, and how to start their agents and handlers in a fork."""

from __future__ import annotations

import importlib
import importlib.util
import os
import tempfile
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

FT_PACKAGE = "nvidia_resiliency_ext"
FT_MODULES = (f"{FT_PACKAGE}.fault_tolerance.launcher", f"{FT_PACKAGE}.fault_tolerance.ft_rendezvous_barrier")


@dataclass(frozen=True)
class Launcher:
    """``options`` are for its command line, and ``conf`` is for --rdzv-conf."""

    name: str
    backend: str
    options: tuple[str, ...] = ()
    conf: str = ""
    environment: dict[str, str] = field(default_factory=dict)

    @property
    def is_ft(self) -> bool:
        return self.name.startswith("ft_launcher")

    @property
    def is_ours(self) -> bool:
        return self.backend.startswith("rallypoint")

    @property
    def preloads(self) -> bool:
        return "preload=" in self.conf

    @property
    def is_installed(self) -> bool:
        package = FT_PACKAGE if self.is_ft else "torchft" if self == TORCHFT else "torch"
        return importlib.util.find_spec(package) is not None

    @property
    def settings(self) -> list[str]:
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        return [*variables, *self.options, *([f"--rdzv-conf={self.conf}"] if self.conf else [])]

    def import_modules(self) -> None:
        """Import what its nodes would, so that their forks need not."""
        importlib.import_module("torch.distributed.run")
        for module in FT_MODULES if self.is_ft else ():
            importlib.import_module(module)
        for module in ("dynamic_rendezvous", "etcd_rendezvous", "agent.elastic_agent") if self.is_ours else ():
            importlib.import_module(f"rallypoint.impl.{module}")

    def prepare_agent(self) -> None:
        """Call this in the fork of a ``TorchrunJob``'s agent."""
        from torch.distributed import run as torchrun

        os.environ.update(self.environment)
        if self.is_ft:
            torchrun.main = _ft_launcher_in_fork().main

    def create_handler(self, endpoint: str, size: int, number: int) -> Any:
        """Return the handler of one node, as its agent would create it. Node 0 hosts a TCPStore."""
        from torch.distributed.elastic.rendezvous import RendezvousParameters
        from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

        config: dict[str, Any] = {"is_host": number == 0} if "c10d" in self.backend else {}
        if self.is_ft:
            _ft_launcher_in_fork()._register_ft_rdzv_handler()
            config["is_store_host"] = number == 0
        address = f"127.0.{number // 250}.{number % 250 + 1}"
        handler = get_rendezvous_handler(
            RendezvousParameters(self.backend, endpoint, "job", size, size, address, **config)
        )
        if self.is_ft:
            handler.set_worker_group(SimpleNamespace(spec=SimpleNamespace(local_world_size=1)))
            handler.num_nodes_waiting = handler.is_next_round_open  # This is what its agent polls.
        return handler


def _ft_launcher_in_fork() -> Any:
    """It names a socket after its process when it is imported, so every fork needs a new name."""
    modules = [importlib.import_module(module) for module in FT_MODULES]
    for module in modules:
        module.FT_LAUNCHER_IPC_SOCKET = f"{tempfile.gettempdir()}/_ft_launcher{os.getpid()}.socket"
    return modules[0]


UNSHARED_STORE = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
C10D = Launcher("c10d", "c10d")
C10D_TUNED = Launcher(
    "c10d, tuned", "c10d", conf="last_call_timeout=1,keep_alive_interval=1", environment=UNSHARED_STORE
)
FT = Launcher(
    "ft_launcher",
    "c10d",
    (
        "--monitor-interval=0.1",
        "--ft-gpu-memory-reclaim-timeout=0",
        "--ft-enable-nic-healthcheck=false",
        "--ft-max-no-progress-cycles=0",
    ),
)
OUR_C10D = Launcher("rallypoint-c10d", "rallypoint-c10d")
OUR_ETCD3 = Launcher("rallypoint-etcd3", "rallypoint-etcd3")
OURS = (OUR_C10D, OUR_ETCD3)
OUR_PRELOAD = replace(OUR_C10D, name="rallypoint-c10d, preload", conf="preload=true")
OUR_KEEP_WORKERS = replace(OUR_C10D, name="rallypoint-c10d, keep_workers", conf="keep_workers=true")
TORCHFT = Launcher("torchft", "static")  # Its workers need no agent.

# These notice a silent node or a hung worker after the same time as C10D_TUNED notices a silent node.
TIMEOUT_S = 3
FT_HEARTBEATS = replace(
    FT,
    name="ft_launcher, heartbeats",
    options=(*FT.options, f"--ft-rank-heartbeat-timeout={TIMEOUT_S}", "--ft-workload-check-interval=0.1"),
    environment={"FT_HEARTBEATS": "1"},
)
OUR_HEARTBEATS = replace(OUR_C10D, name="rallypoint-c10d, fast heartbeats", conf="keep_alive_interval=1")
OUR_HANG_TIMEOUT = replace(OUR_C10D, name="rallypoint-c10d, hang timeout", conf=f"hang_timeout={TIMEOUT_S}")
