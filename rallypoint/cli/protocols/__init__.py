"""The protocols, as they are seen from outside: a module each."""

from __future__ import annotations

import typing
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from rallypoint.cli.shared.runs import Runs
from rallypoint.impl.transport.etcd_address import Access


class ModelText(typing.Protocol):
    """Describes the steps and states of a model in words."""

    def request_text(self, request: Any, /) -> str:
        """A request of the model in words; "" for None, an event."""

    def reply_text(self, reply: Any, /) -> str:
        """A reply in words; "" for None."""

    def state_text(self, rules: Any, state: Any) -> str:
        """The document of a state in short."""

    def is_theirs(self, config: Any, slot: int) -> bool:
        """Whether this worker of a configuration of the model is PyTorch's."""


class Protocol(ModelText, typing.Protocol):
    """What the module of a rendezvous protocol has beyond that."""

    def keys(self, state: Any) -> list[tuple[str, str, bool]]:
        """The keys of a state: name, value in short, and whether it may expire."""

    def live(self, access: Access, settings: Mapping[str, Any]) -> list[Runs]:
        """Its live runs, on each kind of server that these options can mean."""

    def recorded(self, rules: Any, items: Iterable[Any]) -> Iterator[tuple[str, str, str]]:
        """Request, reply and document of each item of a recorded run, in words."""
