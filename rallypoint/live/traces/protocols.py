"""The protocols of ``spec/protocols.py``, as their recorded runs need them."""

from __future__ import annotations

from typing import Any

from rallypoint.live.traces import protocol_dynamic, protocol_etcd, protocol_etcd3
from rallypoint.live.traces.protocol import Protocol
from rallypoint.spec import protocols

_LIVE: tuple[Protocol, ...] = (protocol_etcd.PROTOCOL, protocol_etcd3.PROTOCOL, protocol_dynamic.PROTOCOL)
PROTOCOLS = dict(zip(_LIVE, protocols.PROTOCOLS, strict=True))
"""Each with its line in that list, which leads to its other parts."""
_BY_RULES = {protocol.rules: protocol for protocol in PROTOCOLS}


def of(rules: Any) -> Protocol:
    """The protocol of a run with these rules."""
    return _BY_RULES[type(rules)]
