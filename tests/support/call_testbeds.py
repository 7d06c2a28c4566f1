"""The clock, the threads and the etcd of a ``CallMachine``, on the simulator or on this machine.

A testbed is the injector for all its clients, and records its reports in the history.
"""

import importlib
import os
import signal
import threading
import time
from collections import deque
from contextlib import ExitStack, closing
from functools import cache

from call_history import CallHistory

from rallypoint.testing.gates.faults import HISTORY_EVENTS, STALLS, RequestKind
from rallypoint.testing.gates.injector import Injector
from rallypoint.testing.gates.real import RealGate
from rallypoint.testing.gates.simulated import PORTS, GatedEtcd, SimulatedGate
from rallypoint.testing.handlers.margins import ATTEMPT_S
from rallypoint.testing.handlers.servers import OwnEtcd, OwnEtcd3
from rallypoint.testing.proxies.proxy import MEMBER_LISTS
from rallypoint.testing.simulation.etcd import OldKeys, is_local_read
from rallypoint.testing.simulation.handler_program import HandlerProgram
from rallypoint.testing.simulation.kernel import Task, World, current_task
from rallypoint.testing.simulation.network import STORE_ADDRESS, Network, NetworkProcess
from rallypoint.testing.simulation.sizes import give_sizes

MAX_WRITES_BEHIND = 10
POLL_S = 0.005
ELECTION_S = 4.0
"""For this long after a real member has recovered, the cluster may still lose requests."""
_load_program = cache(HandlerProgram)


class Testbed(Injector):
    """Its two subclasses have the same methods, which ``SimulatedTestbed`` explains."""

    settling_s = 0.7
    """A call that has not gone on within this time is waiting for something."""

    def __init__(self, members, prompt_s):
        super().__init__()
        self.members = members
        self.history = CallHistory(members, prompt_s)
        self.connected = set()
        """The clients that are known to have had a reply of etcd."""
        self._senders = {}  # the call that has last used each origin of requests
        self._calls = {}  # the call of each request
        self._busy_until = {}  # Until then, each call may still be reacting to its start or to a fault.

    def add_foreign_events(self, count):
        """Let other users of etcd write so many times, and compact the history of the v3 API."""
        self.history.foreign_events += count
        self.etcd.clear_history(count)

    def order_members(self, first_member):
        return [(first_member + turn) % self.members for turn in range(self.members)]

    def expect_activity(self, call, after_s=0.0):
        self._busy_until[call] = max(self._busy_until.get(call, 0), self.now + after_s + self.settling_s)

    def settle(self):
        """Run until each call has ended, is held, or waits."""

        def find_busy_s():
            held = {self._calls[request] for request in list(self.overtaken)}
            ends = (end for call, end in list(self._busy_until.items()) if not (call.has_ended or call in held))
            return max(ends, default=0) - self.now

        while (seconds := find_busy_s()) > 1e-6:
            self.run_until(lambda: find_busy_s() <= 0, seconds)

    def make_all_due(self):
        """A late write that etcd refuses now still stays on its way."""
        for request in list(self._late):
            self.postpone(request, 0)

    def find_plan(self, request):
        call = self._calls.get(request)
        return call.plan if call and not call.has_ended else None

    def has_connected(self, request):
        return self._calls[request].client in self.connected

    def overtakes(self, exchange):
        return True

    def disturb_etcd(self, request, fault):
        if fault.fate in STALLS:
            self.stall_member(self.member_of(request), STALLS[fault.fate], fault.amount)
        else:
            self.add_foreign_events(HISTORY_EVENTS)
        return True

    def let_pass(self, request):
        if request.kind is RequestKind.WRITE and request.is_abandoned:
            self.postpone(request, 0)
        request.release()

    def report_arrival(self, request):
        if call := self._calls.setdefault(request, self._senders.get(request.origin)):
            if request in call.requests:
                self.expect_activity(call)
            self.history.note_arrival(
                call, request, self.now, is_member_stalled=self.is_stalled(self.member_of(request))
            )

    def report_strike(self, request, strike):
        self.history.note_strike(self._calls[request], request, strike, self.now)
        self.expect_activity(self._calls[request], ATTEMPT_S * strike.is_slow)

    def report_write(self, request, status, reply, *, is_late):
        if is_late:
            self.history.events.append((self.now, f"a late write of {self._calls[request].client} arrives"))


class _LaggingEtcd(GatedEtcd):
    """One of several members may always be some writes behind, so it answers a local read from any recent keys."""

    def __init__(self, network, members):
        super().__init__(network, advance=None)
        self._recent_keys = deque(maxlen=MAX_WRITES_BEHIND) if members > 1 else None

    def perform_now(self, request, connection=None):
        if connection and self._recent_keys is not None:
            if is_local_read(*request) and (old_keys := self.world.random.choice([None, *self._recent_keys])):
                old_keys.serve(connection, *request)
                return 200, b""
            if request.method in ("PUT", "DELETE") or "request_put" in request.body:
                self._recent_keys.append(OldKeys(self))
        return super().perform_now(request, connection)


