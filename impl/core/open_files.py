"""Makes room for the connections of a large job, because the usual limit of 1,024 open files ends at about 80 nodes."""

from __future__ import annotations

import logging
import resource
from contextlib import suppress

logger = logging.getLogger(__name__)

OWN_FILES = 100
FILES_PER_WORKER = 10  # Most of these are the pipes that end a worker with its agent.
CONNECTIONS_PER_NODE = 5  # To a rendezvous store. In addition, each worker has one to the workers' store.
HEADROOM_FACTOR = 2  # Connections of the last round linger, and a script may open some of its own.


def reserve_open_files(nodes: int, workers_per_node: int, *, hosts_store: bool) -> None:
    """Raise this process's soft limit of open files, and warn if the hard limit is too low for a job of this size.

    Any node can get rank 0, and then serves the workers' store. Only one ``hosts_store``, that of the rendezvous.
    """
    needed = OWN_FILES + nodes * (workers_per_node + (CONNECTIONS_PER_NODE if hosts_store else 0))
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = HEADROOM_FACTOR * needed + FILES_PER_WORKER * workers_per_node
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return
    with suppress(ValueError, OSError):
        allowed = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
        soft = allowed
    if soft < needed:
        logger.warning(
            "with %d nodes, this node may need %d open files, but it is allowed only %d: raise the hard limit to %d "
            "(ulimit -Hn, LimitNOFILE in systemd, or --ulimit nofile for a container)",
            nodes,
            needed,
            soft,
            wanted,
        )
