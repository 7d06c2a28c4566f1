"""What torchrun finds by the entry points of group ``torchrun.handlers``.

torch loads every entry point of the group at start-up, whichever backend is asked for, calls it, and registers the
creator that it returns. So nothing heavy is imported before a creator is called.
"""

from __future__ import annotations

import logging
import operator
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

if TYPE_CHECKING:
    from torch.distributed.elastic.rendezvous.api import RendezvousHandler, RendezvousParameters

    from rallypoint.impl.core.handler import AnyHandler
    from rallypoint.impl.core.options import Options

    Creator: TypeAlias = Callable[[RendezvousParameters], RendezvousHandler]

    class HandlerFactory(Protocol):
        def __call__(self, params: RendezvousParameters, /, *, agent_store: bool) -> AnyHandler: ...


logger = logging.getLogger(__name__)


def rallypoint() -> Creator:
    """``--rdzv-backend=rallypoint``: etcd's v2 API where the server offers it, and its v3 API elsewhere."""

    def create(params: RendezvousParameters) -> RendezvousHandler:
        from rallypoint.impl.etcd_rendezvous import create_handler

        return _create(create_handler, _for_etcd(params))

    _watch_launch_line()  # This serves all our backends, because torch calls every entry point.
    return _explaining_errors(create, "etcd")


def rallypoint_etcd() -> Creator:
    """``--rdzv-backend=rallypoint-etcd``: the protocol of PyTorch's ``etcd``, on etcd's v2 API."""

    def create(params: RendezvousParameters) -> RendezvousHandler:
        from rallypoint.impl.etcd_rendezvous import create_rdzv_handler

        return _create(create_rdzv_handler, _for_etcd(params))

    return _explaining_errors(create, "etcd")


def rallypoint_etcd3() -> Creator:
    """``--rdzv-backend=rallypoint-etcd3``: our protocol on etcd's v3 API."""

    def create(params: RendezvousParameters) -> RendezvousHandler:
        from rallypoint.impl.etcd_rendezvous import create_etcd3_handler

        return _create(create_etcd3_handler, _for_etcd(params))

    return _explaining_errors(create, "etcd3")


def rallypoint_c10d() -> Creator:
    """``--rdzv-backend=rallypoint-c10d``: the protocol of PyTorch's ``c10d``, on a TCPStore that one node hosts."""

    def create(params: RendezvousParameters) -> RendezvousHandler:
        from rallypoint.impl.agent.job.record import read_host_lifetime_s
        from rallypoint.impl.agent.launch_line import read_launch_line
        from rallypoint.impl.dynamic_rendezvous import create_c10d_handler

        is_master = read_launch_line(params.min_nodes, params.max_nodes).is_master
        factory = partial(create_c10d_handler, is_master=is_master, read_host_lifetime_s=read_host_lifetime_s)
        return _create(factory, with_own_id(params) if params.max_nodes == 1 else _with_endpoint(params))

    return _explaining_errors(create, "c10d")


def rallypoint_etcd_v2() -> Creator:
    """``--rdzv-backend=rallypoint-etcd-v2``: the protocol of PyTorch's ``etcd-v2``, on etcd's v2 API."""

    def create(params: RendezvousParameters) -> RendezvousHandler:
        from rallypoint.impl.dynamic_rendezvous import create_etcd_v2_handler

        return _create(create_etcd_v2_handler, _for_etcd(params))

    return _explaining_errors(create, "etcd-v2")


def _watch_launch_line() -> None:
    """torchrun rejects some lines, and replaces the backend of others, before it calls any creator."""
    if "TORCHELASTIC_RUN_ID" in os.environ:  # This is a worker, which has inherited torchrun's variables.
        return
    if not any("rallypoint" in str(word) for word in (*sys.argv[1:], os.environ.get("PET_RDZV_BACKEND"))):
        return
    from rallypoint.impl.agent.launch_line import read_option

    if ours := [name for name in read_option("rdzv-backend", sys.argv) if name.startswith("rallypoint")]:
        from rallypoint.impl.agent.mistakes import explain_rejections, warn_if_replaced

        explain_rejections()
        warn_if_replaced(ours[-1])


def _explaining_errors(create: Creator, backend: str) -> Creator:
    """``backend`` is the name in the table of options."""

    def create_or_explain(params: RendezvousParameters) -> RendezvousHandler:
        from torch.distributed.elastic.rendezvous import RendezvousError

        from rallypoint.impl.agent.launch_line import torchrun_arguments
        from rallypoint.impl.agent.mistakes import check_id, find_mistakes
        from rallypoint.impl.agent.output import without_traceback
        from rallypoint.impl.agent.private_names import check_private_names
        from rallypoint.impl.core.log import tell
        from rallypoint.model.errors import UnusableError

        options = _read_options(params.config, backend)
        with without_traceback(ValueError, UnusableError, RendezvousError, KeyboardInterrupt):
            if args := torchrun_arguments():
                check_id(args, params.max_nodes)
                for mistake in find_mistakes(args, options, (params.min_nodes, params.max_nodes)):
                    tell(mistake, logging.WARNING)
            check_private_names(options)
            _await_earlier_workers(params.run_id, options.timeout, getattr(args, "shutdown_timeout", None))
            return create(params)

    return create_or_explain


