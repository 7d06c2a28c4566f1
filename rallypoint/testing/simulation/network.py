"""TCP between simulated machines: latency, partitions, firewalls, resets, and the kernel's timeouts.

As on a real network, what is sent into a partition is not lost. It arrives in order after the partition, unless the
connection has timed out by then. Buffers have no limit, so sending never blocks.
"""

from __future__ import annotations

import errno
import itertools
import os
import socket
from collections import defaultdict
from collections.abc import Callable, Mapping
from enum import Enum
from functools import partial
from typing import Any

from rallypoint.testing.simulation.kernel import PROCESSOR, Process, WaitQueue, World, current_process, current_task
from rallypoint.testing.simulation.polling import Descriptor

STORE_ADDRESS = "10.0.0.1"
LOOPBACK = "127.0.0.1"
LATENCY_S = 0.0005
FIRST_FREE_PORT = 40000
SYN_INTERVAL_S = 1.0
MAX_RETRANSMISSION_PAUSE_S = 3.0
KEEPALIVE_TIMEOUT_S = 25.0
ERRATIC_DELAY_S = 0.1
LATE_MESSAGE_S = 2.0

Cut = Callable[[str, str, int], bool]
"""Whether packets from the first address to the second are dropped, on connections to this port."""
Firewall = Callable[[str, str, int], bool]
"""Whether connections between these two addresses, to this port of the second one, are rejected."""


class Control(Enum):
    FIN = "FIN"
    RESET = "RESET"


class Mishap(Enum):
    """What happens to a message on a connection to an erratic port."""

    NONE = "it arrives as usual"
    DELAYED = "it takes up to ERRATIC_DELAY_S"
    SPLIT = "its second part takes that long"
    LOST = "the connection is reset in its place"
    CUT_OFF = "the connection ends after its first part"
    OVERTAKEN = "its sender sees a reset, and yet it arrives, up to LATE_MESSAGE_S later"


MISHAPS = {Mishap.NONE: 50, Mishap.DELAYED: 30, Mishap.SPLIT: 10, Mishap.LOST: 7, Mishap.CUT_OFF: 3}


def os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


