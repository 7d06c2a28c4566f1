"""PyTorch as simulated code sees it. Its Python code runs, but no C++ code and no real processes."""

from __future__ import annotations

import importlib
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from types import ModuleType
from typing import Any

from torch.distributed import DistNetworkError

from rallypoint.testing.simulation.kernel import PROCESSOR
from rallypoint.testing.simulation.network import current_network_process
from rallypoint.testing.simulation.tcpstore import TcpStoreServer


class Store:
    """The base class of stores. A greenlet must not be switched while C++ code is on its stack."""

    timeout = timedelta(seconds=300)

    def set_timeout(self, timeout: timedelta) -> None:
        self.timeout = timeout


class PrefixStore(Store):
    def __init__(self, prefix: str, store: Store) -> None:
        self.underlying_store: Any = store
        self.__prefix = f"{prefix}/"
        self.timeout = store.timeout

    def set_timeout(self, timeout: timedelta) -> None:
        self.underlying_store.set_timeout(timeout)

    def __getattr__(self, name: str) -> Any:
        if name in ("set", "get", "add", "append", "compare_set", "delete_key"):
            return partial(self.__call_with_key, name)
        if name in ("check", "wait", "multi_get", "multi_set"):
            return partial(self.__call_with_keys, name)
        raise AttributeError(name)

    def __call_with_key(self, method: str, key: str, *arguments: object) -> Any:
        return getattr(self.underlying_store, method)(self.__prefix + key, *arguments)

    def __call_with_keys(self, method: str, keys: Iterable[str], *arguments: object) -> Any:
        return getattr(self.underlying_store, method)([self.__prefix + key for key in keys], *arguments)


class TCPStore(Store):
    """PyTorch's TCPStore as a server. It serves until its last reference is dropped."""

    _server: TcpStoreServer | None = None

    def __init__(self, host: str, port: int, *, is_master: bool, **_: object) -> None:
        assert is_master, "the simulation has no client of PyTorch's TCPStore"
        try:
            self._server = TcpStoreServer(current_network_process(), port)
        except OSError as error:
            raise DistNetworkError(f"cannot listen on port {port}: EADDRINUSE") from error
        self.port = self._server.listener.port

    def __del__(self) -> None:
        task = PROCESSOR.task
        if self._server is not None and task is not None and task.process is self._server.process:
            self._server.listener.close()


def _do_nothing(*_: object, **__: object) -> None:
    pass


_SILENT = logging.Logger("silent", logging.CRITICAL + 1)
REPLACEMENTS: dict[str, Any] = {
    "Store": Store,
    "PrefixStore": PrefixStore,
    "TCPStore": TCPStore,
    "get_logger": lambda *_: _SILENT,
    "prof": lambda function: function,
    **dict.fromkeys(("record", "construct_and_record_rdzv_event", "put_metric", "initialize_metrics"), _do_nothing),
}
"""By name, because PyTorch exports each of these from several modules."""


class TorchModule:
    """One of PyTorch's modules, with the replacements, and with copies in place of what the copied modules define."""

    def __init__(
        self, name: str, import_module: Callable[[str], Any], copied: Sequence[str], replacements: Mapping[str, object]
    ) -> None:
        self._replacements = replacements
        self.__name__ = name
        self._copied = copied
        self._real = importlib.import_module(name)
        self._import_module = import_module

    def __getattr__(self, name: str) -> Any:
        if not hasattr(self._real, name) and f"{self.__name__}.{name}" in self._copied:
            importlib.import_module(f"{self.__name__}.{name}")
        value = getattr(self._real, name)
        if name in self._replacements:
            value = self._replacements[name]
        elif isinstance(value, ModuleType):
            value = self._import_module(value.__name__)
        elif getattr(value, "__module__", None) in self._copied:
            value = getattr(self._import_module(value.__module__), name)
        vars(self)[name] = value
        return value