def _await_earlier_workers(run_id: str, timeout_s: float, stop_s: float | None) -> None:
    """This comes before the handler, because the other nodes could start a round as soon as it hosts a new store."""
    from torch.distributed.elastic.rendezvous import RendezvousTimeoutError

    from rallypoint.impl.agent.workers.fencing import await_orphaned_guards, list_orphaned_workers
    from rallypoint.impl.core.options import check_run_id
    from rallypoint.model.agent.job.limits import DEFAULT_LIMITS

    if pids := list_orphaned_workers(check_run_id(run_id)):
        from rallypoint.impl.agent.workers.relaunch import stop_orphaned_workers

        if stop_s is None:
            stop_s = int(os.environ.get("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", DEFAULT_LIMITS.stop_s))
        stop_orphaned_workers(pids, save_s=timeout_s / 2, stop_s=stop_s)
    if guards := await_orphaned_guards(check_run_id(run_id), timeout_s):
        pids = list_orphaned_workers(check_run_id(run_id)) or guards
        raise RendezvousTimeoutError(
            f"the workers of a dead agent on this machine have not stopped within {timeout_s:g} s (join_timeout): "
            f"start this node again later, or end them with `kill -KILL {' '.join(map(str, pids))}`"
        )


def _read_options(config: dict[str, Any], backend: str) -> Options:
    """An invalid option would be invalid in every retry."""
    from rallypoint.impl.agent.output import exit_with, without_traceback
    from rallypoint.impl.core.options import read_options

    try:
        with without_traceback(ValueError):
            return read_options(config, backend)
    except ValueError as error:
        with suppress(ValueError):
            own = {name: value for name, value in config.items() if name.replace("-", "_") == "no_retry_exit_code"}
            if code := read_options(own, backend).no_retry_exit_code:
                exit_with(code, partial(operator.is_, error))
        raise


def _create(factory: HandlerFactory, params: RendezvousParameters) -> RendezvousHandler:
    """Create the handler, and have PyTorch's launcher pair it with our agent."""
    from rallypoint.impl.agent.elastic_agent import RallypointAgent
    from rallypoint.impl.agent.launch import successor_run_id
    from rallypoint.impl.agent.launch_line import read_launch_line
    from rallypoint.impl.agent.selection import install_agent
    from rallypoint.impl.core.options import ANY_PORT, normalize_config

    config, line = normalize_config(params.config), read_launch_line(params.min_nodes, params.max_nodes)
    if "rank" not in config and params.max_nodes > 1:
        config.setdefault("node_rank", line.node_rank)
    if line.master_port is not None and not params.endpoint.endswith(f":{line.master_port}"):
        config.setdefault("ports", (line.master_port, *ANY_PORT))
    agent_store = os.environ.get("TORCH_DISABLE_SHARE_RDZV_TCP_STORE") != "1"
    handler = factory(_changed(params, params.run_id, config), agent_store=agent_store)
    if run_id := successor_run_id(handler):
        handler.rendezvous.leave()
        handler = factory(_changed(params, run_id, config), agent_store=agent_store)
        handler.run_id = params.run_id
    install_agent(RallypointAgent)
    return handler


def _for_etcd(params: RendezvousParameters) -> RendezvousParameters:
    """Require an id, and give etcd's name the time of a rendezvous to appear."""
    from rallypoint.impl.core.addresses import wait_for_names
    from rallypoint.impl.core.options import normalize_config, read_options
    from rallypoint.impl.transport.etcd_access import access_to

    params, config = with_own_id(params), normalize_config(params.config)
    timeout = read_options({name: config.get(name) for name in ("timeout", "join_timeout")}, "etcd").timeout
    wait_for_names([host for host, _ in access_to(params.endpoint, "http", {}).endpoints], timeout)
    return params


def _with_endpoint(params: RendezvousParameters) -> RendezvousParameters:
    """Without ``--rdzv-endpoint``, put the store where ``static`` has it: on rank 0, at the master's address."""
    from rallypoint.impl.agent.launch_line import DEFAULT_MASTER, read_launch_line

    if params.endpoint:
        return params
    line = read_launch_line(params.min_nodes, params.max_nodes)
    if not line.master or (line.node_rank is None and line.master == "{}:{}".format(*DEFAULT_MASTER)):
        logger.warning("only nodes on this machine can join: give --rdzv-endpoint or --master-addr for the others")
    if not line.master:
        return params
    is_host = None if line.node_rank is None else line.node_rank == 0
    params = _changed(params, params.run_id, {"is_host": is_host, **params.config})
    params.endpoint = line.master
    return params


def with_own_id(params: RendezvousParameters) -> RendezvousParameters:
    """Return the parameters with a unique run id, if they are for a job of one node that was given none.

    Raises ValueError for a job of several nodes without an id, because all such jobs would join each other.
    """
    from rallypoint.impl.core.options import resolve_run_id

    return _changed(params, resolve_run_id(params.run_id, params.max_nodes), params.config)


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
