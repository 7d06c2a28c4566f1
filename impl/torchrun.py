"""What torchrun finds by the entry points of group ``torchrun.handlers``.

torch loads every entry point of the group at start-up, whichever backend is asked for, calls it, and registers the
creator that it returns. So nothing heavy is imported before a creator is called.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeAlias

if TYPE_CHECKING:
    from torch.distributed.elastic.rendezvous.api import RendezvousHandler, RendezvousParameters

    Creator: TypeAlias = Callable[[RendezvousParameters], RendezvousHandler]

# What PyTorch's dynamic handler reads, and what its backends read.
HANDLER_OPTIONS = frozenset(
    {
        "join_timeout",
        "last_call_timeout",
        "close_timeout",
        "heartbeat_timeout",
        "keep_alive_interval",
        "keep_alive_max_attempt",
        "cas_backoff_max_seconds",
    }
)
BACKEND_OPTIONS = frozenset(
    {
        "read_timeout",
        "protocol",
        "ssl_cert",
        "cert",
        "ssl_cert_key",
        "key",
        "ca_cert",
        "cacert",
        "username",
        "password",
        "password_file",
        "ttl",
    }
)
C10D_OPTIONS = frozenset({"read_timeout", "is_host", "store_type"})
# The names that torchrun itself and the documentation use, and those that the handler reads (defect B-J).
OTHER_NAMES = {"timeout": "join_timeout", "heartbeat": "heartbeat_timeout"}


def rallypoint() -> Creator:
    """``--rdzv-backend=rallypoint``: our handler, on etcd's v2 API where the server offers it, and on v3 elsewhere."""
    return _creator("etcd", "create_handler", with_own_id)


def rallypoint_etcd() -> Creator:
    """``--rdzv-backend=rallypoint-etcd``: our handler on etcd's v2 API."""
    return _creator("etcd", "create_rdzv_handler", with_own_id)


def rallypoint_etcd3() -> Creator:
    """``--rdzv-backend=rallypoint-etcd3``: our handler on etcd's v3 API."""
    return _creator("etcd", "create_etcd3_handler", with_own_id)


def rallypoint_c10d() -> Creator:
    """``--rdzv-backend=rallypoint-c10d``: our handler on c10d's TCPStore; no etcd is needed."""
    return _creator("dynamic", "create_c10d_handler", _for_c10d)


def rallypoint_etcd_v2() -> Creator:
    """``--rdzv-backend=rallypoint-etcd-v2``: the same handler on the keys of PyTorch's ``etcd-v2``."""
    return _creator("dynamic", "create_etcd_v2_handler", lambda one: with_known_options(with_own_id(one)))


def _creator(module: str, name: str, prepared: Callable[[RendezvousParameters], RendezvousParameters]) -> Creator:
    """The agent serves the workers' store, unless torch's own switch says that the workers do."""

    def create(params: RendezvousParameters) -> Any:
        make = getattr(importlib.import_module(f"rallypoint.impl.{module}_rendezvous"), name)
        return make(prepared(params), agent_store=os.environ.get("TORCH_DISABLE_SHARE_RDZV_TCP_STORE") != "1")

    return create


def _for_c10d(params: RendezvousParameters) -> RendezvousParameters:
    """A job of several nodes needs no id here: the endpoint is its own."""
    return with_known_options(with_own_id(params) if params.max_nodes == 1 else params, C10D_OPTIONS)


def with_own_id(params: RendezvousParameters) -> RendezvousParameters:
    """The parameters; a job of one node that was given no id gets one of its own (R05).

    Raises ValueError for one of several nodes: all jobs without an id would meet.
    """
    from rallypoint.impl.etcd_options import own_run_id

    return _changed(params, own_run_id(params.run_id, params.max_nodes), params.config)


def with_known_options(
    params: RendezvousParameters, of_backend: frozenset[str] = BACKEND_OPTIONS
) -> RendezvousParameters:
    """The parameters under the names that our handler reads. Raises ValueError for an option nobody reads."""
    known = HANDLER_OPTIONS | of_backend
    unknown = sorted(set(params.config) - known - set(OTHER_NAMES))
    if unknown:
        names = ", ".join(sorted(known | set(OTHER_NAMES)))
        raise ValueError(f"unknown rendezvous option {', '.join(unknown)}; the known ones are {names}")
    config = {name: value for name, value in params.config.items() if name in known and value is not None}
    for name, meaning in OTHER_NAMES.items():
        if name in params.config:
            config.setdefault(meaning, params.config[name])
    return _changed(params, params.run_id, config)


def _changed(params: RendezvousParameters, run_id: str, config: dict[str, Any]) -> RendezvousParameters:
    return type(params)(
        params.backend,
        params.endpoint,
        run_id,
        params.min_nodes,
        params.max_nodes,
        params.local_addr,
        **config,
    )
