"""The protocols whose traces can be validated."""

from __future__ import annotations

from typing import Any

from rallypoint.spec import protocols
from rallypoint.testing.traces import protocol_dynamic, protocol_etcd, protocol_etcd3
from rallypoint.testing.traces.protocol import Protocol

_LIVE: tuple[Protocol, ...] = (protocol_etcd.PROTOCOL, protocol_etcd3.PROTOCOL, protocol_dynamic.PROTOCOL)
PROTOCOLS = dict(zip(_LIVE, protocols.PROTOCOLS, strict=True))
"""Maps each to its entry in ``spec/protocols.py``, which leads to its model and its specification."""
_BY_RULES = {protocol.rules: protocol for protocol in PROTOCOLS}


def of(rules: Any) -> Protocol:
    """Return the protocol that these rules belong to."""
    return _BY_RULES[type(rules)]
