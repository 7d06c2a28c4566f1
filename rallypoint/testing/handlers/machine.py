"""The stateful test of the rendezvous: hypothesis chooses what happens to real nodes on a real etcd.

Each node is a process with a rendezvous handler. It reaches etcd through a proxy that holds its requests, so the rules
decide in which order they arrive. Whenever a round is complete, its members start a worker each, and the workers
exchange their ranks and world sizes by gloo or hccl. The pure model is the oracle for every request and every result.

``tests/stateful/test_rendezvous.py`` and ``rallypoint check`` run this machine. A failure prints the calls of its
rules, which you can paste into a test.
"""

from __future__ import annotations

import sys
import weakref
from collections import Counter
from contextlib import ExitStack, closing
from typing import Any, ClassVar

from hypothesis import currently_in_test_context, event
from hypothesis import strategies as st
from hypothesis.stateful import (
    Bundle,
    RuleBasedStateMachine,
    consumes,
    initialize,
    invariant,
    multiple,
    precondition,
    rule,
)

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeKind, NodeSpec
from rallypoint.testing.handlers.etcd import TTLS_S
from rallypoint.testing.handlers.run import LATE_EXPIRY_S, HandlerRun
from rallypoint.testing.handlers.target import HandlerTarget, Session
from rallypoint.testing.schedule import Call, Method, Recover, Start, Wait

STEPS_BEFORE_CLOSING = 6
MAX_SLOW_FAULTS = 2
"""How often an example may pause a node, and how often it may restart etcd. Each time takes seconds."""
NNODES = st.sampled_from([(1, 3), (2, 2), (2, 3), (2, 4), (3, 4), (1, 4), (1, 2), (1, 1)])
"""The minimum and the maximum of a round, as in torchrun's ``--nnodes``."""
MAX_NODES = 4
LATE_NODES = st.sampled_from([2, 1, 0])
"""hypothesis begins with the first value of each list. So every run has conflicting writes, and a round of three."""
THEN = st.sampled_from(["complete a round", "take turns"])
"""What the nodes do after a rule. They go on until a round is complete, or take only one turn each, so that the
next rule strikes in the middle of a rendezvous."""
FAULTS = {
    "departures": "a node has left",
    "kills": "a node was killed",
    "stops": "a node was paused beyond its lease",
    "replies lost": "a reply was lost",
    "restarts": "etcd has restarted",
}
"""What the statistics call the faults that the cluster counts when they take effect."""