class Network:
    """The machines of one world. ``before_send`` is called in the sending thread, with each request's socket."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.names: dict[str, str] = {"localhost": LOOPBACK}
        self.services: dict[str, list[str]] = {}
        """The names that have several addresses."""
        self.listeners: dict[tuple[str, int], Listener] = {}
        self.sockets: dict[Socket, None] = {}
        self.cuts: list[Cut] = []
        self.firewalls: list[Firewall] = []
        self.erratic_ports: dict[int, list[Mapping[Mishap, int]]] = {}
        """For each port, the weights of the mishaps. The latest ones count."""
        self.before_send: Callable[[Socket], None] = lambda _: None
        self.free_ports: dict[str, itertools.count[int]] = defaultdict(lambda: itertools.count(FIRST_FREE_PORT))

    def drops(self, source: str, target: str, port: int) -> bool:
        return bool(self.cuts) and source != target and any(cut(source, target, port) for cut in self.cuts)

    def rejects(self, client: str, server: str, port: int) -> bool:
        return bool(self.firewalls) and client != server and any(wall(client, server, port) for wall in self.firewalls)

    def carries(self, one: str, other: str, port: int) -> bool:
        """Do packets pass in both directions, if only to be rejected?"""
        return not (self.drops(one, other, port) or self.drops(other, one, port))

    def connects(self, client: str, server: str, port: int = 0) -> bool:
        return self.carries(client, server, port) and not self.rejects(client, server, port)

    def add_firewall(self, firewall: Firewall) -> None:
        """Add a firewall, and reset the connections that it rejects.

        All changes of one instant take effect together.
        """
        self.firewalls.append(firewall)
        self.world.call_later(0, self._reset_rejected_connections)

    def remove_firewall(self, firewall: Firewall) -> None:
        self.firewalls.remove(firewall)
        self.world.call_later(0, self._reset_rejected_connections)

    def make_erratic(self, port: int, mishaps: Mapping[Mishap, int]) -> Callable[[], None]:
        """Return what ends that."""
        self.erratic_ports.setdefault(port, []).append(mishaps)
        return partial(self.erratic_ports[port].remove, mishaps)

    def add_cut(self, cut: Cut) -> None:
        self.cuts.append(cut)
        self._update_sockets()

    def remove_cut(self, cut: Cut) -> None:
        self.cuts.remove(cut)
        self._update_sockets()

    def _update_sockets(self) -> None:
        for end in list(self.sockets):
            end.update()

    def _reset_rejected_connections(self) -> None:
        for end in list(self.sockets):
            client, server = (end.peer, end) if end.is_accepted else (end, end.peer)
            if self.rejects(client.process.address, server.process.address, end.port):
                end.reset()


class NetworkProcess(Process):
    """A process with access to a network."""

    def __init__(self, network: Network, name: str, address: str) -> None:
        super().__init__(network.world, name, address)
        self.network = network
        self.hostname = ""
        """If it is not empty, it replaces the name that the network has for the address."""
        self.request_times: list[float] = []
        self.connect_times: list[float] = []
        """When it has tried to open a connection."""
        self.inputs = 0
        """How often one of its sockets has had news for a thread."""
        self.input_waiters = WaitQueue()


def current_network_process() -> NetworkProcess:
    process = current_process()
    assert isinstance(process, NetworkProcess)
    return process


class Socket:
    """One end of a connection to ``port``. A server gives ``on_input``, and a thread calls the socket's methods."""

    peer: Socket

    def __init__(self, process: NetworkProcess, port: int, *, is_accepted: bool = False) -> None:
        self.process = process
        self.port = port
        self.is_accepted = is_accepted
        self.buffer = bytearray()
        self.has_ended = self.is_closed = False
        self.error = 0
        self.readers = WaitQueue()
        self.on_input: Callable[[Socket], None] | None = None
        self.loses_next_message = False
        self.next_delay = 0.0
        self._network, self._world = process.network, process.world
        self._timeout: float | None = None
        self._user_timeout = self._keepalive_timeout = 0.0
        self._held: list[bytes | Control] = []
        self._last_arrival = 0.0
        self._cut_since: float | None = None
        self._descriptor = Descriptor(self)
        process.files[self] = self._network.sockets[self] = None

    def transmit(self, message: bytes | Control) -> None:
        if self.loses_next_message:
            self.loses_next_message = False
            self.reset()
        elif self._network.cuts and self._network.drops(self.process.address, self.peer.process.address, self.port):
            self._held.append(message)
            self._network.sockets[self] = None
            self.update()
        elif self._network.erratic_ports.get(self.port) and isinstance(message, bytes) and not self.error:
            self._transmit_erratically(message)
        else:
            self._put_on_wire(message)

    def update(self) -> None:
        """Follow a change of the partitions."""
        here, there = self.process.address, self.peer.process.address
        if self._held and not self._network.drops(here, there, self.port):
            silence = self._world.now - (self._cut_since or self._world.now)
            self.next_delay += self._world.random.random() * min(MAX_RETRANSMISSION_PAUSE_S, silence)
            held, self._held = self._held, []
            for message in held:
                self._put_on_wire(message)
        if self._network.carries(here, there, self.port):
            self._cut_since = None
        elif self._cut_since is None:
            self._cut_since = self._world.now
            if timeout := self._user_timeout or self._keepalive_timeout:
                self._world.call_later(timeout * (1 + self._world.random.random() / 2), self._time_out, self._cut_since)

    def reset(self) -> None:
        """Reset both ends, as a middlebox does. What is on its way is lost."""
        self._fail(errno.ECONNRESET)
        self.peer._fail(errno.ECONNRESET)

    def is_readable(self) -> bool:
        return bool(self.buffer or self.has_ended or self.error or self.is_closed)

    def sendall(self, data: bytes) -> None:
        task = PROCESSOR.task or current_task()
        task.allow_preemption()
        if not self.process.is_dead:
            self._network.before_send(self)
        if self.process.is_dead or self.process.pauses or task.pauses or task.signals:
            task.block(0)
        if self.is_closed or self.error:
            raise os_error(errno.EBADF if self.is_closed else self.error)
        self.transmit(bytes(data))

    def send(self, data: bytes) -> int:
        self.sendall(data)
        return len(data)

    def recv(self, limit: int) -> bytes:
        if self.is_closed:
            raise os_error(errno.EBADF)
        if not self.buffer:
            if not self.readers.wait_until(self.is_readable, self._timeout):
                raise os_error(errno.EAGAIN) if self._timeout == 0 else TimeoutError("timed out")
            if self.error and not self.buffer:
                raise os_error(self.error)
        data = bytes(self.buffer[:limit])
        del self.buffer[:limit]
        return data

    def settimeout(self, seconds: float | None) -> None:
        self._timeout = seconds

    def setblocking(self, flag: bool) -> None:
        self._timeout = None if flag else 0

    def setsockopt(self, level: int, option: int, value: int) -> None:
        if (level, option) == (socket.SOL_SOCKET, socket.SO_KEEPALIVE):
            self._keepalive_timeout = KEEPALIVE_TIMEOUT_S
        elif (level, option) == (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT):
            self._user_timeout = value / 1000

    def shutdown(self, how: int) -> None:
        self.has_ended = True
        self.readers.wake_all()

    def fileno(self) -> int:
        return -1 if self.is_closed else self._descriptor

    def getpeername(self) -> tuple[str, int]:
        return self.peer.process.address, self.port

    def getsockname(self) -> tuple[str, int]:
        return self.process.address, self.port

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            del self.process.files[self], self._network.sockets[self]
            self.transmit(Control.RESET if self.buffer else Control.FIN)
            self.readers.wake_all()

    def __enter__(self) -> Socket:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _transmit_erratically(self, message: bytes) -> None:
        random, weights = self._world.random, self._network.erratic_ports[self.port][-1]
        (mishap,) = random.choices(list(weights), list(weights.values()))
        if mishap is Mishap.LOST:
            self.reset()
            return
        if mishap in (Mishap.SPLIT, Mishap.CUT_OFF):
            size = random.randrange(len(message) + 1)
            self._put_on_wire(message[:size])
            message = message[size:]
        if mishap is not Mishap.NONE:
            self.next_delay += random.random() * (LATE_MESSAGE_S if mishap is Mishap.OVERTAKEN else ERRATIC_DELAY_S)
        self._put_on_wire(Control.FIN if mishap is Mishap.CUT_OFF else message)
        if mishap in (Mishap.CUT_OFF, Mishap.OVERTAKEN):
            self._fail(errno.ECONNRESET)

    def _put_on_wire(self, message: bytes | Control) -> None:
        world = self._world
        delay, self.next_delay = self.next_delay + LATENCY_S * (0.2 + world.random.random()), 0.0
        self._last_arrival = max(self._last_arrival + 1e-7, world.now + delay)
        world.call_later(self._last_arrival - world.now, self.peer._receive, message)

    def _receive(self, message: bytes | Control) -> None:
        is_open = not (self.is_closed or self.error)
        if isinstance(message, bytes):
            if is_open:
                self.buffer += message
                self._notify()
            else:
                self.transmit(Control.RESET)
        elif message is Control.RESET:
            self._fail(errno.ECONNRESET)
        elif is_open:
            self.has_ended = True
            self._notify()

    def _time_out(self, cut_since: float) -> None:
        if self._cut_since == cut_since:
            self._held = [Control.RESET]
            self._fail(errno.ETIMEDOUT)

    def _fail(self, error: int) -> None:
        if not self.error:
            self.error = error
            self._world.call_later(0, self._notify)

    def _notify(self) -> None:
        self.readers.wake_all()
        if self.on_input is None:
            self.process.inputs += 1
            self.process.input_waiters.wake_all()
        elif not self.is_closed:
            self.on_input(self)


