"""The leases that let the keys of a job and of a round's store expire when nobody uses them any more."""

from __future__ import annotations

from contextlib import suppress

from rallypoint.impl.core.leases import keeper_of
from rallypoint.impl.etcd3.client import EtcdV3, lease_id
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd3.store import Grant
from rallypoint.model.etcd3.worker import Lease

STORE_TTL_S = 600.0  # seconds that a store outlives its last renewal
ROUND_LEASES = 16
KEYS_PER_TURN = 127  # A writer takes the next lease after so many keys.
FIRST_KEYS, RANKS_PER_LEASE = 16, 32  # Neighbours share a lease for their first keys, which saves them a grant.


class JobLease:
    """The one lease of a job's few keys. The first write makes it, and the job's nodes keep it alive."""

    def __init__(self, client: EtcdV3, name: str, ttl: float) -> None:
        self._client = client
        self._keeper = keeper_of(client.http.access.endpoints)
        self.name = name
        self._lease = Lease(name, ttl)
        self._ticket: int | None = None

    def choose(self, keys: int) -> int:
        return lease_id(self.name)

    def ensure(self, lease: int, deadline: float) -> None:
        self._client.perform(Grant(*self._lease), deadline)
        self.hold()

    def hold(self) -> None:
        """Keep the lease alive, whoever makes it."""
        if self._ticket is None or self._keeper.lost(self._ticket):
            self.release()
            self._ticket = self._keeper.hold(self._client, self._lease)

    def release(self) -> None:
        if self._ticket is not None:
            self._keeper.release(self._ticket)
        self._ticket = None


class RoundLeases:
    """The leases of one round's store, as the member with this ``rank`` uses them. The first write to one makes it.

    With users, etcd checks all keys of a lease for each put. So each writer has a lease that its rank gives, and goes
    on to the next one as it writes. But a key must outlive its writer for as long as any member can read it. That is
    why a store has a fixed set of leases, which every member renews in turn, without knowing who has used which.
    """

    def __init__(self, client: EtcdV3, name: str, rank: int) -> None:
        self._client = client
        self._keeper = keeper_of(client.http.access.endpoints)
        self.name = name
        self._rank = rank
        self._names = [name, *(f"{name}#{place}" for place in range(1, ROUND_LEASES))]
        self._written = self._renewals = 0
        self._ticket: int | None = None

    def choose(self, keys: int) -> int:
        is_first = self._written < FIRST_KEYS
        place = self._rank // RANKS_PER_LEASE if is_first else self._rank + self._written // KEYS_PER_TURN
        self._written += keys
        return lease_id(self._names[place % ROUND_LEASES])

    def ensure(self, lease: int, deadline: float) -> None:
        name = next(name for name in self._names if lease_id(name) == lease)
        self._client.perform(Grant(name, STORE_TTL_S), deadline)

    def hold(self) -> None:
        """Renew each lease three times per TTL. They take turns, so that they never hold up the node's own lease."""
        self._ticket = self._keeper.hold(self, Lease(self.name, STORE_TTL_S / ROUND_LEASES))

    def renew(self, _: Lease, deadline: float) -> bool:
        """Renew the next lease, if it exists. After a failure, it is the next one again."""
        with suppress(EtcdUnavailable, UnusableError):
            self._client.renew(Lease(self._names[self._renewals % ROUND_LEASES], STORE_TTL_S), deadline)
            self._renewals += 1
        return True

    def release(self) -> None:
        if self._ticket is not None:
            self._keeper.release(self._ticket)
