"""Drop-in for ``torch.distributed.elastic.rendezvous.etcd_rendezvous``, with the same wire format.

This module creates the handlers of the etcd backends. The handler itself is in ``core/handler.py``.

It has PyTorch's public names, except for the phases of ``EtcdRendezvous``, such as ``join_phase``: the model takes
those steps. ``docs/verification/from_pytorch.md`` leads from each of PyTorch's methods to the model and to TLA+, and
``examples/two_nodes.py`` prints the steps of one rendezvous.

Source of the contract: PyTorch documentation, "Rendezvous" (``torch.distributed.elastic.rendezvous``).
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, replace
from functools import partial
from typing import Any, TypeVar

from torch.distributed.elastic.rendezvous import (
    RendezvousParameters,
)

from rallypoint.impl.core.handler import Handler, record_creation_failure
from rallypoint.impl.core.options import DEFAULTS, Options, normalize_config, parse_ttl
from rallypoint.impl.core.rendezvous import REQUEST_TIMEOUT_S, Rendezvous, rendezvous_errors
from rallypoint.impl.core.retry import wait_for_store
from rallypoint.impl.etcd.rendezvous import EtcdRendezvous
from rallypoint.impl.etcd3.rendezvous import Etcd3Rendezvous
from rallypoint.impl.etcd_options import OPTIONS, TTLS, parse_etcd_options, rendezvous_parameters
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_access import access_to, check_password, is_v2_unprotected
from rallypoint.impl.transport.etcd_endpoints import Endpoints
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.impl.transport.pytorch_errors import pytorch_errors

__all__ = [
    "OPTIONS",
    "EtcdRendezvous",
    "EtcdRendezvousHandler",
    "EtcdRendezvousRetryImmediately",
    "EtcdRendezvousRetryableFailure",
    "create_rdzv_handler",
    "rendezvous_parameters",
]

logger = logging.getLogger(__name__)

MAX_ATTEMPTS_S = 30.0  # A long keep_alive_ttl allows for a slow etcd, but a request that hangs must still be repeated.
NO_ETCD_ADVICE = "if you run no etcd, use --rdzv-backend=rallypoint-c10d, which needs none"
V2_UNPROTECTED_WARNING = (
    "run %r: etcd at %s asks for a user in its v3 API only. This run uses v2, where everybody can read and change it, "
    "and no password is checked: start etcd without --enable-v2, or give all nodes --rdzv-backend=rallypoint-etcd3"
)

# PyTorch has no options for its TTLs, so programs assign to these. Each is the default of an option for every handler
# and ``EtcdRendezvous`` that is created afterwards.
CONST_ETCD_SETUP_TTL = DEFAULTS.setup_ttl
CONST_ETCD_JOINABLE_EPHEMERAL_TTL = DEFAULTS.joinable_ttl
CONST_ETCD_FROZEN_TTL = DEFAULTS.frozen_ttl
CONST_WORKER_KEEPALIVE_TTL = DEFAULTS.keep_alive_ttl
CONST_RUNID_SUBROOT_TTL = DEFAULTS.closed_ttl  # Only a closed run expires, and never one that is in use (L-A).


def _read_constants() -> dict[str, int]:
    return {
        "setup_ttl": parse_ttl("CONST_ETCD_SETUP_TTL", CONST_ETCD_SETUP_TTL),
        "joinable_ttl": parse_ttl("CONST_ETCD_JOINABLE_EPHEMERAL_TTL", CONST_ETCD_JOINABLE_EPHEMERAL_TTL),
        "frozen_ttl": parse_ttl("CONST_ETCD_FROZEN_TTL", CONST_ETCD_FROZEN_TTL),
        "keep_alive_ttl": parse_ttl("CONST_WORKER_KEEPALIVE_TTL", CONST_WORKER_KEEPALIVE_TTL),
        "closed_ttl": parse_ttl("CONST_RUNID_SUBROOT_TTL", CONST_RUNID_SUBROOT_TTL),
    }


EtcdRendezvous._default_ttls = staticmethod(_read_constants)


class EtcdRendezvousRetryableFailure(Exception):  # noqa: N818
    """Upstream's name. Never raised here: what upstream retries, the model decides."""


class EtcdRendezvousRetryImmediately(Exception):  # noqa: N818
    """Upstream's name. Never raised here: what upstream retries, the model decides."""


_Http = TypeVar("_Http")
_Run = TypeVar("_Run", bound=Rendezvous[Any])


class EtcdRendezvousHandler(Handler[EtcdRendezvous]):
    """The replacement for PyTorch's handler of this name, on etcd's v2 API."""

    @contextlib.contextmanager
    def _failures_recorded(self, call: str) -> Iterator[None]:
        with pytorch_errors(), super()._failures_recorded(call):
            yield


class Etcd3RendezvousHandler(Handler[Etcd3Rendezvous]):
    """The handler on etcd's v3 API."""


