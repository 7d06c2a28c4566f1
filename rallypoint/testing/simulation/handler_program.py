"""The simulation's copy of the product for bare handlers. It also has PyTorch's handlers, and a user's subclass."""

from __future__ import annotations

import builtins
import importlib.util
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import etcd
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import _NodeDesc, _RendezvousState

from rallypoint.testing.simulation import python_etcd, stdlib
from rallypoint.testing.simulation.loader import SimulatedCode

_RENDEZVOUS = "torch.distributed.elastic.rendezvous"
_PYTORCH_MODULES = ("utils", "dynamic_rendezvous", "etcd_store", "etcd_rendezvous", "etcd_rendezvous_backend")
_PYTHON_ETCD = SimpleNamespace(**{**vars(etcd), "Client": python_etcd.Client})


class HandlerProgram(SimulatedCode):
    """The simulation's copy of the product for bare handlers.

    ``model/`` is not copied, so that a test can compare the nodes' requests with the model's own classes.

    The ``users_modules`` are copied, too. They may be files of tests, so what the simulation lacks stays real for them.
    """

    def __init__(self, users_modules: Sequence[str] = ()) -> None:
        self._users_modules = [name for name in users_modules if not _is_simulated(name)]
        added = [*(f"{_RENDEZVOUS}.{name}" for name in _PYTORCH_MODULES), *self._users_modules]
        self.copied_modules = added
        super().__init__()
        for name in added:
            self.module(name)

    def module(self, name: str) -> Any:
        if name.startswith(("rallypoint.model", "urllib3")):
            return importlib.import_module(name)
        return _PYTHON_ETCD if name == "etcd" else super().module(name)

    def _import(
        self, name: str, importer: Any = None, _: object = None, fromlist: Sequence[str] | None = (), level: int = 0
    ) -> Any:
        if importer and importer["__name__"].removeprefix(self._prefix) in self._users_modules:
            name, level = importlib.util.resolve_name("." * level + name, importer["__package__"]), 0
            if not (_is_simulated(name) or name in self._users_modules):
                return builtins.__import__(name, fromlist=fromlist or ())
        return super()._import(name, importer, _, fromlist, level)

    def _adapt(self, name: str, namespace: dict[str, Any]) -> None:
        if name == f"{_RENDEZVOUS}.dynamic_rendezvous":  # A pickle names these two by their real module.
            namespace.update(_NodeDesc=_NodeDesc, _RendezvousState=_RendezvousState)


def _is_simulated(name: str) -> bool:
    package = name.partition(".")[0]
    return package in ("torch", "etcd", *stdlib.REPLACEMENTS) or name.startswith("rallypoint.impl")
