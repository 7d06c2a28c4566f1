"""The methods of PyTorch's ``EtcdRendezvous`` that our protocol does not use.

Those that take no step of the protocol are here for programs that call them. The *phases* take steps, which only the
model may decide, so their names just say what replaces them. ``docs/verification/from_pytorch.md`` lists both kinds.
"""

from __future__ import annotations

import inspect
import json
import threading
import time
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch.distributed.elastic.rendezvous import RendezvousStateError, RendezvousTimeoutError

from rallypoint.impl.core.leases import LeaseKeeper
from rallypoint.impl.core.options import parse_ttl
from rallypoint.impl.core.owner import get_logger
from rallypoint.impl.core.rendezvous import Rendezvous
from rallypoint.impl.core.retry import RETRY_PAUSE_S, retry_while_unavailable, sleep_within
from rallypoint.impl.etcd.client import EtcdV2
from rallypoint.impl.transport.etcd_http import Answer, EtcdHttp, Refusal
from rallypoint.impl.transport.etcd_keys import checked_key, joined_key
from rallypoint.impl.transport.pytorch_errors import also, python_etcd_errors, pytorch_errors
from rallypoint.model.core.refusal import NOTICE
from rallypoint.model.errors import Unavailable
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd.store import ALREADY_EXISTS
from rallypoint.model.etcd.worker import Lease, Rules, Worker, active_version_key

logger = get_logger(__name__)


@dataclass
class StoredState:
    """The key of the rendezvous document, with the field names of python-etcd's ``EtcdResult``."""

    key: str
    value: str
    ttl: int | None
    createdIndex: int  # noqa: N815
    modifiedIndex: int  # noqa: N815
    etcd_index: int
    dir: bool = False


class Phase:
    """An attribute that is missing, also for ``hasattr``. Its AttributeError names the ``actions`` that replace it."""

    def __init__(self, *actions: str) -> None:
        self.actions = actions

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: Any, owner: type) -> Any:
        later_bases = super(PyTorchMethods, owner if instance is None else instance)
        if hasattr(later_bases, self._name):
            return getattr(later_bases, self._name)
        raise AttributeError(f"rallypoint's EtcdRendezvous has no {self._name}(). {self.describe_replacement()}")

    def describe_replacement(self) -> str:
        return (
            f"Call or override rendezvous_barrier(), which does this work as {', '.join(self.actions)} in the TABLE "
            "of rallypoint.model.etcd.worker. See docs/verification/from_pytorch.md"
        )


class _RenewalStop(threading.Event):
    """An event that releases a lease when it is set."""

    def __init__(self, keeper: LeaseKeeper, ticket: int) -> None:
        super().__init__()
        self._keeper, self._ticket = keeper, ticket

    def set(self) -> None:
        self._keeper.release(self._ticket)
        super().set()


