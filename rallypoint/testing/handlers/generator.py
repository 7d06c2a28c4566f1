"""The moves of a random job of bare handlers. No draw depends on the job, so a seed always gives the same steps."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import ClassVar, cast

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, KillPoint, NodeKind, NodeSpec
from rallypoint.testing.generator import JobGenerator
from rallypoint.testing.handlers.cluster import HandlerCluster
from rallypoint.testing.handlers.limits import LATE_EXPIRY_S
from rallypoint.testing.handlers.run import HandlerRun
from rallypoint.testing.moves import Move
from rallypoint.testing.random_job import RandomJob
from rallypoint.testing.schedule import Advance, Call, Method, Race, Recover, Reuse, Start, Step, Until, Wait

MAX_HANDLERS = 6
SIZES = ((1, 1), (1, 2), (2, 2), (2, 3), (1, 3))
KILL_COUNTS = {KillPoint.BEFORE: 14, KillPoint.AFTER: 14, KillPoint.JOINED: 2, KillPoint.GATHERED: 2}
"""The latest kill at each point. A join takes 5 to 12 requests."""
SLOW_FAULTS = (
    *(FaultKind.STORE_RESTART, FaultKind.STORE_RESTART, FaultKind.STORE_KILL_LEADER),
    *(FaultKind.STORE_CLEAR_HISTORY, FaultKind.STORE_EXPIRE_RUN),
)
DELAY_S = 0.4


def _move(make: Callable[[HandlerGenerator], None], weight: int) -> Move:
    return Move(cast("Callable[[RandomJob], None]", make), weight)


class HandlerGenerator(JobGenerator):
    """A derived class supplies ``create_cluster``. ``max_nodes`` limits the size of a round."""

    real = True
    max_nodes = MAX_HANDLERS
    kinds: ClassVar[Sequence[NodeKind]] = (NodeKind.HANDLER,)
    """The kinds of nodes. The first one is under test."""
    store_members: ClassVar[int] = 1
    bug: ClassVar[str] = ""
    cluster: HandlerCluster

    @property
    def is_running(self) -> bool:
        return not self.has_failed and not self._is_complete

    def create_run(self) -> HandlerRun:
        return HandlerRun(self.cluster, only=self.only)

    def start_job(self) -> None:
        self._names: list[str] = []
        self._drawn: list[Step] = []
        self._is_complete = False
        self._slow_step: Step | None = None
        if NodeKind.PYTORCH_HANDLER not in self.kinds and self.one_in(5):
            self._start_race()
            return
        self._open(*self.pick(SIZES), last_call_s=0)
        self._mix = self.pick(range(1000))
        slow_steps: list[Step | None] = [None, None, None, self._lease_wait, self._lease_wait]
        slow_steps += [Fault(kind) for kind in SLOW_FAULTS if self.can_inject(kind)]
        if "closed_ttl" in self.cluster.protocol.conf:
            slow_steps.append(Reuse())
        self._slow_step = slow_steps[self.pick(range(len(slow_steps)))]
        for _ in range(self.pick((1, 2, 3))):
            self.add_handler()
        if self.one_in(3):
            self.race()

    def end_job(self) -> None:
        if NodeKind.HANDLER not in self.kinds and self.cluster.protocol.pytorch_fails_on_rejoin:
            self.perform(Race())
        super().end_job()

    def perform(self, *steps: Step) -> None:
        self._drawn += steps
        super().perform(*steps)

    def _open(self, min_nodes: int, max_nodes: int, last_call_s: int) -> None:
        sizes = min(min_nodes, self.max_nodes), min(max_nodes, self.max_nodes)
        conf = {"last_call_timeout": str(last_call_s), **self.conf}
        job = JobSpec(self.backend, *sizes, 0, conf, kind=self.kinds[0], store_members=self.store_members, bug=self.bug)
        self.cluster = self.create_cluster(job)  # type: ignore[assignment]
        self.run = self.create_run()

    def _start_race(self) -> None:
        """Nodes arrive a few requests apart, and then all run at once. Some are killed, but mostly MIN survive."""
        largest = max(MAX_HANDLERS, self.max_nodes)
        count = self.pick(range(1, largest + 1))
        low = self.pick(range(1, count + 1))
        high = self.pick(range(low, largest + 1))
        self._open(low, high, 1 if low < min(count, high) else self.pick((0, 1)))
        kills = 0 if self.one_in(3) else 1 + self.pick(range(max(1, count - low)))
        victims = {self.pick(range(count)) for _ in range(kills)}
        for index in range(count):
            if self._names:
                self.perform(*[Advance(self._names[-1], Until.REQUEST)] * self.pick(range(9)))
            self._start_and_join(is_victim=index in victims)
        self._is_complete = True

    def _start_and_join(self, *, is_victim: bool) -> None:
        name = f"N{len(self._names) + 1}"
        self._names.append(name)
        self.perform(Start(name, NodeSpec(kind=self.pick(self.kinds))))
        if is_victim:
            point = self.pick(list(KillPoint))
            count = 1 + self.pick(range(KILL_COUNTS[point]))
            self.perform(Fault(FaultKind.KILL, name, at_request=count, within=point.value))
        self.perform(Call(name, Method.JOIN))

    @property
    def _lease_wait(self) -> Wait:
        return Wait(self.cluster.protocol.ttl_s + LATE_EXPIRY_S)

    def add_handler(self) -> None:
        if len(self._names) < MAX_HANDLERS - 1:
            self._start_and_join(is_victim=False)

    def race(self) -> None:
        """A defect of PyTorch should repeat exactly, so its nodes race only where nothing shows otherwise."""
        is_useful = NodeKind.HANDLER in self.kinds or self.cluster.protocol.pytorch_fails_on_rejoin
        if is_useful and self._drawn.count(Race()) < 2:
            self.perform(Race())

    def finish_requests(self) -> None:
        self.perform(Advance(self.pick(self._names), Until.WAIT))

    def interleave_requests(self) -> None:
        self.perform(Advance(self.pick(self._names), self.pick((Until.WRITE, Until.REQUEST))))

    def lose_reply(self) -> None:
        node = self.pick(self._names)
        self.perform(Fault(FaultKind.LOSE_REPLY, node, at_request=max(1, self.pick(range(7)))))
        if self.one_in(2):  # A member writes little.
            self.perform(Call(node, Method.JOIN), Advance(node, Until.WAIT))

    def call(self) -> None:
        self.perform(Call(self.pick(self._names), self.pick((Method.COUNT_WAITING, Method.JOIN))))

    def lose_handler(self) -> None:
        node = self.pick(self._names)
        self._perform_one_of(Fault(FaultKind.KILL, node), Call(node, Method.LEAVE))

    def pause(self) -> None:
        node = self.pick(self._names)
        pause, resume = Fault(FaultKind.PAUSE, node), Recover(node, FaultKind.PAUSE)
        if self.one_in(3) and self._lease_wait not in self._drawn:
            self.perform(pause, self._lease_wait, resume)
        else:
            self._perform_one_of(pause, resume)

    def disturb_connection(self) -> None:
        node = self.pick(self._names)
        cuts = (Fault(kind, node) for kind in (FaultKind.LOSE_REQUEST, FaultKind.RESET, FaultKind.CUT_STORE))
        self._perform_one_of(*cuts, Fault(FaultKind.DELAY_REPLY, node, DELAY_S), Recover(node, FaultKind.CUT_STORE))

    def expire(self) -> None:
        self._perform_one_of(Fault(FaultKind.EXPIRE_LEASE, self.pick(self._names)), Fault(FaultKind.STORE_EXPIRE_STATE))

    def close_run(self) -> None:
        if len(self._drawn) > 5 + len(self._names):
            self.perform(Call(self.pick(self._names), self.pick((Method.CLOSE, Method.SHUTDOWN))))

    def take_slow_step(self) -> None:
        """These steps take seconds or leave little of a run, so a job has at most one kind of them."""
        step = self._slow_step
        if step is not None and self._drawn.count(step) < (2 if isinstance(step, Wait) else 1):
            if step == Reuse():
                node = self.pick(self._names)
                self.perform(Advance(node, Until.WAIT), Call(node, Method.CLOSE))
            self.perform(step)

    def _perform_one_of(self, *steps: Step) -> None:
        self.perform(self.pick(steps))

    moves = (
        *(_move(make, 4) for make in (finish_requests, interleave_requests, take_slow_step)),
        *(_move(make, 3) for make in (lose_reply, call, pause, disturb_connection)),
        *(_move(make, 2) for make in (add_handler, race, lose_handler, expire)),
        _move(close_run, 1),
    )
