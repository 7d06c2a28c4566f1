"""The protocols, as they are seen from outside: a module each. Whoever adds one adds its module and a line here."""

from __future__ import annotations

import typing
from collections.abc import Mapping, Sequence
from typing import Any

from rallypoint.cli.protocols import etcd, etcd3
from rallypoint.cli.status.report import Report
from rallypoint.impl.etcd_http import Access, Endpoints
from rallypoint.spec.sequence import Event


class Runs(typing.Protocol):
    """The live runs on one server. All calls raise UnusableError and EtcdUnavailable; nothing is written.

    ``ABSENT``: what to do about a server without this protocol, as its UnusableError says it.
    """

    ABSENT: str

    @property
    def http(self) -> Endpoints: ...

    def check(self, directory: str | None, deadline: float) -> None:
        """May we look at this run (None: at all of them)?"""

    def reports(self, *, leases: bool) -> Mapping[str, Report]:
        """All runs by their directories. ``leases``: with what is left of them, where that takes more requests."""

    def report(self, directory: str) -> Report | None:
        """None: there is no such run."""


class Words(typing.Protocol):
    """How a module tells the steps and states of its model."""

    def request_text(self, request: Any) -> str:
        """A request of the model in words; "" for None, an event."""

    def reply_text(self, reply: Any) -> str:
        """A reply in words; "" for None."""

    def state_text(self, rules: Any, state: Any) -> str:
        """The document of a state in short."""

    def keys(self, state: Any) -> list[tuple[str, str, bool]]:
        """The keys of a state: name, value in short, and whether it may expire."""


class Protocol(Words, typing.Protocol):
    """What each of the modules has."""

    def Runs(self, access: Access, settings: Mapping[str, Any]) -> Runs:  # noqa: N802
        """The live runs on a server."""

    def events(self, run: Any) -> tuple[Sequence[Event], Mapping[str, str]]:
        """A recorded run to be drawn, and shorter names for what its texts mention."""


PROTOCOLS: Mapping[str, Protocol] = {"v2": etcd, "v3": etcd3}
"""By the API of etcd. A run that both have is told by the first."""
