"""The testbed on the simulated clock and network."""

from __future__ import annotations

import errno
from collections import deque
from collections.abc import Callable
from functools import cache, partial
from typing import Any

from rallypoint.testing.calls.wire import Call, Fate, Request, Stall, Symptom, Testbed, Wire
from rallypoint.testing.proxies.proxy import MEMBER_LISTS
from rallypoint.testing.simulation.etcd import CLUSTER_ID, EtcdMember, EtcdServer, OldKeys, is_local_read
from rallypoint.testing.simulation.handler_program import HandlerProgram
from rallypoint.testing.simulation.kernel import Task, World, current_task
from rallypoint.testing.simulation.loader import Program
from rallypoint.testing.simulation.network import Network, NetworkProcess, Socket

PORT = 2379
MAX_WRITES_BEHIND = 10


@cache
def _installed_program() -> Program:
    return HandlerProgram()


class _WiredMember(EtcdMember):
    """A member whose requests have come through the wire.

    One of several may always be some writes behind, so it answers a read without a quorum from any recent keys.
    """

    def __init__(self, process: NetworkProcess, number: int, majority: EtcdServer, wire: Wire, nobody: Socket) -> None:
        super().__init__(process, PORT, majority)
        self.senders: dict[Socket, Call] = {}
        self._majority = majority
        self._number = number
        self._wire = wire
        self._nobody = nobody
        self._blocked: set[Socket] = set()
        self._recent_keys: deque[OldKeys] = deque(maxlen=MAX_WRITES_BEHIND)

    def serve_request(self, connection: Socket) -> bool:
        return connection not in self._blocked and super().serve_request(connection)

    def perform(self, connection: Socket, method: str, target: str, body: str) -> None:
        if target in (*MEMBER_LISTS, "/v2/machines"):
            endpoints = [f"{member.address}:{PORT}" for member in self._majority.members]
            self.reply_when_current(connection, self._majority.list_members(target, endpoints))
            return
        call, request = self.senders[connection], Request(method, target, body)
        fate = self._wire.decide(call, request, self._number, partial(self._release, connection, request))
        if request.kind == "write" and len(self._majority.members) > 1:
            self._recent_keys.append(OldKeys(self, self))
        if fate is Fate.PASSES:
            may_be_old = self.is_current and is_local_read(*request)
            old = self.world.random.choice([None, *self._recent_keys]) if may_be_old else None
            (old.serve if old else super().perform)(connection, *request)
            return
        if fate is Fate.REPLY_LOST and request.kind == "write":
            super().perform(self._nobody, *request)
        if fate is Fate.HELD or call.symptom is Symptom.SILENCE:
            self._blocked.add(connection)
            self.world.is_interrupted = True
        elif call.symptom.is_reply:
            self.reply(connection, request.timeout_reply(call.symptom))
        else:
            connection.reset()

    def _release(self, connection: Socket, request: Request) -> None:
        self._blocked.remove(connection)
        self.perform(connection, *request)
        self.handle_input(connection)


class SimulatedTestbed(Testbed):
    """The same steps with the same ``seed`` give the same run."""

    prompt_s = 1.0
    is_simulated = True

    def __init__(self, members: int, symptom: Symptom, seed: int = 0, program: Program | None = None) -> None:
        super().__init__(members, symptom, seed)
        self._program = program or _installed_program()
        self._world = World(seed)
        self._network = Network(self._world)
        self._network.before_send = self._note_sender
        self._processes: dict[str, NetworkProcess] = {}
        self._calls: dict[Task, Call] = {}
        self._etcd = EtcdServer(self._process("etcd"), PORT)
        self._etcd.cluster_id = CLUSTER_ID
        self._nobody = Socket(self._etcd.process, PORT)
        self._nobody.error = errno.ECONNRESET
        self._members = [
            _WiredMember(self._process(f"member-{number}"), number, self._etcd, self.wire, self._nobody)
            for number in range(members)
        ]
        self._stalls = 0

    @property
    def now(self) -> float:
        return self._world.now

    def module(self, name: str) -> Any:
        return self._program.module(name)

    def endpoints(self, client: str, first_member: int | None) -> list[str]:
        servers: list[EtcdServer] = [self._etcd]
        if first_member is not None:
            servers = [self._members[(first_member + turn) % self.members] for turn in range(self.members)]
        return [f"{server.process.address}:{PORT}" for server in servers]

    def start_thread(self, call: Call, body: Callable[[], None]) -> None:
        def run() -> None:
            body()
            self._world.is_interrupted = True

        if call.client not in self._processes:
            self._program.prepare(self._process(call.client))
        self._calls[Task(self._processes[call.client], run)] = call

    def run_until(self, condition: Callable[[], bool], seconds: float) -> None:
        end = self.now + seconds
        while not condition():
            self._world.run(end - self.now)
            if not self._world.is_interrupted:
                break
        assert not self._world.crashes, self._world.crashes[0]

    def send(self, request: Request) -> None:
        self._etcd.perform(self._nobody, *request)

    def revision(self) -> int:
        return self._etcd.v2.store.index + self._etcd.v3.store.revision

    def add_foreign_events(self, count: int) -> None:
        self._etcd.v2.add_foreign_events(count)
        self._etcd.v3.add_foreign_events(count)

    def stall_member(self, member: int, how: Stall, seconds: float) -> None:
        self.recover_members()
        stalled, stalls = self._members[member % self.members], self._stalls
        {Stall.HANGS: stalled.hang, Stall.LAGS: stalled.lag, Stall.IS_DOWN: stalled.stop}[how]()
        self._world.call_later(seconds, lambda: stalled.recover() if stalls == self._stalls else None)

    def is_stalled(self, member: int) -> bool:
        return not self._members[member].is_current

    def recover_members(self) -> None:
        self._stalls += 1
        for member in self._members:
            member.recover()

    def break_connections(self) -> None:
        for member in self._members:
            for connection in member.listener.connections:
                connection.reset()

    def close(self) -> None:
        self._world.close()

    def _process(self, name: str) -> NetworkProcess:
        address = self._network.names[name] = f"10.0.0.{len(self._processes) + 1}"
        self._processes[name] = NetworkProcess(self._network, name, address)
        return self._processes[name]

    def _note_sender(self, connection: Socket) -> None:
        if isinstance(member := self._etcd.members.get(connection.peer.process), _WiredMember):
            task = current_task()  # A call for many keys starts threads of its own.
            member.senders[connection.peer] = self._calls[task.parent or task]
