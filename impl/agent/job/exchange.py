"""The keys of the rank exchange, on the store of a rendezvous. ``model/agent/job/machine/exchanging.py`` has its steps.

Every wait raises DistError if the round breaks. Nothing is ever assumed in place of a missing value.

A node that was held up can find other keys than those of its round: the others delete theirs once a later round has
started, and a store that has come back empty counts its rounds anew. So a value names the attempt or the round that it
is for. Where it cannot, the node makes sure afterwards that its round still exists.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

from torch.distributed import DistStoreError
from torch.distributed.elastic.rendezvous import RendezvousInfo

from rallypoint.impl.agent.job.record import decode_stored
from rallypoint.model.agent.job.assignments import Address, Application, Assignment, is_of_other_exchange
from rallypoint.model.agent.job.fencing import GivenPort
from rallypoint.model.core.codec import encode

_KEYS = "rallypoint/job"


class _Announcement(NamedTuple):
    """An ``Address``, and all ports that workers may connect to."""

    host: str
    port: int
    ports: tuple[GivenPort, ...] = ()
    round_id: str = ""


class RankExchange:
    """One node's part, under this ``ticket``, in the exchange after the rendezvous that returned ``info``.

    ``is_round_over`` asks the store whether that rendezvous has been superseded or lost.
    """

    def __init__(self, info: RendezvousInfo, ticket: str, is_round_over: Callable[[], bool]) -> None:
        self._ticket = ticket
        self._is_round_over = is_round_over
        self._store: Any = info.store  # PyTorch's stubs do not admit bytes as values.
        self._rank = info.rank
        self._offer_keys = [f"{_KEYS}/offer/{rank}" for rank in range(info.world_size)]

    def publish_offer(self, application: Application) -> None:
        self._store.set(self._offer_keys[self._rank], encode(application))

    def has_offers(self, count: int | None, seconds: float) -> bool:
        """Call it after PyTorch's exchange."""
        keys = self._offer_keys[:count]
        if os.environ.get("TORCH_ELASTIC_WORKER_IDENTICAL") == "1":  # PyTorch's exchange has waited for nobody.
            deadline = time.monotonic() + seconds
            try:
                self._store.wait(keys, timedelta(seconds=seconds))
            except DistStoreError:
                if time.monotonic() < deadline:
                    raise
        return bool(self._store.check(keys))

    def is_mixed(self, proposal: bool | None) -> bool:
        if proposal is None:
            answer = self._store.get(f"{_KEYS}/mixed")
        else:
            answer = self._store.compare_set(f"{_KEYS}/mixed", b"", b"yes" if proposal else b"no")
        if answer == b"yes":
            self._check_origin("", self._ticket)
        return bool(answer == b"yes")

    def collect_offers(self) -> list[Application]:
        applications = [decode_stored(Application, text) for text in self._store.multi_get(self._offer_keys)]
        self._check_origin(applications[self._rank].offer.member.ticket, self._ticket)
        return applications

    def publish_assignments(self, assignments: Sequence[Assignment]) -> None:
        keys = [f"{_KEYS}/assignment/{rank}" for rank in range(len(assignments))]
        self._store.multi_set(keys, [encode(assignment) for assignment in assignments])

    def wait_for_assignment(self) -> Assignment:
        assignment = decode_stored(Assignment, self._store.get(f"{_KEYS}/assignment/{self._rank}"))
        self._check_origin(assignment.ticket, self._ticket)
        return assignment

    def publish_address(self, address: Address, ports: tuple[GivenPort, ...], round_id: str) -> None:
        self._store.set(f"{_KEYS}/address", encode(_Announcement(address.host, address.port, ports, round_id)))

    def wait_for_address(self, round_id: str) -> tuple[Address, tuple[GivenPort, ...]]:
        """Return the address of the workers' store, and the ports that are in use."""
        announced = decode_stored(_Announcement, self._store.get(f"{_KEYS}/address"))
        self._check_origin(announced.round_id, round_id)
        return Address(announced.host, announced.port), announced.ports

    def _check_origin(self, found: str, expected: str) -> None:
        if is_of_other_exchange(found, expected, self._is_round_over):
            raise DistStoreError("the round ended while this node was held up")
