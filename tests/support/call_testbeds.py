"""The clock, the threads and the etcd of a ``CallMachine``, on the simulator or on this machine.

A testbed is the injector for all its clients, and records its reports in the history.
"""

import importlib
import json
import os
import signal
import threading
import time
from abc import abstractmethod
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import cache
from http.client import HTTPConnection

from call_history import History

from rallypoint.impl.server.cluster import EtcdCluster
from rallypoint.testing.gates.faults import ATTEMPT_S, HISTORY_EVENTS, STALLS, Fate, Target
from rallypoint.testing.gates.injector import Injector
from rallypoint.testing.gates.real import RealGate
from rallypoint.testing.gates.simulated import PORTS, GatedEtcd, HttpRequest, SimulatedGate
from rallypoint.testing.proxies.proxy import MEMBER_LISTS
from rallypoint.testing.simulation.cluster import STORE_ADDRESS
from rallypoint.testing.simulation.etcd import OldKeys, is_local_read
from rallypoint.testing.simulation.handler_program import HandlerProgram
from rallypoint.testing.simulation.kernel import Task, World, current_task
from rallypoint.testing.simulation.network import Network, NetworkProcess

MAX_WRITES_BEHIND = 10
POLL_S = 0.005
PATIENCE_S = 60.0
ELECTION_S = 4.0
"""For this long after a real member has recovered, the cluster may still lose requests."""
_FORM = {"Content-Type": "application/x-www-form-urlencoded"}
_ANY_KEY = json.dumps({"key": "Lw=="})
_load_program = cache(HandlerProgram)


class Testbed(Injector):
    is_simulated: bool
    """Then waiting costs nothing, and it is known to which of a client's threads a request belongs."""
    now: float
    settling_s = 0.7
    """A call that has not gone on within this time is waiting for something."""

    def __init__(self, members, prompt_s):
        super().__init__()
        self.members = members
        self.history = History(members, prompt_s)
        self.connected = set()
        """The clients that are known to have had a reply of etcd."""
        self._senders = {}  # the call that has last used each origin of requests
        self._calls = {}  # the call of each request
        self._busy_until = {}  # Until then, each call may still be reacting to its start or to a fault.

    @abstractmethod
    def module(self, name):
        """Import a module for the clients."""

    @abstractmethod
    def endpoints(self, client, first_member):
        """Return a client's HOST:PORT of each member, or with None a way to etcd that bypasses the gate."""

    @abstractmethod
    def start_thread(self, call, body):
        """Start a thread of the call's client."""

    @abstractmethod
    def run_until(self, condition, seconds):
        """Let at most so much time pass. The condition changes only when a call ends or a request is held."""

    @abstractmethod
    def send(self, request):
        """Let etcd perform a request at once."""

    @abstractmethod
    def revision(self):
        """Return a number that grows with each write to etcd."""

    @abstractmethod
    def add_foreign_events(self, count):
        """Let other users of etcd write so many times, and compact the history of the v3 API."""

    @abstractmethod
    def stall_member(self, member, how, seconds):
        """Stall a member from now on, and let any other one recover. Member 0 is the first leader."""

    @abstractmethod
    def is_stalled(self, request=None):
        """Return whether the member of this request, or any member, may leave requests without a reply."""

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

    def let_pass(self, request):
        if request.kind is Target.WRITE and request.is_abandoned:
            self.postpone(request, 0)
        request.release()

    def report_arrival(self, request):
        if call := self._calls.setdefault(request, self._senders.get(request.origin)):
            if request in call.requests:
                self.expect_activity(call)
            self.history.note_arrival(call, request, self.now, is_member_stalled=self.is_stalled(request))

    def report_strike(self, request, strike):
        self.history.note_strike(self._calls[request], request, strike, self.now)
        self.history.foreign_events += HISTORY_EVENTS * (strike.fault.fate is Fate.HISTORY_FORGOTTEN)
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
    """The same steps with the same ``seed`` give the same run."""

    is_simulated = True

    def __init__(self, members, seed=0):
        super().__init__(members, prompt_s=1.0)
        self.world = World(seed)
        self.network = Network(self.world)
        self.network.names["etcd"] = STORE_ADDRESS
        self.network.before_send = self._note_sender
        self.processes = {}
        self._threads = {}
        self._etcd = _LaggingEtcd(self.network, members)
        self._gate = SimulatedGate(self._etcd, self, (*MEMBER_LISTS, "/v2/machines"), PORTS[:members])
        self.recover_members, self.break_connections, self.close = self._gate.admit, self._gate.cut, self.world.close

    @property
    def now(self):
        return self.world.now

    @staticmethod
    def module(name):
        return _load_program().module(name)

    def endpoints(self, client, first_member):
        if client not in self.processes:
            address = self.network.names[client] = f"10.0.1.{len(self.processes) + 1}"
            self.processes[client] = NetworkProcess(self.network, client, address)
            _load_program().prepare(self.processes[client])
            if first_member is not None:
                self._gate.add_client(self.processes[client])
        members = [0] if first_member is None else [(first_member + it) % self.members for it in range(self.members)]
        return [f"{STORE_ADDRESS}:{PORTS[member]}" for member in members]

    def start_thread(self, call, body):
        def run():
            body()
            self.world.is_interrupted = True

        self._threads[Task(self.processes[call.client], run)] = call

    def run_until(self, condition, seconds):
        end = self.now + seconds
        while not condition():
            self.world.run(end - self.now)
            if not self.world.is_interrupted:
                break
        assert not self.world.crashes, self.world.crashes[0]

    def send(self, request):
        self._etcd.perform_now(request)

    def revision(self):
        return self._etcd.v2.store.index + self._etcd.v3.store.revision

    def add_foreign_events(self, count):
        self._etcd.clear_history(count)

    def stall_member(self, member, how, seconds):
        self._gate.stall_for(PORTS[member % self.members], how, seconds)

    def is_stalled(self, request=None):
        return any(map(self._gate.is_stalled, [request.origin.port] if request else PORTS))

    def report_strike(self, request, strike):
        super().report_strike(request, strike)
        self.world.is_interrupted = True

    def _note_sender(self, connection):
        task = current_task()  # A call for many keys starts threads of its own.
        self._senders[connection.peer] = self._threads[task.parent or task]


