"""The endpoints and credentials of etcd, from options under the names of either of PyTorch's etcd backends."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from rallypoint.impl.transport.credentials import PasswordRefusedError, read_password
from rallypoint.impl.transport.etcd3_http import Etcd3Http
from rallypoint.impl.transport.etcd_address import Access, parse_endpoints, protocol_of
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable, UnfitAddressError
from rallypoint.impl.transport.etcd_http import EtcdHttp
from rallypoint.model.errors import UnusableError

if TYPE_CHECKING:
    from torch.distributed.elastic.rendezvous import RendezvousParameters


def access_of(params: RendezvousParameters, protocol: str) -> Access:
    """As ``access_to``, for torch's parameters."""
    return access_to(params.endpoint, protocol, params.config)


def access_to(endpoint: str, protocol: str, config: Mapping[str, Any]) -> Access:
    """``endpoint``: as ``parse_endpoints`` takes it; "" is localhost. If it begins with https://, that is the protocol.

    Raises ValueError for an endpoint that is none, and for a password that cannot be told.
    """
    endpoints = parse_endpoints(endpoint or "localhost")
    for host, _ in endpoints:
        if not re.fullmatch(r"[\w.:-]+", host):
            raise ValueError(f"not a host: {host!r}")
    return Access(
        endpoints=endpoints,
        protocol=protocol_of(endpoint, protocol),
        ca_cert=config.get("ca_cert") or config.get("cacert"),
        cert=config.get("ssl_cert") or config.get("cert"),
        key=config.get("ssl_cert_key") or config.get("key"),
        username=config.get("username"),
        password=_password(config),
        password_file=config.get("password_file"),
    )


def is_v2_unprotected(http: EtcdHttp, key: str, deadline: float) -> bool:
    """Does the v2 API let in everybody, though v3 asks for a user? Each has users of its own; etcdctl makes v3's."""
    nobody = replace(http.access, username=None, password=None, password_file=None)
    timeout = http.attempt_timeout
    with (
        contextlib.closing(Etcd3Http(nobody, attempt_timeout=timeout)) as http3,
        contextlib.closing(EtcdHttp(nobody, attempt_timeout=timeout)) as http2,
    ):
        try:
            http3.check(key, deadline)
        except (EtcdUnavailable, UnfitAddressError):
            return False
        except UnusableError:
            with contextlib.suppress(EtcdUnavailable, UnusableError):
                http2.check(key, deadline)
                return True
    return False


def check_password(http: EtcdHttp, key: str) -> None:
    """Have the v3 API check the user's password where the v2 API checks none. Raises UnusableError if it is wrong.

    The job does not need the v3 API, so any other failure there says nothing.
    """
    deadline = time.monotonic() + 2 * http.attempt_timeout
    if http.access.username is not None and is_v2_unprotected(http, key, deadline):
        with contextlib.closing(Etcd3Http(http.access)) as http3:
            try:
                http3.log_in(deadline)
            except PasswordRefusedError:
                raise
            except (EtcdUnavailable, UnusableError):
                pass


def _password(config: Mapping[str, Any]) -> str | None:
    """From the option or the file. torchrun logs its options, and everybody sees a command line."""
    given: str | None = config.get("password")
    path = config.get("password_file")
    if path is None:
        return given
    if given is not None:
        raise ValueError("give password or password_file, not both")
    return read_password(path)
