"""What outlives the phases of a node, and the result of one step."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

from rallypoint.model.agent.job.fencing import GivenPort
from rallypoint.model.agent.job.identity import Launch
from rallypoint.model.agent.job.limits import Limits
from rallypoint.model.agent.job.machine.actions import Action
from rallypoint.model.agent.job.machine.events import Entered, Event, Failed, Returned, RoundRead
from rallypoint.model.agent.job.machine.phases import Errand, Phase
from rallypoint.model.agent.job.machine.values import Link, Problem, SaveStatus, Trouble, Witness
from rallypoint.model.agent.job.record import Member, Record
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.agent.job.state import NO_RECORD
from rallypoint.model.agent.job.time_lost import TimeLost
from rallypoint.model.core.release import Release


class Setup(NamedTuple):
    """What never changes in the life of an agent."""

    rules: Rules
    limits: Limits
    name: str
    label: str = ""
    launch: Launch = Launch("", ())
    workers: int = 1
    max_restarts: int = 0
    node_rank: int | None = None
    run_id: str = ""
    store_name: str = "the store"
    store_outlives_job: bool = True
    serves_worker_store: bool = True
    """Whether the agent with rank 0 serves the workers' store, and not its first worker."""
    monitor_interval_s: float = 0.1
    pid: int = 0
    liveness_port: int = 0
    started_at: float = 0.0
    wall_time: float = 0.0
    """The Unix time at ``started_at``."""
    is_notified: bool = False
    """Whether the store notifies the members of a change of the record."""
    release: Release = Release()
    is_alone: bool = False
    """Whether no other node can ever find this job, so that nobody can take it over."""
    has_hang_timeout: bool = False


class Place(NamedTuple):
    """What a node knows about its claim to a place in the next round."""

    round_id: str = ""
    """The round in which it has a place to keep."""
    rank: int | None = None
    """Its rank in that round."""
    may_have_to_give_way: bool = False
    """Whether it has to follow the record while it joins."""
    waited_for: tuple[str, str] = ("", "")
    """The round and the phase of the last record for which it has stood aside."""
    patient_until: float = 0.0
    """After this time, it no longer leaves a place to the owners that this record names."""
    seen_alive: str = ""
    """The last round of which it has seen a living member."""


class LastCallWatch(NamedTuple):
    """What the owner of a last call has seen so far."""

    record: Record | None = None
    members: tuple[Member, ...] = ()
    since: float = 0.0
    changed_at: float = 0.0
    """When the ``living`` nodes have last changed."""
    living: frozenset[str] = frozenset()


class Ports(NamedTuple):
    """What a node remembers about the ports that workers were given."""

    in_use: tuple[GivenPort, ...] = ()
    """The list as of its last round."""
    learned_at: float = 0.0
    known_since: tuple[tuple[GivenPort, float], ...] = ()
    stopped_rounds: tuple[str, ...] = ()
    """The last rounds whose members have all stopped. A round may break before it has updated the list."""


class SaveWait(NamedTuple):
    """What a member remembers while newcomers wait. It outlives a regrouping, as the member's key does."""

    since: float
    written: SaveStatus | None = None
    """What its key says. It is None unless the last write is confirmed."""
    has_told: bool = False


