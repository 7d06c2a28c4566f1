"""Checks that a node can reach the workers' store before it starts workers, which would otherwise hang for minutes."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from torch.distributed import DistStoreError

from rallypoint.impl.core.addresses import connect
from rallypoint.impl.core.log import tell
from rallypoint.impl.job.exchange import Address
from rallypoint.impl.job.monitor import RoundMonitor
from rallypoint.model.job.rules import Rules

CONNECT_TIMEOUT_S = 3.0
OWN_ADDRESS_TIMEOUT_S = 10.0  # The name in --local-addr may appear a moment after its node.
PARTITION_TIMEOUT_S = 20.0  # A shorter gap between two nodes is not taken for a wrong configuration.
RETRY_PAUSE_S = 0.2
ADVICE = (
    "give the node with rank 0 a --local-addr that this node can reach, "
    "or name the ports that your firewall allows with --rdzv-conf=ports=FIRST-LAST"
)


def find_wrong_address(
    rules: Rules,
    address: Address,
    monitor: RoundMonitor,
    keep_waiting: Callable[[], None],
    timeout: float,
    *,
    has_had_workers: bool,
) -> str:
    """Wait until the address accepts a connection, and return "". If it is taken to be wrong, return why.

    ``keep_waiting`` raises once the round is over. Raises DistStoreError after ``timeout`` seconds.
    """
    started, has_warned = time.monotonic(), False
    patience = PARTITION_TIMEOUT_S if monitor.node.rank else OWN_ADDRESS_TIMEOUT_S
    while True:
        try:
            connect(*address, CONNECT_TIMEOUT_S).close()
            return ""
        except OSError as error:
            problem = f"cannot reach the workers' store at {address.host}:{address.port} ({error})"
        waited = time.monotonic() - started
        if waited > CONNECT_TIMEOUT_S and not has_warned:
            has_warned = True
            tell(f"{problem}; trying again. If this lasts, {ADVICE}", logging.WARNING)
        is_blamed = rules.blames_address(has_had_workers=has_had_workers, has_waited=waited > patience)
        if is_blamed and (monitor.node.rank == 0 or monitor.probe(0, CONNECT_TIMEOUT_S)):
            return f"{problem}: {ADVICE}"
        if waited > timeout:
            raise DistStoreError(problem)
        keep_waiting()
        time.sleep(RETRY_PAUSE_S)