class RendezvousMachine(RuleBasedStateMachine):
    """One run of a rendezvous. A derived class says which handler the nodes have.

    The preconditions look only at the earlier rules, and never at the nodes, whose timing differs from run to run.
    """

    backend: ClassVar[str]
    kind: ClassVar[NodeKind] = NodeKind.HANDLER
    conf: ClassVar[dict[str, str]] = {"last_call_timeout": "0.3", "keep_alive_ttl": "2", "closed_ttl": "3600"}
    max_standbys: ClassVar[int] = 2
    """How many nodes there may be beyond the maximum of a round."""
    bug: ClassVar[str] = ""
    """The name of a bug from ``live/mutants/faults.py`` to plant in the nodes."""

    nodes: Bundle[str] = Bundle("nodes")

    def __init__(self, session: Session | None = None) -> None:
        """Many examples share the etcd of a ``session``. A pasted example has none, and starts its own."""
        super().__init__()
        self._resources = ExitStack()
        weakref.finalize(self, self._resources.close)  # A pasted example that fails never gets to its teardown.
        self.session = session or self._resources.enter_context(HandlerTarget(self.backend).open_session())
        self.living: list[str] = []
        self.happened: Counter[str] = Counter()
        self._counted: Counter[str] = Counter()
        self._callers_error = sys.exc_info()[1]

    # --- what happens -------------------------------------------------------------------------------------------

    @initialize(target=nodes, nnodes=NNODES, late_nodes=LATE_NODES, then=THEN)
    def run_begins(self, nnodes: tuple[int, int], late_nodes: int, then: str) -> Any:
        """The minimum of nodes start at the same time. The late ones follow together, so their writes conflict."""
        min_nodes, max_nodes = (min(size, self.session.max_nodes) for size in nnodes)
        job = JobSpec(self.backend, min_nodes, max_nodes, conf=self.conf, kind=self.kind, bug=self.bug)
        self.cluster = self._resources.enter_context(closing(self.session.create_cluster(job)))
        self.run = HandlerRun(self.cluster)
        for count in (min_nodes, late_nodes):
            for _ in range(min(count, self.free_places)):
                self._add_node()
            self._go_on(then)
        return multiple(*self.living)

    @precondition(lambda self: self.free_places > 0)
    @rule(target=nodes, then=THEN)
    def node_joins(self, then: str) -> str:
        name = self._add_node()
        self._go_on(then)
        return name

    @precondition(lambda self: not self.happened["close"])
    @rule(target=nodes, node=consumes(nodes), then=THEN)
    def node_leaves(self, node: str, then: str) -> Any:
        """The node gives up its place, and its process ends only when its lease is gone."""
        self.run.leave(node)
        return self._go_on_without(node, then)

    @precondition(lambda self: not self.happened["close"])
    @rule(target=nodes, node=consumes(nodes), then=THEN)
    def node_is_killed(self, node: str, then: str) -> Any:
        self.run.perform(Fault(FaultKind.KILL, node))
        return self._go_on_without(node, then)

    @precondition(lambda self: not self.happened["close"] and self.happened["pause"] < MAX_SLOW_FAULTS)
    @rule(node=nodes, then=THEN)
    def node_is_paused_beyond_its_lease(self, node: str, then: str) -> None:
        """The others go on without the node, which then wakes up and may still believe in its old round."""
        self.happened["pause"] += 1
        self.run.perform(Fault(FaultKind.PAUSE, node))
        self.run.perform(Wait(self.cluster.protocol.ttl_s + LATE_EXPIRY_S))
        self._go_on(then)
        self.run.perform(Recover(node, FaultKind.PAUSE))
        self._go_on(then)

    @rule(node=nodes, write=st.integers(1, 3), then=THEN)
    def reply_is_lost(self, node: str, write: int, then: str) -> None:
        """The reply to the node's first, second or third write from now is lost. A member joins again, to write."""
        self.run.perform(Fault(FaultKind.LOSE_REPLY, node, at_request=write))
        self.run.perform(Call(node, Method.JOIN))
        self._go_on(then)

    @precondition(lambda self: self.session.owns_store and self.happened["restart"] < MAX_SLOW_FAULTS)
    @rule(then=THEN)
    def etcd_restarts(self, then: str) -> None:
        """etcd is killed, and starts again with its data."""
        self.happened["restart"] += 1
        self.run.perform(Fault(FaultKind.STORE_RESTART))
        self._go_on(then)

    @precondition(lambda self: not self.happened["close"] and self.happened["progress"] >= STEPS_BEFORE_CLOSING)
    @rule(node=nodes)
    def run_is_closed(self, node: str) -> None:
        """Little can happen afterwards, so this comes late. If the node is in a call, a new process closes the run."""
        self.happened["close"] += 1
        if not self.cluster.nodes[node].is_ready:
            node = "closer"
            self.run.perform(Start(node, NodeSpec(kind=self.kind)))
        self.run.perform(Call(node, Method.CLOSE))
        self._count("the run was closed")
        self._go_on("complete a round")

    # --- what must hold -----------------------------------------------------------------------------------------

    @invariant()
    def ranks_are_unique(self) -> None:
        """No two nodes of a round have got the same rank, and no worker has gathered one twice."""
        for view in self.cluster.monitor.views_of_rounds():
            assert len(set(view.ranks)) == len(view.ranks), f"a rank occurs twice: {view}"

    @invariant()
    def world_size_agrees(self) -> None:
        """A round has one world size: the number of its nodes in etcd, within ``nnodes`` and above every rank."""
        job, monitor = self.cluster.job, self.cluster.monitor
        for view in monitor.views_of_rounds():
            size = monitor.stored_sizes.get(view.round, view.world_sizes[0])
            assert set(view.world_sizes) == {size}, f"not every world size is {size}: {view}"
            assert job.min_nodes <= size <= job.max_nodes, f"the world size is out of bounds: {view}"
            assert set(view.ranks) <= set(range(size)), f"a rank lies outside of the world: {view}"

    @invariant()
    def live_code_follows_model(self) -> None:
        """Given the same replies, the model sends the same requests and returns the same ranks and world sizes."""
        deviation = self.run.compare_with_model()
        assert not deviation, deviation

    @invariant()
    def zero_promises_are_broken(self) -> None:
        """Rounds form in time, calls raise only what is documented, and so on. The manual has the list.

        hypothesis checks in alphabetical order, so this speaks only if the invariants above have found nothing.
        """
        self.run.check_all()

    def teardown(self) -> None:
        """Whatever has happened, the nodes must be able to complete a round, unless the run is closed."""
        with self._resources:
            has_failed = sys.exc_info()[1] is not self._callers_error
            if self.living and not has_failed:
                self._go_on("complete a round")
                self.run.play_to_end()
                was_compared = self.cluster.counts["requests replayed"] or self.kind is NodeKind.PYTORCH_HANDLER
                assert was_compared, "the nodes have recorded nothing to compare with the model"
                self.session.results.append(self.run.result())

    # --- helpers ------------------------------------------------------------------------------------------------

    @property
    def free_places(self) -> int:
        return self.cluster.job.max_nodes + self.max_standbys - len(self.living)

    def _add_node(self) -> str:
        """The node that a printed example calls ``nodes_0`` is N0 in messages."""
        name = f"N{self.happened['start']}"
        self.happened["start"] += 1
        self.living.append(name)
        self.run.perform(Start(name, NodeSpec(kind=self.kind)))
        return name

    def _go_on_without(self, node: str, then: str) -> Any:
        """If too few nodes are left for a round, start a replacement as a job manager would, and return it."""
        self.living.remove(node)
        replacements = [self._add_node()] if len(self.living) < self.cluster.job.min_nodes else []
        self._go_on(then)
        return multiple(*replacements)

    def _go_on(self, then: str) -> None:
        self.happened["progress"] += 1
        if then == "take turns":
            self.run.take_turns()
        elif size := self.run.complete_round():
            self._count_new_round(size)

    def _count_new_round(self, size: int) -> None:
        """If the round is a new one, count it with each fault that has taken effect since the last."""
        news = self.cluster.counts - self._counted
        if news["groups"]:
            self._counted += news
            self._count(f"a round of size {size}")
            for fault in news.keys() & FAULTS:
                self._count(f"a round of size {size} after {FAULTS[fault]}")

    def _count(self, outcome: str) -> None:
        """Add to what ``--hypothesis-show-statistics`` prints. A pasted example runs without hypothesis."""
        if currently_in_test_context():
            event(outcome)