class NodeState(NamedTuple):
    setup: Setup
    link: Link = Link()

    came_late: bool = False
    """Whether the run was closed when this node started."""
    finished_before: bool = False
    """Whether an earlier agent on this machine had finished its part of the job."""
    has_inspected_machine: bool = False
    predecessor: Record = NO_RECORD
    """The job that had ended or had no living node when this node started."""
    job_id: str = ""
    """The last job that this node has seen running."""
    final_record: Record | None = None
    """The end of that job, if the node has read it. The store may not be there much longer."""
    final_round: RoundRead | None = None
    """The success of that job with its roster, if the node has read both before it stopped its workers."""
    is_end_final: bool = False
    """Whether it knows that a retry is pointless, as ``model/agent/job/retries.py`` defines that."""

    place: Place = Place()
    last_call: LastCallWatch = LastCallWatch()
    ports: Ports = Ports()
    dismissed_witness: Witness = Witness()
    """A witnessed round whose workers must have stopped."""
    store_lost_at: float = -math.inf

    tickets: tuple[str, ...] = ()
    """Its attempts to run a round whose keys are not yet deleted. The last one is current."""
    member_ticket: str = ""
    """The last ticket that has got ranks."""
    known: Record = NO_RECORD
    """The record of its last round."""
    known_launches: tuple[Launch, ...] = ()
    store_host: str = ""
    """The rendezvous id of the node that hosted the store in that round, if it is known."""
    has_seen_other_nodes: bool = False
    """Whether it has ever shared a round with another node, has taken over its job, or has found one waiting."""
    standbys_read_at: float = -math.inf
    last_rank: int | None = None
    restarts: int = 0
    has_had_workers: bool = False
    had_workers_failed: bool = False
    """Whether its last workers had failed before they were stopped."""

    renewed_at: float = -math.inf
    """When the workers' lifetime was last renewed."""
    guard_told_at: float = -math.inf
    outage_since: float | None = None
    down_since: float | None = None
    joining_since: float = 0.0
    save_wait: SaveWait | None = None

    @property
    def rules(self) -> Rules:
        return self.setup.rules

    @property
    def limits(self) -> Limits:
        return self.setup.limits

    @property
    def settle_s(self) -> float:
        return self.limits.settle_s + self.link.slack_s

    @property
    def stop_time(self) -> float:
        """When the agent must stop its workers, unless their lifetime is renewed."""
        return self.renewed_at + self.limits.outage_s

    @property
    def kill_time(self) -> float:
        return self.renewed_at + self.limits.kill_s

    @property
    def witnessed_round(self) -> str:
        return "" if self.link.witness == self.dismissed_witness else self.link.witness.round_id

    def read_time_lost(self, record: Record, now: float) -> TimeLost | None:
        """Return what the job has lost, or None if this node was no member of the recorded round."""
        is_member = record.round_id in (self.place.round_id, self.known.round_id)
        return self.link.time_lost.read(now) if is_member else None

    def with_place(self, **changes: Any) -> NodeState:
        return self._replace(place=self.place._replace(**changes))

    def with_last_call(self, **changes: Any) -> NodeState:
        return self._replace(last_call=self.last_call._replace(**changes))


class Ready(NamedTuple):
    """The result of a step. The driver performs the ``actions`` in order, and then makes the next step.

    That step's event is ``Failed`` if an action fails. Otherwise it is ``event`` if there is one, or ``Woken`` at
    the time ``wake_at``, or else the answer to the last action.
    """

    phase: Phase
    node: NodeState
    actions: tuple[Action, ...] = ()
    wake_at: float | None = None
    event: Event | None = None
    reason: str = ""
    """It is for the trace, and no decision reads it."""

    def after(self, *actions: Action) -> Ready:
        """Return this result with further actions that come first."""
        return self._replace(actions=actions + self.actions) if actions else self


def perform(phase: Phase, node: NodeState, *actions: Action, reason: str = "") -> Ready:
    return Ready(phase, node, actions, reason=reason)


def sleep(phase: Phase, node: NodeState, until: float, reason: str) -> Ready:
    return Ready(phase, node, wake_at=until, reason=reason)


def enter(phase: Phase, node: NodeState, reason: str) -> Ready:
    return Ready(phase, node, event=Entered(), reason=reason)


def finish(errand: Errand, node: NodeState, result: Event | None = None) -> Ready:
    return Ready(errand.caller, node, event=result or Returned())


def fail(phase: Phase, node: NodeState, kind: Trouble, text: str) -> Ready:
    return Ready(phase, node, event=Failed(Problem(kind, text)), reason=kind.value)
