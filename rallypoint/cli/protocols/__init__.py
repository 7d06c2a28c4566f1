"""A module for each protocol, which describes its steps, its live runs and its recorded runs to the commands."""

from __future__ import annotations

import typing
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from rallypoint.cli.shared.runs import Runs
from rallypoint.impl.transport.etcd_address import Access


class ModelText(typing.Protocol):
    """Describes the steps and states of a model in words."""

    def request_text(self, request: Any, /) -> str:
        """Describe a request of the model. A step without a request gets ""."""

    def reply_text(self, reply: Any, /) -> str:
        """Describe a reply. A step without a reply gets ""."""

    def state_text(self, rules: Any, state: Any) -> str:
        """Summarize the rendezvous document of a state."""

    def is_theirs(self, config: Any, slot: int) -> bool:
        """Return whether the node in this slot follows PyTorch's rules."""


class ClientText(ModelText, typing.Protocol):
    """The module of a model that has clients in place of nodes."""

    def client_text(self, client: Any, /) -> str:
        """Say which call a client makes and how far it is, or how its last call has ended."""


class Protocol(ModelText, typing.Protocol):
    """The module of a rendezvous protocol, which also has live and recorded runs."""

    def keys(self, state: Any) -> list[tuple[str, str, bool]]:
        """List each key of a state with a summary of its value, and whether it may expire."""

    def live(self, access: Access, settings: Mapping[str, Any]) -> list[Runs]:
        """Return a reader of live runs for each kind of server that these options can refer to."""

    def recorded(self, rules: Any, items: Iterable[Any]) -> Iterator[tuple[str, str, str]]:
        """Describe the request, the reply and the document of each item of a recorded run."""
