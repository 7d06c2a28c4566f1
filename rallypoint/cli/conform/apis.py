"""The six APIs of PyTorch's etcd rendezvous that torch-npu verifies, and the official tests that cover each of them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple


class OfficialTest(NamedTuple):
    """A test of PyTorch's, by its file without the suffix and by its method."""

    file: str
    method: str


def _tests(file: str, prefix: str, *endings: str) -> tuple[OfficialTest, ...]:
    return tuple(OfficialTest(file, f"test_{prefix}{ending}") for ending in endings)


BACKEND, HANDLER, SERVER = FILES = ("etcd_rendezvous_backend_test", "etcd_rendezvous_test", "etcd_server_test")

_CREATES = _tests(
    BACKEND,
    "create_backend_returns_backend",
    "",
    "_if_protocol_is_not_specified",
    "_if_read_timeout_is_not_specified",
)
_REFUSES = _tests(
    BACKEND, "create_backend_raises_error_if_", "etcd_is_unreachable", "protocol_is_invalid", "read_timeout_is_invalid"
)
_GETS = _tests(
    BACKEND,
    "get_state_",
    "returns_backend_state",
    "returns_none_if_backend_state_does_not_exist",
    "raises_error_if_backend_state_is_corrupt",
)
_SETS = _tests(
    BACKEND,
    "set_state_",
    "sets_backend_state_if_it_does_not_exist",
    "sets_backend_state_if_token_is_current",
    "returns_current_backend_state_if_token_is_old",
    "returns_current_backend_state_if_token_is_none",
    "returns_current_backend_state_if_token_is_invalid",
)

APIS: Mapping[str, tuple[OfficialTest, ...]] = {
    "EtcdRendezvousHandler": (
        *_tests(HANDLER, "", "etcd_rdzv_basic_params", "etcd_rdzv_additional_params", "get_backend"),
        OfficialTest(SERVER, "test_etcd_server_with_rendezvous"),
    ),
    "create_backend": (*_CREATES, *_REFUSES, OfficialTest(BACKEND, "test_get_waits_for_store_prefix_key")),
    "EtcdRendezvousBackend": (*_GETS, *_SETS),
    "EtcdRendezvousBackend.get_state": _GETS,
    "EtcdRendezvousBackend.name": _CREATES,
    "EtcdRendezvousBackend.set_state": _SETS,
}
