"""The protocols of ``spec/protocols.py``, as their recorded runs need them."""

from __future__ import annotations

from typing import Any

from rallypoint.live.protocol import Protocol
from rallypoint.spec import protocols

PROTOCOLS: dict[Protocol, protocols.Protocol] = {it.part("live.protocol_{}").PROTOCOL: it for it in protocols.PROTOCOLS}
"""Each with its line in that list, which leads to its other parts."""
_BY_RULES = {protocol.rules: protocol for protocol in PROTOCOLS}


def of(rules: Any) -> Protocol:
    """The protocol of a run with these rules."""
    return _BY_RULES[type(rules)]
