"""Runs of the model over etcd's v3 API as its nodes would have recorded them, scripted or random."""

import random

from rallypoint.model.etcd3 import store as etcd
from rallypoint.model.etcd3 import worker as machine
from rallypoint.model.etcd3.store import Await, Grant, NoLease, Revoke
from rallypoint.model.etcd3.worker import ENDED, MEMBER, Rules, Worker
from rallypoint.testing.traces.record import ASK, MEET, Attempt, MachinePosition, Met, Moved, Record


class Simulation:
    """Nodes and an etcd that gives no revision where the real one gives none."""

    def __init__(self, nodes, low, high):
        self.rules = Rules(low, high, "/job")
        self.store = etcd.Store(revision=1)
        self.workers = [Worker(f"n{node}-0") for node in range(nodes)]
        self.histories = [[Attempt(0, worker)] for worker in self.workers]

    @property
    def run(self):
        return self.rules, self.histories

    def add(self, node, item, *fields):
        history = self.histories[node]
        history.append(item(sum(isinstance(one, Record) for one in history), *fields))

    def perform(self, request):
        """Return the reply and its revision."""
        leases = self.store.leases
        self.store, reply = etcd.apply(self.store, request)
        repeated = isinstance(request, Grant | Revoke) and set(leases) == set(self.store.leases)
        return reply, 0 if repeated or isinstance(reply, NoLease) else self.store.revision

    def want(self, node):
        if self.workers[node].pc == "finalise":
            self.workers[node] = machine.addressed(self.workers[node], "localhost:1")
        return machine.want(self.rules, self.workers[node])

    def step(self, *nodes):
        """Each node in turn makes its next request and gets the reply."""
        for node in nodes:
            request = self.want(node)
            assert etcd.enabled(self.store, request)
            reply, index = self.perform(request)
            after = self.workers[node] = machine.step(self.rules, self.workers[node], reply)
            self.add(node, Record, MEET, request, reply, index, position(after), after.id)
            if after.pc == MEMBER:
                self.add(node, Met, after.version, after.rank, after.world, after.address)

    def lose(self, node, applied=True):
        """The node makes its next request and gets no reply."""
        request = self.want(node)
        if applied:
            self.perform(request)
        self.add(node, Record, MEET, request, None, 0, None, self.workers[node].id)

    def ask(self, node, request, lost=False):
        """The node makes a request outside its machine."""
        answer = self.perform(request)
        self.add(node, Record, ASK, request, *((None, 0) if lost else answer))

    def upkeep(self, node):
        return machine.upkeep(self.rules, self.workers[node], self.store.nodes)

    def expire(self, node):
        self.store = etcd.expire(self.store, self.workers[node].lease)

    def move(self, node, after):
        """The node goes on without a request."""
        self.add(node, Moved, self.workers[node].pc, position(after), after.id)
        self.workers[node] = after

    def rejoin(self, node):
        name = f"n{node}-{len(self.histories[node])}"
        self.workers[node] = machine.reenter(self.rules, self.workers[node], name)
        self.add(node, Attempt, self.workers[node])


def position(worker):
    return MachinePosition(worker.pc, worker.version, worker.rank)


def walk(seed, length=90):
    """A random run of two or three nodes in which many replies are lost and some leases expire."""
    choice = random.Random(seed)
    simulation = Simulation(*choice.choice([(2, 1, 2), (2, 2, 2), (3, 2, 2), (3, 2, 3)]))
    speeds = [choice.choice([1, 1, 4]) for _ in simulation.workers]
    for node in choice.choices(range(len(speeds)), speeds, k=length):
        _act(simulation, node, choice)
    return simulation.run


def _act(simulation, node, choice):
    rules, worker = simulation.rules, simulation.workers[node]
    is_leased = worker.lease in simulation.store.leases
    if is_leased and choice.random() < 0.04:
        simulation.expire(node)
    elif worker.pc in ENDED:
        if (request := simulation.upkeep(node)) and choice.random() < 0.7:
            simulation.ask(node, request, lost=choice.random() < 0.5)
        elif choice.random() < 0.5:
            simulation.rejoin(node)
    elif worker.lease and not is_leased and worker.pc != "leave" and choice.random() < 0.3:
        simulation.move(node, machine.lease_lost(rules, worker))
    elif worker.pc != "leave" and choice.random() < 0.03:
        simulation.move(node, machine.deadline(rules, worker))
    elif machine.owns_last_call(rules, worker) and choice.random() < 0.5:
        simulation.move(node, machine.last_call_over(worker))
    elif not isinstance(simulation.want(node), Await) and choice.random() < 0.45:
        simulation.lose(node, applied=choice.random() < 0.8)
    elif etcd.enabled(simulation.store, simulation.want(node)):
        simulation.step(node)
