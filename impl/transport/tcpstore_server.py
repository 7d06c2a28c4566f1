"""Hosts one of c10d's TCPStores in this process."""

from __future__ import annotations

from torch.distributed import DistError, TCPStore  # type: ignore[attr-defined]

from rallypoint.impl.core.servers import start_server
from rallypoint.model.errors import UnusableError


def serve(port: int) -> TCPStore | None:
    """Start a store that lasts as long as the returned object. Return None if the port is taken."""
    try:
        return start_server(port, is_shared=True)
    except DistError as error:
        if "EADDRINUSE" in str(error):
            return None
        raise UnusableError(
            f"no store can be served: {error}", f"port {port}", "check this user's rights and limits"
        ) from error
