"""The state machine of ``machine.py`` for each handler."""

from __future__ import annotations

from typing import ClassVar

from rallypoint.testing.cluster import NodeKind
from rallypoint.testing.handlers.machine import RendezvousMachine


class EtcdMachine(RendezvousMachine):
    """Our ``EtcdRendezvousHandler``, on etcd's v2 API."""

    backend = "rallypoint-etcd"
    conf: ClassVar[dict[str, str]] = {**RendezvousMachine.conf, "joinable_ttl": "7", "frozen_ttl": "6"}


class Etcd3Machine(RendezvousMachine):
    """Our ``EtcdRendezvousHandler``, on etcd's v3 API."""

    backend = "rallypoint-etcd3"
    pytorch_node_joins = None  # type: ignore[assignment]


class EtcdV2Machine(RendezvousMachine):
    """Our dynamic handler, on our ``EtcdRendezvousBackend``."""

    backend = "rallypoint-etcd-v2"
    conf: ClassVar[dict[str, str]] = {"last_call_timeout": "0.3", "keep_alive_max_attempt": "2"}


class C10dMachine(RendezvousMachine):
    """Our dynamic handler, on a real TCPStore, which loses its data in a restart. The simulator has no such job."""

    backend = "rallypoint-c10d"
    conf: ClassVar[dict[str, str]] = {"last_call_timeout": "0.3"}


class CreateBackendMachine(RendezvousMachine):
    """PyTorch's dynamic handler, on the backend and the store that our ``create_backend`` returns.

    That handler does not tell the members of a round that one of them is lost (defect D-K), so no node is lost here and
    no lease ends. It also restarts again and again while standbys wait (C-M). The model is that of the backend.
    """

    backend = "rallypoint-etcd-v2"
    kind = NodeKind.PYTORCH_HANDLER_ON_OUR_BACKEND
    conf: ClassVar[dict[str, str]] = {"last_call_timeout": "1", "keep_alive_max_attempt": "3600"}
    max_standbys = 0
    node_leaves = node_is_killed = node_is_paused_beyond_its_lease = node_is_cut_off = None  # type: ignore[assignment]
    etcd_has_an_outage = join_times_out = newcomers_wait_in_vain = pytorch_node_joins = None  # type: ignore[assignment]
    worker_waits_for_a_key = None  # type: ignore[assignment]


class PyTorchEtcdMachine(RendezvousMachine):
    """PyTorch's own ``EtcdRendezvousHandler``, which fails this test. It records nothing to compare with the model.

    Its recovery after the faults is not checked either.
    """

    kind = NodeKind.PYTORCH_HANDLER
    conf: ClassVar[dict[str, str]] = {"last_call_timeout": "0", "keep_alive_ttl": "2", "closed_ttl": "3600"}
    join_times_out = pytorch_node_joins = None  # type: ignore[assignment]
    calls_race_under_faults = old_writes_arrive = worker_waits_for_a_key = None  # type: ignore[assignment]
    nodes_depart_down_to = None  # type: ignore[assignment]


class PyTorchDynamicMachine(PyTorchEtcdMachine):
    """PyTorch's own dynamic handler on its own ``etcd-v2``, which fails this test, too."""

    backend = "rallypoint-etcd-v2"
    conf = EtcdV2Machine.conf


MACHINES: dict[str, type[RendezvousMachine]] = {
    "rallypoint-etcd": EtcdMachine,
    "rallypoint-etcd3": Etcd3Machine,
    "rallypoint-etcd-v2": EtcdV2Machine,
    "create_backend": CreateBackendMachine,
}
"""The machines that must pass on both clusters."""
MACHINES_FOR_TLC: dict[str, type[RendezvousMachine]] = {
    machine.backend: type(machine.__name__, (machine,), {"pytorch_node_joins": None})
    for machine in (EtcdMachine, Etcd3Machine, C10dMachine, EtcdV2Machine)
}
"""One machine for each backend. TLC needs the traces of all nodes, and PyTorch's record none."""
