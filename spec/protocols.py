"""The protocols. Adding one means adding a file or a folder of its name to each layer, and a line here.

A part is imported when it is asked for: some need torch or hypothesis, which not everybody has.
"""

from __future__ import annotations

from dataclasses import dataclass
from importlib import import_module
from typing import Any


@dataclass(frozen=True)
class Protocol:
    """``module``: in TLA+; the names of those that build on it begin with its own. ``title``: for people."""

    name: str
    module: str
    title: str

    def part(self, place: str) -> Any:
        """The module at a place such as "model.{}.system"."""
        return import_module(f"rallypoint.{place.format(self.name)}")

    @property
    def properties(self) -> Any:
        """``INVARIANTS``, ``LIVENESS``, and ``NEVER``: what must be violated."""
        return self.part("spec.{}")

    @property
    def twin(self) -> Any:
        """See ``tla/tools/twin.py``."""
        return self.part("tla.tools.twin_{}")

    @property
    def shown(self) -> Any:
        """Its requests and states in words, and its live runs from outside."""
        return self.part("cli.protocols.{}")


PROTOCOLS = (
    Protocol("etcd", "Rendezvous", "etcd v2"),
    Protocol("etcd3", "Rendezvous3", "etcd v3"),
    Protocol("dynamic", "Dynamic", "dynamic rendezvous"),
)
REGISTER = Protocol("register", "Register", "register")
"""What the dynamic rendezvous keeps its state in on etcd. It is modelled and searched as they are, but nobody meets."""
MODELLED = (*PROTOCOLS, REGISTER)


def of_module(module: str) -> Protocol:
    """What a module of TLA+ is about; the first protocol, if its name does not tell."""
    fitting = (protocol for protocol in MODELLED if module.startswith(protocol.module))
    return max(fitting, key=lambda protocol: len(protocol.module), default=PROTOCOLS[0])