class SimulatedTestbed(Testbed):
    """The same steps with the same ``seed`` give the same run, and waiting costs nothing."""

    is_simulated = True

    def __init__(self, members, seed=0):
        super().__init__(members, prompt_s=1.0)
        self.world, self._seed = World(seed), seed
        self.network = Network(self.world)
        self.network.names["etcd"] = STORE_ADDRESS
        self.network.before_send = self._note_sender
        self.etcd = _LaggingEtcd(self.network, members)
        self.processes = {}
        self._threads = {}
        self._gate = SimulatedGate(self.etcd, self, (*MEMBER_LISTS, "/v2/machines"), PORTS[:members])
        self._stalls = 0
        self._revision = None

    @property
    def now(self):
        return self.world.now

    @staticmethod
    def module(name):
        """Import a module for the clients."""
        return _load_program().module(name)

    def endpoints(self, client, first_member):
        """Return a client's HOST:PORT of each member, or with None a way to etcd that bypasses the gate."""
        if client not in self.processes:
            address = self.network.names[client] = f"10.0.1.{len(self.processes) + 1}"
            self.processes[client] = NetworkProcess(self.network, client, address)
            _load_program().prepare(self.processes[client])
            give_sizes(_load_program(), self.processes[client], self._seed)
            if first_member is not None:
                self._gate.add_client(self.processes[client])
        return [f"{STORE_ADDRESS}:{PORTS[member]}" for member in self.order_members(first_member or 0)]

    def start_thread(self, call, body):
        def run():
            body()
            self.world.is_interrupted = True

        self._threads[Task(self.processes[call.client], run)] = call

    def run_until(self, condition, seconds):
        """Let at most so much time pass. The condition changes only when a call ends or a fault strikes."""
        end = self.now + seconds
        while not condition():
            self.world.run(end - self.now)
            if not self.world.is_interrupted:
                break
        assert not self.world.crashes, self.world.crashes[0]

    def may_have_changed(self):
        """Return whether etcd may have had a write since the last question."""
        before, self._revision = self._revision, (self.etcd.v2.store.index, self.etcd.v3.store.revision)
        return self._revision != before

    def member_of(self, request):
        return PORTS.index(request.origin.port)

    def stall_member(self, member, how, seconds):
        """Stall a member from now on, and let any other one recover. Member 0 is the first leader."""
        self.recover_members()
        self._gate.stall([PORTS[member]], how)
        stalls = self._stalls = self._stalls + 1
        self.world.call_later(seconds, lambda: self.recover_members() if stalls == self._stalls else None)

    def is_stalled(self, member):
        """Return whether a request to this member may get no reply."""
        return PORTS[member] in self._gate.stalled_ports

    def recover_members(self):
        self._gate.admit()

    def break_connections(self):
        self._gate.cut()

    def close(self):
        self.world.close()

    def report_strike(self, request, strike):
        super().report_strike(request, strike)
        self.world.is_interrupted = True

    def _note_sender(self, connection):
        task = current_task()  # A call for many keys starts threads of its own.
        self._senders[connection.peer] = self._threads[task.parent or task]


class RealTestbed(Testbed):
    """Each client has a gate for each member. Every stall is a SIGSTOP, after which the member lags for a moment."""

    is_simulated = False
    module = staticmethod(importlib.import_module)

    def __init__(self, members, api="v2"):
        super().__init__(members, prompt_s=60.0)  # This is no time limit, and only ends a call that hangs.
        self.resources = ExitStack()
        self.etcd = self.resources.enter_context(closing((OwnEtcd if api == "v2" else OwnEtcd3)(members)))
        numbers = self.order_members(self.etcd.cluster.leader())
        self.addresses = [self.etcd.cluster.endpoints[number] for number in numbers]
        self._pids = list(map(self.etcd.cluster.pid, numbers))
        self._gates = {}
        self._recovery = threading.Timer(0, self.recover_members)
        self._began = time.monotonic()
        self._stalled_until = 0.0

    @property
    def now(self):
        return time.monotonic() - self._began

    def endpoints(self, client, first_member):
        if first_member is None:
            return [f"{host}:{port}" for host, port in reversed(self.addresses)]
        if client not in self._gates:
            self._gates[client] = [self.resources.enter_context(RealGate(it, self)) for it in self.addresses]
        return [self._gates[client][member].endpoint for member in self.order_members(first_member)]

    def start_thread(self, call, body):
        self._senders.update(dict.fromkeys(self._gates.get(call.client, ()), call))
        threading.Thread(target=body, daemon=True).start()

    def run_until(self, condition, seconds):
        end = self.now + seconds
        while not condition() and self.now < end:
            time.sleep(POLL_S)

    def may_have_changed(self):
        return True

    def member_of(self, request):
        return self.addresses.index(request.origin.upstream)

    def stall_member(self, member, how, seconds):
        self.recover_members()
        os.kill(self._pids[member], signal.SIGSTOP)
        self._recovery = threading.Timer(seconds, self.recover_members)
        self._stalled_until = self.now + seconds + ELECTION_S
        self._recovery.start()

    def is_stalled(self, member):
        return self.now < self._stalled_until  # While the leader is paused, all members lose requests.

    def recover_members(self):
        self._recovery.cancel()
        for pid in self._pids:
            os.kill(pid, signal.SIGCONT)

    def break_connections(self):
        for gates in self._gates.values():
            for gate in gates:
                gate.cut()

    def close(self):
        self._senders.clear()
        with self.resources:
            self.recover_members()
