"""The protocols, as they are seen from outside: a module each. Whoever adds one adds its module and a line here."""

from __future__ import annotations

import typing
from collections.abc import Mapping, Sequence
from typing import Any

from rallypoint.cli.protocols import etcd, etcd3
from rallypoint.cli.shared.runs import Runs
from rallypoint.impl.etcd_http import Access
from rallypoint.spec.sequence import Event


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

    def live(self, access: Access, settings: Mapping[str, Any]) -> list[Runs]:
        """Its live runs, on each kind of server that these options can mean."""

    def events(self, run: Any) -> tuple[Sequence[Event], Mapping[str, str]]:
        """A recorded run to be drawn, and shorter names for what its texts mention."""


PROTOCOLS: Mapping[str, Protocol] = {"v2": etcd, "v3": etcd3}
"""By the API of etcd. A run that both have is told by the first."""
