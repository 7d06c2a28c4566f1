"""Names and addresses: looking them up within a deadline, connecting to them, and finding this node's own."""

from __future__ import annotations

import fcntl
import ipaddress
import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from rallypoint.impl.core.owner import get_logger
from rallypoint.impl.core.retry import sleep_within

logger = get_logger(__name__)

LOOKUP_PAUSE_S = 0.5
LOOKUP_TIMEOUT_S = 30.0
LOOKUP_LIFETIME_S = 30.0
KEEPALIVE_OPTIONS = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}
_SIOCGIFADDR = 0x8915


class _Lookup:
    """The addresses of one name. The resolver cannot be interrupted, so it runs in a thread that its own timeouts end.

    An answer that comes too late for one caller serves the next. Known addresses are used while they are refreshed.
    """

    def __init__(self, host: str) -> None:
        self._host = host
        self._thread: threading.Thread | None = None
        self._lock = threading.Lock()
        self._problem = ""
        self.addresses: list[str] = []
        self.expires = 0.0

    def wait(self, timeout: float) -> list[str]:
        with self._lock:
            if self._thread is None or (time.monotonic() >= self.expires and not self._thread.is_alive()):
                self._thread = threading.Thread(target=self._ask, name="rallypoint-lookup", daemon=True)
                self._thread.start()
            thread = self._thread
        thread.join(min(timeout, 0.05) if self.addresses else timeout)
        if not self.addresses:
            raise OSError(f"cannot resolve {self._host!r}: {self._problem or 'no answer from a name server yet'}")
        return self.addresses

    def _ask(self) -> None:
        try:
            found = socket.getaddrinfo(self._host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            self._problem = str(error)
        else:
            self.addresses = list(dict.fromkeys(str(entry[4][0]) for entry in found))
            self.expires = time.monotonic() + LOOKUP_LIFETIME_S


_lookup_of = lru_cache(maxsize=64)(_Lookup)
os.register_at_fork(after_in_child=_lookup_of.cache_clear)


def resolve(host: str, timeout: float = LOOKUP_TIMEOUT_S) -> list[str]:
    """Return the IP addresses of ``host``. Raises OSError."""
    with suppress(ValueError):
        return [str(ipaddress.ip_address(host))]
    return _lookup_of(host).wait(timeout)


def wait_for_names(hosts: Sequence[str], timeout: float) -> None:
    """Wait until one of these names resolves, because a service may get its name after its clients have started."""
    deadline, warned = time.monotonic() + timeout, False
    while (left := deadline - time.monotonic()) > 0:
        problems = []
        for host in hosts:
            try:
                host.encode("idna")
                resolve(host, min(left, LOOKUP_TIMEOUT_S))
                return
            except UnicodeError:  # It never will, and the attempt to connect says why.
                return
            except OSError as error:
                problems.append(str(error))
        if not warned:
            logger.warning("%s; trying again for %g s", "; ".join(problems), timeout)
        warned = True
        sleep_within(LOOKUP_PAUSE_S, deadline)


def connect(host: str, port: int, timeout: float) -> socket.socket:
    """Connect to the first address of ``host`` that accepts. Raises OSError."""
    return connect_in_order(host, port, timeout, list)[0]


def connect_in_order(
    host: str, port: int, timeout: float, order: Callable[[list[str]], list[str]]
) -> tuple[socket.socket, str]:
    """Try the addresses of ``host`` in this ``order``, and return a connection with its address. Raises OSError.

    The lookup has ``timeout`` seconds, and then the addresses share as much again.
    """
    addresses, problem = order(resolve(host, timeout)), OSError()
    for index, address in enumerate(addresses):
        try:
            connection = socket.create_connection((address, port), timeout / len(addresses))
        except OSError as error:
            problem = error
            continue
        if index:
            _lookup_of(host).addresses = addresses[index:] + addresses[:index]
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in KEEPALIVE_OPTIONS.items():
            if hasattr(socket, name):
                connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        return connection, address
    _lookup_of(host).expires = 0.0
    raise problem


def is_refusing(host: str, port: int, timeout: float) -> bool:
    """Return whether nothing listens there. Neither a paused process nor a silent machine refuses."""
    try:
        connect(host, port, timeout).close()
    except (OSError, ValueError, OverflowError) as error:
        return isinstance(error, ConnectionRefusedError)
    return False


def is_this_host(host: str, timeout: float = LOOKUP_TIMEOUT_S) -> bool:
    """Is that one of this machine's own names or addresses?"""
    if host == socket.gethostname():
        return True
    with suppress(OSError):
        return any(map(_is_own_address, resolve(host, timeout)))
    return False


def own_address(*peers: str) -> str:
    """Return an IP address of this machine that other machines can reach, as far as that can be told here.

    It is the one from which this machine reaches the first of ``peers`` that is not behind loopback. Failing that, it
    is the one of the host's name, or of the interface with the default route. A name would not do: the others may not
    know it, and many systems resolve their own name to 127.0.1.1.
    """
    for peer in (*peers, socket.gethostname()):
        with suppress(OSError):
            for source in map(_source_address, resolve(peer)):
                if source and not (ip := ipaddress.ip_address(source)).is_loopback and not ip.is_link_local:
                    return source
    return _interface_address() or "127.0.0.1"


def _datagram_socket(address: str) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)


def _source_address(address: str) -> str:
    with suppress(OSError), _datagram_socket(address) as probe:
        probe.connect((address, 1))  # This only asks the routing table.
        return str(probe.getsockname()[0])
    return ""


def _is_own_address(address: str) -> bool:
    """Return whether this address belongs to this machine.

    Binding alone proves nothing where ``ip_nonlocal_bind`` is set, but no route starts at a foreign IPv4 address.
    """
    if ":" in address:
        return _source_address(address) == address
    with suppress(OSError), _datagram_socket(address) as probe:
        probe.bind((address, 0))
        probe.connect((address, 1))
        return True
    return False


def _interface_address() -> str:
    with suppress(OSError), _datagram_socket("") as probe:
        routes = [line.split() for line in Path("/proc/net/route").read_text(errors="replace").splitlines()[1:]]
        for interface, *_ in sorted(routes, key=lambda route: int(route[1], 16) != 0):
            with suppress(OSError):
                return socket.inet_ntoa(fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("64s", interface.encode()))[20:24])
    return ""
