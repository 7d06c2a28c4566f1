"""Our handler of PyTorch's dynamic rendezvous, from torchrun's parameters: on c10d's TCPStore, and on etcd.

May live here: options and endpoints. Must not live here: the run itself (``dynamic_run.py``).
"""

from __future__ import annotations

import time
from datetime import timedelta
from functools import partial

from rallypoint.impl.core.handler import Handler, failure_recorded
from rallypoint.impl.core.options import NO_ID, Options, parse_options
from rallypoint.impl.core.outage import POLL_TIMEOUT_S
from rallypoint.impl.core.rendezvous import rendezvous_errors
from rallypoint.impl.core.retry import answered
from rallypoint.impl.dynamic.client import StateClient, StoreLocation
from rallypoint.impl.dynamic.host import Host
from rallypoint.impl.dynamic.rendezvous import LINGER, DynamicRendezvous
from rallypoint.model.dynamic.worker import Rules
from torch.distributed.elastic.rendezvous import RendezvousParameters
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import DEFAULT_PORT
from torch.distributed.elastic.rendezvous.utils import parse_rendezvous_endpoint

BEAT, BEATS = 3, 3  # a node is lost after so many intervals, in seconds, without a heartbeat
ENDING = 30 + 2 * LINGER  # seconds that the host of a closed run may live: torchrun gives its workers 30 to stop
PLAIN_TTL = 12  # seconds: PyTorch's handler sends one every 5 s


class DynamicRendezvousHandler(Handler[DynamicRendezvous]):
    """In the place of torch's handler of this name."""


def create_c10d_handler(params: RendezvousParameters, *, agent_store: bool = False) -> DynamicRendezvousHandler:
    """On c10d's TCPStore, as torch's backend ``c10d``. ``agent_store``: this process serves the workers' store.

    Raises ValueError for unusable options, RendezvousConnectionError if something else listens at the endpoint.
    """
    with failure_recorded(params, "create_c10d_handler"):
        options = parse_options(params.config, "c10d")
        if options.store_type.strip().lower() != "tcp":
            raise ValueError("store_type must be tcp: name HOST:PORT in --rdzv-endpoint")
        host, port = parse_rendezvous_endpoint(params.endpoint, DEFAULT_PORT)
        try:
            host.encode("idna")
        except UnicodeError:
            raise ValueError(f"invalid host name {host!r}: correct --rdzv-endpoint") from None
        timeout = options.read_timeout
        with rendezvous_errors(f"run {params.run_id!r}"):
            store = Host(host, port, params.run_id, timeout, is_host=options.is_host)
            is_alone = params.max_nodes == 1 and params.run_id.startswith(f"{NO_ID}-")
            if is_alone and not store.serves() and store.may_host():
                store = Host("127.0.0.1", 0, params.run_id, timeout, is_host=True)  # it needs no other job's store
            answered(store.greet, time.monotonic() + min(timeout, options.timeout))
            if not store.serves():
                store.outwait(min(ENDING, options.timeout))
        name = f"the store at {host}:{port}"
        todo = (
            "the machine that --rdzv-endpoint names must be one of the nodes, and let the others reach this port. "
            "If that address is forwarded to a node, give the node --rdzv-conf=is_host=1"
        )
        place = StoreLocation(store, store.rounds, store.rounds, (host, port), name, todo, store.serves, store.close)
        return _handler(params, options, place, agent_store)


def create_etcd_v2_handler(params: RendezvousParameters, *, agent_store: bool = False) -> DynamicRendezvousHandler:
    """On the keys of torch's backend ``etcd-v2``. The backend's options are those of ``create_backend``.

    Raises ValueError for unusable options, RendezvousConnectionError if etcd cannot be reached or used.
    """
    from rallypoint.impl.etcd_rendezvous_backend import STATE_PREFIX, create_backend
    from rallypoint.impl.transport.etcd_access import check_password

    with failure_recorded(params, "create_etcd_v2_handler"):
        options = parse_options(params.config, "etcd-v2")
        backend, store = create_backend(params)
        with rendezvous_errors("cannot use etcd"):
            check_password(store.client, STATE_PREFIX)
        backend.limit_timeout(POLL_TIMEOUT_S)  # longer outages are waited out between two questions
        rounds = store.clone()
        rounds.set_timeout(timedelta(seconds=POLL_TIMEOUT_S))
        place = StoreLocation(backend, rounds, store, store.client.access.endpoints[0], "etcd", "is etcd running?")
        return _handler(params, options, place, agent_store)


def _handler(
    params: RendezvousParameters, options: Options, place: StoreLocation, agent_store: bool
) -> DynamicRendezvousHandler:
    ttl = (options.keep_alive_interval or BEAT) * (options.keep_alive_max_attempt or BEATS)
    plain_ttl = ttl if options.keep_alive_interval or options.keep_alive_max_attempt else PLAIN_TTL
    rendezvous = DynamicRendezvous(
        place,
        partial(StateClient, place, params.run_id, ttl, plain_ttl, options.last_call_timeout),
        params.run_id,
        Rules(params.min_nodes, params.max_nodes, ttl),
        options.timeout,
        options.last_call_timeout,
        options.close_timeout,
        params.local_addr,
    )
    return DynamicRendezvousHandler(
        rendezvous, params.local_addr, backend=params.backend, agent_store=agent_store, options=options
    )
