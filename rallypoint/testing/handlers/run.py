"""Plays the schedule of bare handlers, and decides whose request comes next."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from random import Random

from rallypoint.testing import schedule as steps
from rallypoint.testing import schedule_reader
from rallypoint.testing.cluster import Fault, FaultKind, NodeKind, NodeSpec
from rallypoint.testing.gates.faults import Fate, Plan, RequestFault, RequestKind
from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers.agents import HandlerAgents
from rallypoint.testing.handlers.backend_calls import BackendCall, find_deviation
from rallypoint.testing.handlers.checker import HANDLER_INVARIANTS, PROMISES, PromiseChecker
from rallypoint.testing.handlers.cluster import HandlerCluster
from rallypoint.testing.handlers.events import CLOSED, FINAL
from rallypoint.testing.handlers.interface import Interface
from rallypoint.testing.handlers.margins import ELECTION_S
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.handlers.races import Races
from rallypoint.testing.handlers.traces import describe_rejection, read_at_one_moment
from rallypoint.testing.proxies.proxy import is_write
from rallypoint.testing.results import Result
from rallypoint.testing.run import Run
from rallypoint.testing.schedule import Call, Method, Step, Until, Wait
from rallypoint.testing.traces.replay import RejectedError, replay, replay_each_worker

SLOW_REQUEST_S = 0.8  # A node that needs longer until its next request is only polling.
MAX_REQUESTS_PER_STEP = 40
MAX_TURNS = 25
MIXED_RACES = 10
IDLE_TURN_S = 0.25  # While no node has a request, the nodes wait for a lease or a last call to end.
COUNTED = (
    *("examples", "steps", "processes", "kills", "stops", "cuts", "replies lost", "requests lost", "expiries"),
    *("restarts", "cleared", "reuses", "groups", "requests replayed"),
)


class HandlerRun(Run):
    cluster: HandlerCluster
    promises = PROMISES

    def __init__(
        self, cluster: HandlerCluster, *, only: Collection[str] = (), known_defects: Collection[str] = ()
    ) -> None:
        self.checker = PromiseChecker(cluster.history, only, known_defects, self.promises)
        super().__init__(cluster, self.checker.ledger, HANDLER_INVARIANTS, policies=False, only=only)
        self.outsiders: list[str] = []
        """The nodes that do not join when it is their turn."""
        replacement = NodeSpec(kind=cluster.job.kind)
        self._agents = HandlerAgents(cluster, self.checker, lambda: self._start(self.unused_name("R"), replacement))
        self._interface = Interface(cluster, self._agents)
        self._races = Races(cluster, self._agents)
        self._in_turn: Callable[[list[HandlerNode]], Iterable[HandlerNode]] = list
        self._backend_calls: list[BackendCall] = []
        self._expired_nodes: set[HandlerNode] = set()

    @property
    def node_names(self) -> Collection[str]:
        return self.cluster.nodes

    @property
    def counts(self) -> Counter[str]:
        return Counter({**dict.fromkeys(COUNTED, 0), **+self.cluster.counts, "examples": 1})

    @property
    def waiting_for_keys(self) -> list[str]:
        return [node.name for node in self.cluster.living if node.running_in(on.CallingThread.WORKER)]

    def result(self) -> Result:
        result = super().result()
        if (recorded := self.cluster.recording.run) is not None:
            failure = next((violation.summary for violation in result.violations), None)
            result.runs.append(recorded._replace(schedule=self.schedule.dumps(), failure=failure))
            if result.counts["requests replayed"]:
                result.replayed_runs += result.runs
        return result

    def perform(self, step: Step) -> None:
        """Perform a step, unless a promise is already broken.

        A real step that changes nothing is left out of the schedule, which saves most of the shrinking. A simulated one
        stays, because the time that it takes is part of the run.
        """
        if self.checker.violation:
            return
        before = None if self.cluster.is_simulated or isinstance(step, Wait) else self._fingerprint()
        position = self.cluster.recording.trace_lengths() if (label := _event_label(step)) else {}
        self.cluster.log("", steps.describe_step(step))
        super().perform(step)
        if before is not None and self._fingerprint() == before:
            self._steps.pop()
        elif label:
            self.cluster.recording.add_event(label, getattr(step, "node", ""), position)
        self.cluster.counts["steps"] += 1

    def play_to_end(self) -> None:
        self._perform(steps.Settle())
        self._read_backend_calls()  # They are not in files, as the traces are.
        self.cluster.close()
        self.compare_with_model()
        self.check_all()

    def compare_with_model(self) -> str:
        """Return how the run so far deviates from the model, if it does.

        Nothing is compared after another violation. PyTorch's handler on its own backend records nothing, so beside it
        each of our nodes is compared alone, without the model of the store.
        """
        cluster, counts, deviation = self.cluster, self.cluster.counts, ""
        kinds = set() if self.checker.violation else {node.kind for node in cluster.nodes.values()}
        if kinds <= {NodeKind.PYTORCH_HANDLER}:
            return ""
        if kinds == {NodeKind.PYTORCH_HANDLER_ON_OUR_BACKEND}:
            calls = self._read_backend_calls()
            counts["requests replayed"] = len(calls)
            deviation = find_deviation(calls)
        elif NodeKind.HANDLER in kinds and (recorded := cluster.recording.read_traces()):
            try:
                if len(kinds) > 1:
                    counts["requests replayed alone"] = len(replay_each_worker(recorded.rules, recorded.histories))
                else:
                    size = replay(recorded.rules, recorded.histories)
                    counts["requests replayed"], counts["expiries replayed"] = size.requests, size.expiries
            except RejectedError as error:
                deviation = describe_rejection(error, recorded)
        deviation = deviation or next((it.deviation for it in cluster.nodes.values() if it.deviation), "")
        nodes = [it for it in cluster.nodes.values() if it.kind is cluster.job.kind and it not in self._expired_nodes]
        requests = counts["requests replayed"] + counts["requests replayed alone"]
        cluster.history.record(on.Compared(cluster.now, deviation, requests, any(it.has_joined for it in nodes)))
        return deviation

    def _read_backend_calls(self) -> list[BackendCall]:
        """Return the calls that PyTorch's handlers have made to our backend, up to the last moment at which any ran."""

        def read() -> list[BackendCall]:
            self.cluster.wait_until(lambda: True, 0)  # This takes in the reports that have arrived.
            nodes = [node for node in self.cluster.nodes.values() if node not in self._expired_nodes]
            return [call for node in nodes for call in node.backend_calls.values()]

        if self.cluster.living:
            self._backend_calls = read_at_one_moment(read)
        return self._backend_calls

    def leave(self, name: str) -> None:
        """Let a node leave, and then end it. One that cannot leave counts as killed."""
        if self.checker.violation:
            return
        cluster, node = self.cluster, self.cluster.nodes[name]
        self.perform(steps.Leave(name))
        has_left = node.is_ready
        if node.is_ours and has_left and cluster.has_lease(node):
            self.perform(Wait(cluster.protocol.lease_gone_s))  # This checks that it no longer renews.
        self.perform(Fault(FaultKind.KILL, name))
        cluster.counts["kills"] -= has_left and not node.is_alive

    def order_turns(self, order: str) -> None:
        """Choose "oldest first", "newest first" or "shuffled"."""
        random = Random(self.cluster.job.seed)
        orders = {"oldest first": list, "newest first": reversed, "shuffled": lambda it: random.sample(it, len(it))}
        self._in_turn = orders[order]  # type: ignore[assignment]

    def take_turns(self) -> bool:
        """Let each node join if its agent would, and go on until its next write. Return whether any has a request left.

        So all nodes decide on the same state before the first of them writes, which makes their writes conflict.
        """
        for node in self._in_turn(self.cluster.living):
            if node.is_ready and node.member:
                self.perform(Call(node.name, Method.COUNT_WAITING))
            is_open = self.cluster.history.store.status != CLOSED
            has_reason_to_join = is_open and (node.member is None or node.is_told_to_join)
            if node.is_ready and (has_reason_to_join or not node.join) and node.name not in self.outsiders:
                self.perform(Call(node.name, Method.JOIN))
            if node.turn.held:
                self.perform(steps.Advance(node.name, Until.WRITE))
        return any(node.turn.held and node.can_reach_store for node in self.cluster.living)

    def take_turns_while(self, condition: Callable[[], bool], may_wait: Callable[[], bool] = lambda: True) -> None:
        """Let the nodes take turns while the condition holds, or until they have nothing more to do.

        While no node has a request and they have no group, time passes for as long as they ``may_wait``.
        """
        for _ in range(MAX_TURNS):
            if not condition():
                return
            if not self.take_turns():
                if self._size_of_group() or not may_wait():
                    return
                self.perform(Wait(IDLE_TURN_S))

    def complete_round(self) -> int:
        """Let the nodes take turns until a new group has formed, and then run freely. Return the last group's size.

        PyTorch's handlers only take turns, so that a defect repeats exactly.
        """
        cluster = self.cluster
        awake = [node for node in cluster.living if node.can_reach_store]
        must_recover = len(awake) >= cluster.job.min_nodes
        earlier_groups = len(cluster.history.gathered_rounds)
        self.take_turns_while(
            lambda: not must_recover or len(cluster.history.gathered_rounds) == earlier_groups,
            may_wait=lambda: must_recover and not cluster.history.closed_rounds,
        )
        if must_recover and cluster.job.kind is not NodeKind.PYTORCH_HANDLER:
            self.perform(steps.Settle() if awake == cluster.living else steps.Race())
        return self._size_of_group()

    def complete_mixed_round(self) -> None:
        """Let all nodes run. On a busy machine, PyTorch's node can miss the short last call several times."""
        cluster, earlier = self.cluster, self.cluster.counts["mixed groups"]
        for _ in range(1 if cluster.is_simulated else MIXED_RACES):
            self.perform(steps.Race())
            if cluster.counts["mixed groups"] > earlier or self._size_of_group() == cluster.job.max_nodes:
                break

    def _size_of_group(self) -> int:
        """Return the size of the current round if its workers have formed a group and none of its nodes is missing."""
        history, number = self.cluster.history, self.cluster.history.store.round
        size = sum(node.can_reach_store for node in history.members_of(number))
        is_whole = history.store.status == FINAL and size == len(history.joins_of(number))
        return size if is_whole and number in history.gathered_rounds else 0

    def _fingerprint(self) -> object:
        nodes = [(it.last, it.running, it.turn.held, it.turn.long_poll, dict(it.faults)) for it in self.cluster.living]
        return nodes, +self.cluster.counts, self.checker.violation, self.cluster.history.store

    def _control(self, step: Step) -> None:
        nodes = {node.name: node for node in self.cluster.living}
        match step:
            case Call(name, method, timeout_s) if name in nodes:
                self._agents.call(nodes[name], method, timeout_s)
            case steps.Ask() | steps.Leave() | steps.AwaitTimeout() | steps.AwaitKey() | steps.End():
                self._interface.perform(step)
            case steps.Idle(seconds):
                self._interface.idle(seconds)
            case steps.Advance(name, until) if name in nodes and nodes[name].can_reach_store:
                self._advance(nodes[name], until)
                self.cluster.deliver_late_requests(only_due=True)
            case steps.Recover(name, kind) if name in nodes:
                self.cluster.recover(nodes[name], kind)
            case steps.Race():
                self._agents.race()
            case steps.Reuse():
                self._reuse_run_id()
            case steps.Delay(name, writes, lag, attempts) if name in nodes and "etcd" in self.cluster.job.backend:
                late = [RequestFault(RequestKind.WRITE, Fate.LATE, lag + attempt) for attempt in range(attempts)]
                nodes[name].gate.plan = Plan(
                    Method.JOIN, [*late, RequestFault(RequestKind.WRITE, Fate.PASSES)] * writes
                )
                self.cluster.counts["delays"] += 1
            case steps.Deliver():
                self.cluster.deliver_late_requests(only_due=False)
            case steps.Begin(name) if name in nodes:
                self._races.begin(step, nodes[name])
            case steps.Proceed():
                self._races.proceed()
                self.cluster.deliver_late_requests(only_due=True)
            case steps.Conclude():
                self._races.conclude()
            case steps.Overtake(name, call, request, rival, rival_call):
                held = steps.Begin(name, call, "next: held for 1 step", max(0, request - 1))
                for part in (held, steps.Begin(rival, rival_call), steps.Conclude()):
                    self._control(part)

    def _find_evidence(self, invariant: str) -> Iterator[str]:
        if self.checker.violation and self.checker.violation.invariant == invariant:
            yield self.checker.violation.problem

    def _observe(self) -> None:
        self._agents.observe()

    def _start(self, name: str, spec: NodeSpec) -> None:
        if name not in self.node_names and len(self.cluster.living) < schedule_reader.MAX_NODES:
            self.cluster.start_node(name, spec)

    def _inject(self, fault: Fault) -> None:
        has_target = fault.kind.is_of_store or any(node.name == fault.node for node in self.cluster.living)
        if has_target and fault.kind in self.cluster.supported_faults:
            self.cluster.inject(fault)

    def _wait(self, seconds: float) -> None:
        cluster = self.cluster
        in_race = [node for node in cluster.living if node.gate.overtaken]
        cluster.advance(seconds)
        cluster.hold_all()
        cluster.read_store()
        lease_s = cluster.protocol.lease_gone_s
        if seconds >= lease_s and not cluster.history.has_store_restarted(since=cluster.now - lease_s - ELECTION_S):
            for node in (it for it in cluster.nodes.values() if it not in in_race):
                has_lease = node.is_alive and cluster.has_lease(node)
                cluster.history.record(on.LeaseRead(cluster.now, node, has_lease))

    def _reuse_run_id(self) -> None:
        if self.cluster.job.kind is NodeKind.PYTORCH_HANDLER_ON_OUR_BACKEND:
            self.compare_with_model()
        if self._interface.let_closed_run_expire():  # In the model of the backend, no state expires.
            self._expired_nodes.update(self.cluster.nodes.values())

    def _advance(self, node: HandlerNode, until: Until) -> None:
        self.cluster.wait_until_blocked(node)
        for released in range(1 if until is Until.REQUEST else MAX_REQUESTS_PER_STEP):
            if node.turn.held is None or (until is Until.WRITE and released and is_write(node.turn.held.exchange)):
                return
            began_at = self.cluster.now
            node.turn.release()
            self.cluster.wait_until_blocked(node)
            self.cluster.catch_up()
            if self.cluster.now - began_at > SLOW_REQUEST_S or self.checker.violation:
                return

    def _settle(self) -> None:
        if self.cluster.job.kind is not NodeKind.PYTORCH_HANDLER:
            self._races.conclude()
            self._agents.settle()


def _event_label(step: Step) -> str:
    """Name a step for the diagram of a run, unless the traces show it already."""
    match step:
        case Fault(kind, at_request=0):
            return kind.value
        case Call(_, Method.LEAVE | Method.CLOSE | Method.SHUTDOWN):
            return step.method.value
        case Wait() | steps.Recover() | steps.Reuse() | steps.Leave() | steps.Idle() | steps.End():
            return type(step).__name__.lower()
    return ""