class Listener:
    """A listening socket. With a ``server``, that handles all connections. Otherwise they wait for ``accept``."""

    def __init__(self, process: NetworkProcess, port: int, server: Server | None = None) -> None:
        network = process.network
        self.process = process
        self.server = server
        self.port = port or next(network.free_ports[process.address])
        if (process.address, self.port) in network.listeners:
            raise os_error(errno.EADDRINUSE)
        self.is_closed = False
        self.connections: list[Socket] = []
        self.acceptors = WaitQueue()
        self.shares: list[SharedListener] = []
        self._timeout: float | None = None
        network.listeners[process.address, self.port] = self
        process.files[self] = None

    def accept(self) -> tuple[Socket, tuple[str, int]]:
        if not self.acceptors.wait_until(lambda: self.connections or self.is_closed, self._timeout):
            raise os_error(errno.EAGAIN) if self._timeout == 0 else TimeoutError("timed out")
        if self.is_closed:
            raise os_error(errno.EBADF)
        end = self.connections.pop(0)
        return end, end.getpeername()

    def getsockname(self) -> tuple[str, int]:
        return "0.0.0.0", self.port

    def fileno(self) -> int:
        return -1 if self.is_closed else Descriptor(self)

    def share_with(self, heir: Process) -> SharedListener:
        """Share the socket with another process.

        From now on, the socket belongs to no single process, and stays open while any of them has it.
        """
        if not self.shares:
            owner, self.process = self.process, NetworkProcess(self.process.network, "shared", self.process.address)
            self.process.files[self] = owner.files.pop(self)
            SharedListener(self, owner)
        return SharedListener(self, heir)

    def shutdown(self, how: int) -> None:
        self.close()

    def settimeout(self, seconds: float | None) -> None:
        self._timeout = seconds

    def setblocking(self, flag: bool) -> None:
        self._timeout = None if flag else 0

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            del self.process.network.listeners[self.process.address, self.port], self.process.files[self]
            self.acceptors.wake_all()
            for end in self.connections:
                end.close()

    def __enter__(self) -> Listener:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class SharedListener:
    """One process's hold on a listening socket."""

    def __init__(self, listener: Listener, process: Process) -> None:
        self._listener = listener
        self.accept, self.setblocking = listener.accept, listener.setblocking
        listener.shares.append(self)
        process.files[self] = None

    def close(self) -> None:
        self._listener.shares = [share for share in self._listener.shares if share is not self]
        if not self._listener.shares:
            self._listener.close()

    def __enter__(self) -> SharedListener:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class Server:
    """Answers requests at once, in callbacks. It stands still while its process is paused."""

    def __init__(self, process: NetworkProcess, port: int) -> None:
        self.process = process
        self.world = process.world
        self.reply_delay = 0.0
        self.listener = Listener(process, port, self)

    def serve_request(self, connection: Socket) -> bool:
        """Take one request from the connection's buffer and perform it. Return False if it is not complete yet."""
        raise NotImplementedError

    def forget(self, connection: Socket) -> None:
        """Drop what is kept for a connection that has ended."""

    def reply(self, connection: Socket, data: bytes) -> None:
        if not connection.error:
            connection.next_delay += self.reply_delay
            connection.transmit(data)

    def notify(self, connection: Socket, data: bytes) -> None:
        """Tell a client of the change that it waits for. On an erratic port, that can lag far behind other replies."""
        if self.process.network.erratic_ports.get(connection.port) and self.world.random.random() < 0.5:
            connection.next_delay += self.world.random.random() * LATE_MESSAGE_S
        self.reply(connection, data)

    def handle_input(self, connection: Socket) -> None:
        if self.process.pauses:
            self.process.defer(self.handle_input, connection)
        elif not (self.process.is_dead or connection.is_closed):
            while connection.buffer and not connection.error and self.serve_request(connection):
                pass
            if connection.has_ended or connection.error:
                self.forget(connection)
                self.listener.connections.remove(connection)
                connection.close()


