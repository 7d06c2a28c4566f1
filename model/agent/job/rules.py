"""The parameters of a job, and the rules that its guarantees rest on.

Each rule is a method, so that a variant can replace it alone and show which property depends on it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from rallypoint.model.agent.job import FAILED, check_bounds
from rallypoint.model.agent.job.evidence import Finding, find_root_cause
from rallypoint.model.agent.job.fencing import Sign
from rallypoint.model.agent.job.identity import Launch, runs_other_command, why_another_job
from rallypoint.model.agent.job.ranks import Offer, Ranks, assign_ranks, order_nodes
from rallypoint.model.agent.job.record import (
    ACTIVE,
    ADDRESS_UNREACHABLE,
    ENDED,
    MEMBERSHIP_CHANGE,
    NOT_STARTED,
    REGROUPING,
    RUNNING,
    STORE_HOST_LEFT,
    WORKER_FAILURE,
    Record,
    RollCall,
)

FAILURES_BEFORE_REPLACEMENT = 2


@dataclass(frozen=True)
class Rules:
    """The rules of a job that runs on ``min_nodes`` to ``max_nodes`` nodes, in steps of ``node_unit``."""

    min_nodes: int
    max_nodes: int
    node_unit: int = 1

    def __post_init__(self) -> None:
        check_bounds(self.min_nodes, self.max_nodes)
        if self.node_unit < 1 or self.min_nodes % self.node_unit or self.max_nodes % self.node_unit:
            raise ValueError(
                f"node_unit={self.node_unit}: both bounds of --nnodes={self.min_nodes}:{self.max_nodes} "
                "must be multiples of it"
            )

    def round_size(self, available: int) -> int:
        """A round has as many of the available nodes as it can, in whole units."""
        return min(available - available % self.node_unit, self.max_nodes)

    def may_follow(self, stopped: Collection[int]) -> bool:
        """A new round starts only when a member of the last one is known to have stopped its workers."""
        return bool(stopped)

    def proves_stop(self, sign: Sign) -> bool:
        """Only proof makes the workers of a member count as stopped. A refused connection is a hint."""
        return sign is not Sign.REFUSED

    def replaces_guard(self) -> bool:
        """An agent that finds its guard dead starts a new one, with the same deadline."""
        return True

    def kills_orphans(self) -> bool:
        """The kernel kills the workers when the process of their agent ends, so they do not depend on the guard."""
        return True

    def frees_port(self, stopped: Collection[int], size: int) -> bool:
        """The port of a round is free at once only when all its members are known to have stopped their workers."""
        return len(stopped) == size

    def relists_lost_ports(self) -> bool:
        """A coordinator lists the ports again that only the nodes from a lost store know of."""
        return True

    def keeps_heartbeat(self, *, is_acting: bool) -> bool:
        """An agent that has stopped acting is left behind like a lost one."""
        return is_acting

    def find_culprit(self, call: RollCall, first: int) -> Finding:
        """The evidence says which node has caused a failure. The ``first`` one to fail may be a victim."""
        return find_root_cause(call.evidence or [None] * len(call.members), first)

    def order_nodes(self, offers: Sequence[Offer], last_round_id: str) -> tuple[Offer, ...]:
        """Nodes keep their ranks from round to round, as far as the ranks can stay dense."""
        return order_nodes(offers, last_round_id)

    def assign_ranks(self, ordered: Sequence[Offer]) -> tuple[Ranks, ...]:
        """The workers' ranks come from the offers of all nodes. Nothing is assumed about another node."""
        return assign_ranks(ordered)

    def is_worker_failure(self, call: RollCall) -> bool:
        """Failed workers cost a restart only if every node of the round was still there after the failure."""
        return not (call.missing or call.withdrawn or call.silent)

    def has_restart_left(self, record: Record, call: RollCall) -> bool:
        """The job has one restart count. The limit is the ``--max-restarts`` of the node whose workers failed first."""
        return any(record.restarts < member.max_restarts for member in call.members if member.node == record.suspect)

    def can_form_round(self, call: RollCall) -> bool:
        """Healthy workers are stopped for a missing node only if enough nodes remain to go on without it."""
        return call.available >= self.min_nodes

    def should_replace(self, streak: int, call: RollCall) -> bool:
        """A node that keeps causing failures gives its place to a standby."""
        return streak >= FAILURES_BEFORE_REPLACEMENT and call.available > self.round_size(call.available)

    def is_disturbed(self, call: RollCall) -> bool:
        """A round misses only the nodes that have not finished."""
        return bool(call.missing)

    def has_succeeded(self, call: RollCall) -> bool:
        """A job has succeeded when every node of one round has finished."""
        return len(call.finished) == len(call.members)

    def reserve_places(self, record: Record, call: RollCall) -> Record:
        """A standby never takes the place of a member that is still there."""
        expected = call.available - 1 if record.replace_suspect else call.available
        vacant = self.max_nodes - (expected - len(call.waiting))
        is_full = expected >= self.max_nodes
        return record._replace(expected=expected, admitted=call.waiting[:vacant] if is_full else None)

    def regrouping(self, record: Record, call: RollCall) -> Record:
        """All members join again while their workers run. With ``node_unit``, extra nodes join them on the bench."""
        waiting = call.waiting if self.node_unit > 1 else ()
        expected = len(call.members) + len(waiting)
        is_full = expected >= self.max_nodes or self.node_unit == 1
        admitted = waiting[: self.max_nodes - len(call.members)] if is_full else None
        return record._replace(phase=REGROUPING, expected=expected, admitted=admitted)

    def would_grow(self, call: RollCall) -> bool:
        """Healthy workers restart for newcomers only if these complete a unit."""
        return self.node_unit == 1 or self.round_size(call.available) > len(call.members)

    def spares_saves(self) -> bool:
        """A round in which nothing has failed does not end for newcomers while a worker writes a checkpoint."""
        return True

    def limits_save_wait(self) -> bool:
        """Newcomers wait for a checkpoint only for a limited time, because some workers never stop writing."""
        return True

    def decides_in_doubt(self) -> bool:
        """A member answers a doubt with its next decision. Between two writes, a newcomer could always doubt again."""
        return True

    def announces_signal(self, workers: str) -> bool:
        """A leaving node has its signal sent to all workers only if its own still run, so that the round is lost."""
        return workers == RUNNING

    def heeds_fatal_exit(self) -> bool:
        """An exit code that the user has named as fatal ends the job, whatever restarts are left."""
        return True

    def lets_workers_finish(self, record: Record) -> bool:
        """Once failed workers have ended the job, no round follows, so the healthy ones need neither stop nor guard."""
        return record.phase == FAILED and record.cause in (WORKER_FAILURE, MEMBERSHIP_CHANGE)

    def runs_other_command(self, mine: Launch, launches: Sequence[Launch], *, is_relaunch: bool) -> bool:
        """A running job takes in no node of another job."""
        return runs_other_command(mine, launches, is_relaunch=is_relaunch)

    def why_another_job(
        self, mine: Launch, launches: Sequence[Launch], *, came_late: bool, finished_before: bool = False
    ) -> str:
        """A node exits with 0 without work only if the job that has succeeded is its own."""
        return why_another_job(mine, launches, came_late=came_late, finished_before=finished_before)

    def is_mixed_success(self, has_exit_barrier: bool) -> bool:
        """A success that etcd does not record is that of a mixed job, or its record is lost.

        Only the nodes of a mixed round enter PyTorch's exit barrier, and its keys are lost together with the record.
        """
        return has_exit_barrier

    def blames_address(self, *, has_had_workers: bool, has_waited: bool) -> bool:
        """An unreachable rank 0 is a wrong configuration only for a node that has never reached one."""
        return has_waited and not has_had_workers

    def address_unreachable(self, record: Record, others: int) -> Record:
        """A node that cannot reach rank 0 leaves. If the job cannot even start without it, the job fails at once."""
        if record.phase in ACTIVE and record.round_id == record.job_id and others < self.min_nodes:
            return record._replace(phase=FAILED, cause=ADDRESS_UNREACHABLE)
        return record

    def store_host_stays(self, others: int, *, is_early: bool) -> bool:
        """A host that has left the job keeps the store while the others can run it, or may still come to run it."""
        return others >= self.min_nodes or (is_early and self.max_nodes > 1)

    def store_host_leaves(self, record: Record) -> Record:
        """The node that hosts the store ends the job for all before it takes the store away."""
        if record.phase in (NOT_STARTED, *ENDED):
            return record
        return record._replace(phase=FAILED, cause=STORE_HOST_LEFT)