class EtcdMachine(RendezvousMachine):
    """Our ``EtcdRendezvousHandler``, on etcd's v2 API."""

    backend = "rallypoint-etcd"


class Etcd3Machine(RendezvousMachine):
    """Our ``EtcdRendezvousHandler``, on etcd's v3 API."""

    backend = "rallypoint-etcd3"


class EtcdV2Machine(RendezvousMachine):
    """Our dynamic handler, on our ``EtcdRendezvousBackend``."""

    backend = "rallypoint-etcd-v2"
    conf: ClassVar[dict[str, str]] = {"last_call_timeout": "0.3", "keep_alive_max_attempt": "2"}


class CreateBackendMachine(RendezvousMachine):
    """PyTorch's dynamic handler, on the backend and the store that our ``create_backend`` returns.

    That handler does not tell the members of a round that one of them is lost (defect D-K), so no node is lost here and
    no lease ends. It also restarts again and again while standbys wait (C-M). The model is that of the backend.
    """

    backend = "rallypoint-etcd-v2"
    kind = NodeKind.PYTORCH_HANDLER_ON_OUR_BACKEND
    conf: ClassVar[dict[str, str]] = {"last_call_timeout": "1", "keep_alive_max_attempt": "3600"}
    max_standbys = 0
    node_leaves = node_is_killed = node_is_paused_beyond_its_lease = None  # type: ignore[assignment]


class PyTorchEtcdMachine(RendezvousMachine):
    """PyTorch's own ``EtcdRendezvousHandler``, which fails this test. It records nothing to compare with the model.

    A pause and a restart of etcd show defects, too, but not each time, so hypothesis could not shrink the example.
    """

    backend = "rallypoint-etcd"
    kind = NodeKind.PYTORCH_HANDLER
    conf: ClassVar[dict[str, str]] = {"last_call_timeout": "0", **dict.fromkeys(TTLS_S, "3600")}
    node_is_paused_beyond_its_lease = etcd_restarts = None  # type: ignore[assignment]


MACHINES: dict[str, type[RendezvousMachine]] = {
    "rallypoint-etcd": EtcdMachine,
    "rallypoint-etcd3": Etcd3Machine,
    "rallypoint-etcd-v2": EtcdV2Machine,
    "create_backend": CreateBackendMachine,
}
"""The machines that must pass."""