def create_connection(address: tuple[str, int], timeout: float | None = None) -> Socket:
    task, process = current_task(), current_network_process()
    network, world = process.network, process.world
    target, port = network.names.get(address[0], address[0]), address[1]
    if target == LOOPBACK:
        target = process.address
    deadline = world.now + (120 if timeout is None else timeout)
    process.connect_times.append(world.now)
    task.sleep(LATENCY_S)
    while not network.carries(process.address, target, port):
        task.sleep(max(0.0, min(SYN_INTERVAL_S, deadline - world.now)))
        if world.now >= deadline:
            raise TimeoutError("timed out")
    listener = network.listeners.get((target, port))
    if listener is None or network.rejects(process.address, target, port):
        raise os_error(errno.ECONNREFUSED)
    near, far = Socket(process, port), Socket(listener.process, port, is_accepted=True)
    near.peer, far.peer = far, near
    near.settimeout(timeout)
    if listener.server is not None:
        far.on_input = listener.server.handle_input
    listener.connections.append(far)
    listener.acceptors.wake_all()
    return near


def socketpair() -> tuple[Socket, Socket]:
    """Return sockets that have no port, and that no fault of the network reaches."""
    process = current_network_process()
    one, other = Socket(process, 0), Socket(process, 0)
    one.peer, other.peer = other, one
    return one, other


def getaddrinfo(host: str, port: int | None, *_: object, **__: object) -> list[tuple[Any, ...]]:
    network = current_network_process().network
    if host not in (*network.services, *network.names, *network.names.values()):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    addresses = network.services.get(host, [network.names.get(host, host)])
    return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (it, port or 0)) for it in addresses]


def gethostname() -> str:
    process = current_network_process()
    names = (name for name, address in process.network.names.items() if address == process.address)
    return process.hostname or next(names)


class RouteProbe:
    """A datagram socket that only asks the routing table."""

    def __init__(self, family: int, kind: int) -> None:
        assert kind == socket.SOCK_DGRAM, "the simulation makes TCP sockets with create_connection and create_server"
        self._source = current_process().address

    def bind(self, address: tuple[str, int]) -> None:
        if address[0] not in (self._source, LOOPBACK):
            raise os_error(errno.EADDRNOTAVAIL)

    def connect(self, address: tuple[str, int]) -> None:
        if address[0] == LOOPBACK:
            self._source = LOOPBACK

    def getsockname(self) -> tuple[str, int]:
        return self._source, FIRST_FREE_PORT

    def __enter__(self) -> RouteProbe:
        return self

    def __exit__(self, *exception: object) -> None:
        pass