class PyTorchMethods(Rendezvous[Worker]):
    """A base of ``EtcdRendezvous``. Its requests are not the protocol's, so they stay out of the trace."""

    rules: Rules
    _http: EtcdHttp
    _directory: str
    _reported_phases: frozenset[str] = frozenset()

    init_phase = Phase("Read", "Wait")
    try_create_rendezvous = Phase("Create", "ReadCounter", "Bump", "Publish")
    join_phase = Phase("Register", "Join", "AwaitPeers")
    join_rendezvous = Phase("Join")
    handle_join_last_call = Phase("Freeze")
    wait_for_peers = Phase("AwaitPeers")
    confirm_phase = Phase("Ready", "Confirm", "AwaitFinal")
    confirm_membership = Phase("Ready", "Confirm")
    wait_for_final = Phase("AwaitFinal")
    handle_existing_rendezvous = Phase("CheckAlive", "Announce", "Monitor")
    announce_self_waiting = Phase("Queue", "Announce")
    wait_for_rendezvous_to_free = Phase("Monitor", "Destroy")

    def get_path(self, path: str) -> str:
        """Return the absolute key of ``path`` in this run's directory."""
        return f"{self._directory}/{path.removeprefix('/')}"

    @pytorch_errors()
    def get_rdzv_state(self) -> tuple[StoredState, dict[str, Any]]:
        """Return the key of the rendezvous document, and the document as a dictionary.

        Raises RendezvousStateError if there is none. That error is python-etcd's EtcdKeyNotFound, too.
        """
        key = active_version_key(self.rules)
        reply = self._call_etcd("GET", key, {})
        if isinstance(reply, Refusal):
            message = f"run {self.run_id!r} has no state at {key}: ask again when a node has opened a round"
            raise also(RendezvousStateError(message), *python_etcd_errors("EtcdKeyNotFound"))
        node, text = reply.node, reply.node.value or ""
        with self._translated_errors():
            docs.parse(text)  # This raises for a broken document.
        stored = StoredState(key, text, node.ttl, node.created, node.modified, reply.index)
        return stored, json.loads(text.removeprefix(NOTICE))

    @pytorch_errors()
    def try_wait_for_state_change(
        self, etcd_index: int, timeout: float | None = None
    ) -> tuple[StoredState, dict[str, Any]]:
        """Wait for ``timeout`` seconds at most for a change at ``etcd_index`` or later, and return ``get_rdzv_state``.

        Raises RendezvousTimeoutError if the timeout of the rendezvous passes first, counted from this call.
        """
        seconds = self._timeout if timeout is None else min(timeout, self._timeout)
        deadline, change = time.monotonic() + seconds, None
        with self._translated_errors():
            while change is None and time.monotonic() < deadline:
                try:
                    change = self._http.watch(active_version_key(self.rules), etcd_index, deadline, recursive=False)
                except Unavailable:
                    sleep_within(RETRY_PAUSE_S, deadline)
        if change is None and seconds != timeout:
            raise RendezvousTimeoutError(f"run {self.run_id!r}: no change of its state was seen in {seconds:g} s")
        return self.get_rdzv_state()

    @pytorch_errors()
    def create_path_if_not_exists(self, full_path: str, ttl: int | None = None) -> None:
        """Create a directory, which expires after ``ttl`` seconds if that is given. An existing one stays as it is."""
        expiry = {} if ttl is None else {"ttl": str(parse_ttl("ttl", ttl))}
        reply = self._call_etcd("PUT", joined_key(full_path), {"dir": "true", "prevExist": "false", **expiry})
        if isinstance(reply, Refusal) and reply.code != ALREADY_EXISTS:
            message = f"etcd refuses the directory {full_path} because of the key {reply.cause}: choose another path"
            raise also(RendezvousStateError(message), *python_etcd_errors("EtcdNotDir", "EtcdRootReadOnly"))

    @pytorch_errors()
    def setup_lease_renewal(self, full_path: str, ttl: int) -> threading.Event:
        """Renew a key's TTL until the returned event is set or the key is gone. etcd 3.5 cannot renew a directory."""
        lease = Lease(checked_key(joined_key(full_path)), parse_ttl("ttl", ttl))
        keeper = self._driver.keeper
        return _RenewalStop(keeper, keeper.hold(EtcdV2(self._http, ""), lease, age=lease.ttl))

    def _call_etcd(self, method: str, key: str, params: dict[str, str]) -> Answer | Refusal:
        deadline = self._deadline_after(self._request_timeout)
        with self._translated_errors():
            return retry_while_unavailable(partial(self._http.call, method, key, params, deadline), deadline)

    def _warn_of_overridden_phases(self) -> None:
        """Warn once of each phase that a subclass or a patch defines. It is no error, as its author may call it."""
        for name, phase in PHASES.items():
            if name not in self._reported_phases and inspect.getattr_static(self, name) is not phase:
                self._reported_phases |= {name}
                owner = type(self).__name__
                logger.warning("rallypoint never calls %s.%s(). %s", owner, name, phase.describe_replacement())


PHASES = {name: value for name, value in vars(PyTorchMethods).items() if isinstance(value, Phase)}
