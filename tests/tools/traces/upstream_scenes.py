"""Records jobs of two or three unmodified nodes of PyTorch, each through a proxy of its own.

In one job, replies are lost. In the other, a newcomer causes a second round.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

from wiretap import Called, Tap, history

from rallypoint.defects.stage import UPSTREAM, Attempt, Side, wait_until, writes
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.model.etcd.rules import Rules, upstream
from rallypoint.testing.proxies.proxy import ProxyFault
from rallypoint.testing.traces.record import History, Met

PATIENCE = 40.0  # seconds; PyTorch's class sleeps for a second after most failures
TTLS: dict[str, Any] = {"setup_ttl": 6, "joinable_ttl": 6, "frozen_ttl": 6, "keep_alive_ttl": 6}  # seconds


class UpstreamWorker:
    """A node with PyTorch's class, in this process, for the run "job" below ``prefix`` on ``server``."""

    def __init__(self, server: EtcdServer, name: str, prefix: str, bounds: tuple[int, int]) -> None:
        self.tap = Tap(("127.0.0.1", server.get_port()))
        self._name = name
        self._attempts = 0
        self._call()
        options = {**TTLS, "etcd_prefix": prefix, "timeout": int(PATIENCE), "last_call_timeout": 1}
        self.handler: Any = Side(UPSTREAM).handler(self.tap.endpoint, *bounds, **options)

    def _call(self) -> None:
        self.tap.heard.append(Called(f"{self._name}.{self._attempts}"))
        self._attempts += 1

    def meet(self, *, again: bool = False) -> Attempt:
        """Begin to join. The constructor and the first rendezvous count as one attempt."""
        if again:
            self._call()

        def go() -> tuple[int, int, int]:
            version, rank, world = self.handler._rdzv_impl.rendezvous_barrier()
            met = Met(0, int(version), rank, world, "")
            self.tap.heard.append(met)
            return met.version, met.rank, met.world

        return Attempt(go)

    def close(self) -> None:
        """Stop the node's renewals, and close its connections."""
        self.handler._rdzv_impl.__del__()
        self.tap.close()


@contextlib.contextmanager
def workers(server: EtcdServer, count: int, prefix: str, bounds: tuple[int, int]) -> Iterator[list[UpstreamWorker]]:
    """Start this many nodes."""
    with contextlib.ExitStack() as stack:
        found = []
        for number in range(count):
            found.append(UpstreamWorker(server, f"upstream-{number}", prefix, bounds))
            stack.callback(found[-1].close)
        yield found


def recorded(prefix: str, bounds: tuple[int, int], team: Sequence[UpstreamWorker]) -> tuple[Rules, list[History]]:
    """Return PyTorch's rules for this run, and what its nodes have done so far."""
    rules = upstream(Rules(*bounds, root=f"{prefix}/run_job/rdzv", **TTLS))
    return rules, [history(rules, list(worker.tap.heard)) for worker in team]


def _all_meet(attempts: Sequence[Attempt]) -> None:
    for attempt in attempts:
        if not attempt.returned(PATIENCE):
            raise TimeoutError(f"PyTorch's workers did not meet: {attempt.told()}")


def two_with_a_lost_join(server: EtcdServer, prefix: str) -> tuple[Rules, list[History]]:
    """Two nodes join. Each loses the reply to its first join, repeats it, and is refused (defect L-J)."""
    bounds = (2, 2)
    with workers(server, 2, prefix, bounds) as team:
        for worker in team:
            worker.tap.order(ProxyFault.DROP_REPLY, writes("/active_version", '"participants": [0'))
        _all_meet([worker.meet() for worker in team])
        return recorded(prefix, bounds, team)


def three_meet_again(server: EtcdServer, prefix: str) -> tuple[Rules, list[History]]:
    """Two nodes form a round. They notice that a third one waits, and all three form the next round."""
    bounds = (2, 3)
    with workers(server, 3, prefix, bounds) as team:
        _all_meet([worker.meet() for worker in team[:2]])
        for worker in team:  # A full group ends the last call, so a slow worker is not left out.
            worker.handler._rdzv_impl._last_call_timeout = PATIENCE
        late = team[2].meet()
        if not wait_until(lambda: all(worker.handler.num_nodes_waiting() > 0 for worker in team[:2]), PATIENCE):
            raise TimeoutError("the members did not see the third worker")
        _all_meet([*(worker.meet(again=True) for worker in team[:2]), late])
        return recorded(prefix, bounds, team)