class _MemberGate(RealGate):
    def __init__(self, testbed, member):
        self._member = member
        super().__init__(testbed.address_of(member), testbed)

    def disturb_etcd(self, fault):
        if fault.fate in STALLS:
            self.injector.stall_member(self._member, STALLS[fault.fate], fault.amount)
        else:
            self.injector.add_foreign_events(HISTORY_EVENTS)
        return True


class RealTestbed(Testbed):
    """Each client has a gate for each member. Every stall is a SIGSTOP, after which the member lags for a moment."""

    is_simulated = False
    module = staticmethod(importlib.import_module)

    def __init__(self, members):
        super().__init__(members, prompt_s=10.0)
        self.resources = ExitStack()
        self.etcd = self.resources.enter_context(EtcdCluster(members))
        self._first_leader = self.etcd.leader()
        self._gates = {}
        self._paused = None  # the member, and the timer that lets it go on
        self._began = time.monotonic()
        self._stalled_until = 0.0

    @property
    def now(self):
        return time.monotonic() - self._began

    def address_of(self, member):
        return self.etcd.endpoints[(self._first_leader + member) % self.members]

    def endpoints(self, client, first_member):
        if first_member is None:
            return ["{}:{}".format(*self.address_of(member)) for member in reversed(range(self.members))]
        if client not in self._gates:
            self._gates[client] = [self.resources.enter_context(_MemberGate(self, it)) for it in range(self.members)]
        return [self._gates[client][(first_member + turn) % self.members].endpoint for turn in range(self.members)]

    def start_thread(self, call, body):
        self._senders.update(dict.fromkeys(self._gates.get(call.client, ()), call))
        threading.Thread(target=body, daemon=True).start()

    def run_until(self, condition, seconds):
        end = self.now + seconds
        while not condition() and self.now < end:
            time.sleep(POLL_S)

    def send(self, request, member=None, timeout_s=PATIENCE_S):
        if member is None:
            member = 0 if (paused := self._paused) is None else paused[0] + 1
        with closing(HTTPConnection(*self.address_of(member), timeout=timeout_s)) as connection:
            connection.request(*request, _FORM if request.method == "PUT" else {})
            reply = connection.getresponse()
            return reply.status, reply.read()

    def revision(self):
        return self._v2_index() + self._v3_revision()

    def add_foreign_events(self, count):
        self._v3_revision()  # This waits for a leader.
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(self.send, [HttpRequest("PUT", "/v2/keys/foreign", "value=")] * count))
        self.send(HttpRequest("POST", "/v3/kv/put", _ANY_KEY))
        self.send(HttpRequest("POST", "/v3/kv/compaction", json.dumps({"revision": self._v3_revision()})))

    def stall_member(self, member, how, seconds):
        self.recover_members()
        timer = threading.Timer(seconds, self._signal, (member, signal.SIGCONT))
        self._paused, self._stalled_until = (member, timer), self.now + seconds + ELECTION_S
        self._signal(member, signal.SIGSTOP)
        timer.start()

    def is_stalled(self, request=None):
        return self.now < self._stalled_until  # While the leader is paused, all members lose requests.

    def recover_members(self):
        if self._paused is not None:
            (member, timer), self._paused = self._paused, None
            timer.cancel()
            self._signal(member, signal.SIGCONT)
            self._v2_index(member)

    def break_connections(self):
        for gates in self._gates.values():
            for gate in gates:
                gate.cut()

    def close(self):
        self._senders.clear()
        with self.resources:
            self.recover_members()

    def _signal(self, member, number):
        os.kill(self.etcd.pid((self._first_leader + member) % self.members), number)

    def _v2_index(self, member=None):
        return int(self._read(HttpRequest("GET", "/v2/keys/absent?quorum=true"), member)["index"])

    def _v3_revision(self):
        return int(self._read(HttpRequest("POST", "/v3/kv/range", _ANY_KEY))["header"]["revision"])

    def _read(self, request, member=None):
        """Repeat a read until etcd answers it, as it does after an election."""
        end = self.now + PATIENCE_S
        while self.now < end:
            with suppress(OSError):
                status, content = self.send(request, member, timeout_s=1)
                if status < 500:
                    return json.loads(content)
            time.sleep(POLL_S)
        raise TimeoutError(f"etcd has not answered {request} within {PATIENCE_S:g} s")
