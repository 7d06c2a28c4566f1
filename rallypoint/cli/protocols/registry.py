"""Finds the module that describes a protocol in words."""

from __future__ import annotations

from importlib import import_module
from types import ModuleType

from rallypoint.cli.protocols import ClientText, ModelText, calls, dynamic, etcd, etcd3, register, store
from rallypoint.cli.protocols import Protocol as RunText
from rallypoint.spec.parts import Protocol


class _WithoutRequests:
    """Describes a model that has no requests and none of PyTorch's nodes, so its module only describes states."""

    def __init__(self, module: ModuleType) -> None:
        self.HEADINGS, self.state_text = module.HEADINGS, module.state_text

    def request_text(self, request: None) -> str:
        return ""

    def reply_text(self, reply: None) -> str:
        return ""

    def is_theirs(self, config: object, slot: int) -> bool:
        return False


_RUN_TEXTS: dict[str, RunText] = {"etcd": etcd, "etcd3": etcd3, "dynamic": dynamic}
_CLIENT_TEXTS: dict[str, ClientText] = {"register": register, "store": store}
_MODEL_TEXTS: dict[str, ModelText] = {
    **_RUN_TEXTS,
    **_CLIENT_TEXTS,
    "calls": _WithoutRequests(calls),
}


def model_text(protocol: Protocol) -> ModelText:
    """Return what describes the requests and states of a model."""
    if protocol.layer:
        return _WithoutRequests(import_module(f"rallypoint.cli.{protocol.layer}.protocols.{protocol.name}"))
    return _MODEL_TEXTS[protocol.name]


def client_text(protocol: Protocol) -> ClientText:
    """Return what describes the clients of the store or of the register."""
    return _CLIENT_TEXTS[protocol.name]


def run_text(protocol: Protocol) -> RunText:
    """Return what finds and describes live runs. Only the rendezvous protocols have live runs."""
    return _RUN_TEXTS[protocol.name]
