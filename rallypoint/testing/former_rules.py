"""The rules that ``JobMachine`` had before it drew from ``moves.py``. A user's own rules may still call them."""

from __future__ import annotations

from rallypoint.testing import moves
from rallypoint.testing.cluster import Fault, FaultKind, NodeSpec
from rallypoint.testing.generator import JobGenerator
from rallypoint.testing.schedule import Finish, Settle, Step, Wait


class FormerRules(JobGenerator):
    """``node`` is any number, which chooses among the healthy nodes. A move that draws its own nodes ignores it."""

    def fail_worker(self, node: int, afterwards: Step) -> None:
        self.disturb_node(FaultKind.FAIL_WORKER, node, 0, afterwards)

    def lose_node(self, kind: FaultKind, node: int, afterwards: Step, comes_back: bool) -> None:
        fault = moves.aim_fault(self, kind, node)
        self.perform(fault, Wait(0.1) if comes_back and afterwards == Settle() else afterwards)
        if comes_back:
            self.add_node(NodeSpec(host=fault.node), afterwards)

    def add_node(self, spec: NodeSpec, afterwards: Step) -> None:
        self.start_node(spec)
        self.perform(afterwards)

    def disturb_node(self, kind: FaultKind, node: int, seconds: float, afterwards: Step) -> None:
        self.perform(moves.aim_fault(self, kind, node, seconds), afterwards)

    def disturb_store(self, kind: FaultKind, seconds: float, afterwards: Step) -> None:
        moves.strike_store(self, kind, seconds)
        self.perform(afterwards)

    def disturb_warm_job(self, kind: FaultKind | None, node: int, seconds: float) -> None:
        self.perform(Settle(), Wait(moves.WARM_UP_S))
        if kind is None:
            self.disturb_store(FaultKind.STORE_RESTART, seconds + self.run.history.heartbeat_timeout_s, Settle())
        else:
            self.disturb_node(kind, node, seconds, Settle())

    def cut_members_from_store(self, seconds: float, afterwards: Step) -> None:
        cuts = [Fault(FaultKind.CUT_STORE, name, seconds) for name in moves.members_without_store(self)]
        self.perform(*cuts, afterwards)

    def strike_during_a_change(self, data: object, node: int, afterwards: Step) -> None:
        moves.strike_during_a_change(self)
        self.perform(afterwards)

    def delay_a_write(self, data: object, node: int, afterwards: Step) -> None:
        moves.delay_a_write(self)
        self.perform(afterwards)

    def leave_alone(self, choice: int, node: int) -> None:
        moves.leave_alone(self)

    def end_training(self, afterwards: Step, node: int, fails: bool) -> None:
        if fails:
            moves.use_up_restarts(self)
        else:
            self.perform(Finish(), afterwards)

    is_a_rendezvous = keeps_rallypoints_promises = JobGenerator.check_promises
