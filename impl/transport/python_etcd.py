"""Takes over the settings of python-etcd's ``etcd.Client``, and warns of those that cannot be obeyed.

The client's addresses, certificates, user, ``version_prefix``, ``allow_reconnect`` and ``use_proxies`` are obeyed.
With ``allow_reconnect`` and without ``use_proxies``, python-etcd mixes the advertised addresses into the given ones.
Each of these addresses then counts as one that the user has not named (see ``etcd_members.py``).
python-etcd replaces ``expected_cluster_id`` with the id in each reply, so only an unused client has the user's value.
If the expected cluster has answered and is then replaced, one request fails.
"""

from __future__ import annotations

import inspect
import logging
from functools import cache
from typing import Any
from urllib.parse import quote, urlsplit

from rallypoint.impl.transport.etcd_address import Access

logger = logging.getLogger(__name__)

REQUEST_METHODS = (
    *("read", "get", "watch", "write", "set", "update", "refresh", "test_and_set", "delete"),
    *("api_execute", "key_endpoint", "_get_headers", "_sanitize_key"),
)
KNOWN_POOL_OPTIONS = {"ca_certs", "cert_file", "key_file", "cert_reqs", "maxsize", "block", "timeout", "retries"}


def access_of_client(client: Any) -> Access:
    """Return the client's settings, with its current address first. Raises AttributeError for any other object."""
    first, *others = map(urlsplit, (client.base_uri, *client._machines_cache))
    addresses = [first, *(other for other in others if other.scheme == first.scheme)]
    pool = client.http.connection_pool_kw
    return Access(
        endpoints=tuple(dict.fromkeys((one.hostname or "", one.port or 2379) for one in addresses)),
        protocol=first.scheme,
        ca_cert=pool.get("ca_certs"),
        cert=pool.get("cert_file"),
        key=pool.get("key_file"),
        username=client.username,
        password=client.password,
        version_prefix=quote(f"/{_text_setting(client, 'version_prefix', '/v2').strip('/')}", safe="/%").rstrip("/"),
        expected_cluster_id=_given_cluster_id(client),
        uses_other_members=_uses_other_members(client),
    )


def warn_of_ignored_settings(client: Any) -> None:
    """Warn of everything by which the client would change a request, because no request goes through it."""
    ignored = [f"its own {name}()" for name in REQUEST_METHODS if _is_overridden(client, name)]
    if (manager := type(client.http).__name__) != "PoolManager":
        ignored.append(f"its {manager}")
    else:
        ignored += [f"its pool's {name}" for name in sorted(client.http.connection_pool_kw.keys() - KNOWN_POOL_OPTIONS)]
    if ignored:
        _warn_once(type(client).__name__, ", ".join(ignored))


def _uses_other_members(client: Any) -> bool:
    return bool(getattr(client, "_allow_reconnect", False)) and not getattr(client, "_use_proxies", False)


def _given_cluster_id(client: Any) -> str:
    """Return the ``expected_cluster_id`` that the user has given, or an empty text if the client has been used.

    python-etcd overwrites that attribute at each reply, so in a used client it only says which etcd has answered last.
    A request for the members, which the client's constructor may send, leaves the attribute as it is.
    """
    cluster_id = _text_setting(client, "expected_cluster_id", "")
    if not cluster_id or not hasattr(client.http, "connection_from_url"):  # A replaced pool may have been used.
        return ""
    constructor_requests = 1 if _uses_other_members(client) else 0
    is_used = client.http.connection_from_url(client.base_uri).num_requests > constructor_requests
    return "" if is_used else cluster_id


def _text_setting(client: Any, name: str, default: str) -> str:
    value = getattr(client, name, None)
    return value if isinstance(value, str) else default


def _is_overridden(client: Any, name: str) -> bool:
    """Return whether a subclass or a patch has replaced this method.

    A wrapper copies the method's ``__module__``, so only its globals show where it was defined.
    """
    if (method := inspect.getattr_static(client, name, None)) is None:
        return False
    function = method.fget if isinstance(method, property) else getattr(method, "__func__", method)
    return not (inspect.isfunction(function) and function.__globals__.get("__name__") == "etcd.client")


@cache
def _warn_once(kind: str, ignored: str) -> None:
    logger.warning(
        "rallypoint sends the requests to etcd itself, so it ignores this of the given %s: %s. "
        "Use the client's arguments and the prefix of the keys instead, or PyTorch's class",
        kind,
        ignored,
    )