@pytorch_errors()
def create_rdzv_handler(params: RendezvousParameters | str, *, agent_store: bool = False) -> EtcdRendezvousHandler:
    """Create a handler of ``rallypoint-etcd``, which uses the keys of PyTorch's ``etcd`` on the v2 API.

    Args:
        params: The endpoint, the run id, MIN and MAX, and the options. The endpoint is HOST[:PORT], or several of them
            with commas. A string is a URL, as for ``rendezvous_parameters``.
        agent_store: Whether this process serves the workers' store, as torchrun expects with ``use_agent_store``.

    Returns:
        A handler that has not joined a round yet.

    Raises:
        ValueError: An option is unknown or unusable.
        RendezvousConnectionError: etcd cannot be reached or used.
    """
    params = rendezvous_parameters(params) if isinstance(params, str) else params
    with record_creation_failure(params, "create_rdzv_handler"):
        return _v2_handler(params, _parse_options(params), agent_store)


def create_etcd3_handler(params: RendezvousParameters, *, agent_store: bool = False) -> Etcd3RendezvousHandler:
    """Create a handler on etcd's v3 API. PyTorch's nodes cannot join its runs.

    Args:
        params: The endpoint, the run id, MIN and MAX, and the options. The endpoint is HOST[:PORT], or several of them
            with commas.
        agent_store: Whether this process serves the workers' store, as torchrun expects with ``use_agent_store``.

    Returns:
        A handler that has not joined a round yet.

    Raises:
        ValueError: An option is unknown or unusable.
        RendezvousConnectionError: etcd cannot be reached or used.
    """
    with record_creation_failure(params, "create_etcd3_handler"):
        return _v3_handler(params, _parse_options(params, "etcd3"), agent_store)


def create_handler(
    params: RendezvousParameters, *, agent_store: bool = False
) -> EtcdRendezvousHandler | Etcd3RendezvousHandler:
    """Create a handler on the v2 API if etcd offers it, and otherwise on the v3 API.

    All nodes of a run must choose the same API, so the choice depends only on how etcd was started. The v2 API comes
    first because the run may include PyTorch's nodes, which know no other.

    Args:
        params: The endpoint, the run id, MIN and MAX, and the options. The endpoint is HOST[:PORT], or several of them
            with commas.
        agent_store: Whether this process serves the workers' store, as torchrun expects with ``use_agent_store``.

    Returns:
        A handler that has not joined a round yet.

    Raises:
        ValueError: An option is unknown or unusable.
        RendezvousConnectionError: etcd cannot be reached or used.
    """
    with record_creation_failure(params, "create_handler"):
        options = _parse_options(params)
        http, prefix = _connect(params, options, EtcdHttp), options.etcd_prefix
        with rendezvous_errors("cannot use etcd"), contextlib.closing(http):
            offered = wait_for_store(partial(http.offers_v2, prefix), options.timeout, NO_ETCD_ADVICE)
            deadline = time.monotonic() + min(REQUEST_TIMEOUT_S, options.timeout)
            if offered and is_v2_unprotected(http, prefix, deadline):
                logger.warning(V2_UNPROTECTED_WARNING, params.run_id, http.endpoint)
        return (_v2_handler if offered else _v3_handler)(params, options, agent_store)


def _parse_options(params: RendezvousParameters, backend: str = "etcd") -> Options:
    given = normalize_config(params.config)
    defaults: dict[str, Any] = {name: ttl for name, ttl in _read_constants().items() if name not in given}
    return replace(parse_etcd_options(params.config, backend), **defaults)


def _v2_handler(params: RendezvousParameters, options: Options, agent_store: bool) -> EtcdRendezvousHandler:
    http = _connect(params, options, EtcdHttp)
    with rendezvous_errors("cannot use etcd"):
        check_password(http, options.etcd_prefix)
    rendezvous = _rendezvous(EtcdRendezvous, http, params, options, TTLS)
    return EtcdRendezvousHandler(
        rendezvous, params.local_addr, backend=params.backend, agent_store=agent_store, options=options
    )


def _v3_handler(params: RendezvousParameters, options: Options, agent_store: bool) -> Etcd3RendezvousHandler:
    http = _connect(params, options, Etcd3Http)
    rendezvous = _rendezvous(Etcd3Rendezvous, http, params, options, ("keep_alive_ttl", "closed_ttl"))
    return Etcd3RendezvousHandler(
        rendezvous, params.local_addr, backend=params.backend, agent_store=agent_store, options=options
    )


def _connect(params: RendezvousParameters, options: Options, api: Callable[..., _Http]) -> _Http:
    access = access_to(params.endpoint, options.protocol, asdict(options))
    with rendezvous_errors("cannot use etcd"):
        # Endpoints that hang, or whose machines are off, leave time for the last one.
        all_attempts = min(max(REQUEST_TIMEOUT_S, options.keep_alive_ttl), MAX_ATTEMPTS_S)
        return api(access, attempt_timeout=all_attempts / (len(access.endpoints) + 1))


def _rendezvous(
    kind: Callable[..., _Run], http: Endpoints, params: RendezvousParameters, options: Options, ttls: Iterable[str]
) -> _Run:
    run = options.etcd_prefix, params.run_id, params.min_nodes, params.max_nodes
    times = options.timeout, options.last_call_timeout
    rendezvous = kind(http, *run, *times, ttls={name: getattr(options, name) for name in ttls})
    http.learn_members()
    return rendezvous
