"""The states of the job's transition relation, whose steps are in ``system.py``. Nodes are named by their slots."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from rallypoint.model.agent.job import SUCCEEDED
from rallypoint.model.agent.job.identity import Launch
from rallypoint.model.agent.job.ranks import Offer, Ranks
from rallypoint.model.agent.job.record import Member, Record, RollCall

STOPPED = "stopped"
FATAL = "fatal"  # The kind of a failure whose exit code forbids a restart.
NO_RANKS = Ranks(0, 0, 0, 0, 0, 0)
NO_RECORD = Record()
ALIVE = ("queuing", "joining", "running")


@dataclass(frozen=True, slots=True)
class Budget:
    """How many rounds, ends of workers and faults a run may contain. ``tla/agent/Job.tla`` explains each."""

    rounds: int = 1
    finishes: int = 0
    failures: int = 0
    crashes: int = 0
    expiries: int = 0
    signals: int = 0
    timeouts: int = 0
    hangs: int = 0
    blocks: int = 0
    outages: int = 0
    lost_replies: int = 0
    stalls: int = 0
    bad_addresses: int = 0
    probes: int = 0
    agent_kills: int = 0
    guard_kills: int = 0
    refusals: int = 0
    marks: int = 0
    saves: int = 0
    announcements: int = 0
    fatal_exits: int = 0
    store_losses: int = 0
    next_jobs: int = 0


class Assignment(NamedTuple):
    """A node's part of a plan."""

    action: str = ""
    round: int = 0
    restarts: int = 0
    master: int = 0
    """The slot of the node that serves the workers' store."""
    ranks: Ranks = NO_RANKS
    members: frozenset[str] = frozenset()
    port: int = 0
    """The port of the workers' store. Ports count from 1."""


class Snapshot(NamedTuple):
    """What a coordinator has read. It may be out of date when the coordinator acts on it."""

    record: Record
    call: RollCall
    stopped: tuple[int, ...]
    """The ranks of the members that are known to have stopped their workers."""


class Coordinator(NamedTuple):
    """The plan that is due after one rendezvous. Without ``offers``, there is none."""

    offers: frozenset[Offer] = frozenset()
    withdrawn: frozenset[str] = frozenset()
    """The nodes that have given up waiting for this plan."""
    seen: Snapshot | None = None

    # TLA+: none
    def without(self, name: str) -> Coordinator:
        """Return this coordinator after a node has given up waiting for its plan."""
        has_offered = any(offer.member.node == name for offer in self.offers)
        return self._replace(withdrawn=self.withdrawn | {name}) if has_offered else self


class PlannedRound(NamedTuple):
    """A round on any of the stores. Elsewhere it is named by its position in ``Store.rounds``, counted from 1."""

    job: int = 0
    """The first round of its job."""
    number: int = 0
    """The number that the nodes see, which a new store can repeat."""
    incarnation: int = 0
    """The store that has recorded it."""
    copies: frozenset[tuple[int, int]] = frozenset()
    """Each pair says that a node came from the first round, and knew of the port of the second."""
    freed: int = 0
    """The round before it, if all its members were known to have stopped."""
    port: int = 0
    listed: frozenset[int] = frozenset()
    """The rounds whose ports were listed once it had its own."""


class StoreSummary(NamedTuple):
    """What the properties need to know of a store, also after its loss."""

    launch: int
    succeeded: frozenset[bool]
    """The commands that have succeeded in it. True stands for the command of ``Config.others``."""


class Memory(NamedTuple):
    """What a node remembers when its store may have been replaced."""

    home: int = 0
    """The last store in which it has joined a rendezvous, or else the first one that it has seen."""
    has_joined: bool = False
    job: int = 0
    """The last job that it has seen running."""
    launch: int = 0
    """The last launch that it has joined or seen running. Only properties read this."""
    outcome: str = ""
    """How it has heard that the job has ended."""
    source: str = ""
    """If it had no place, whether it has heard that from the "run", the "record" or a "plan"."""
    closes: bool = False
    """Whether it has yet to close the run with that outcome."""


class Store(NamedTuple):
    """The job's keys, the rendezvous, and the state of the workers' process group."""

    record: Record = Record()
    members: tuple[Member, ...] = ()
    """The members of the recorded round, by rank."""
    launches: tuple[Launch, ...] = ()
    reports: frozenset[tuple[str, str]] = frozenset()
    failures: frozenset[tuple[str, str]] = frozenset()
    """The kinds of failure that members have reported at a roll call."""
    confirmed: frozenset[str] = frozenset()
    """The members of which it is recorded that their workers have stopped."""
    port: int = 0
    """The port of the recorded round."""
    free_ports: frozenset[int] = frozenset()
    busy_ports: frozenset[int] = frozenset()
    """The ports that a worker may still use."""
    living: frozenset[str] = frozenset()
    """The nodes whose heartbeat has not expired."""
    joining: frozenset[Offer] = frozenset()
    """The offers of the nodes that wait for a rendezvous."""
    intact: frozenset[str] = frozenset()
    """The nodes of the last rendezvous, until one of them is gone."""
    coordinator: Coordinator = Coordinator()
    stalled: Coordinator = Coordinator()
    """A slow coordinator of another rendezvous, which can wake up at any time."""
    mail: frozenset[tuple[str, Assignment]] = frozenset()
    unpublished: frozenset[str] = frozenset()
    """The nodes that cannot see their mail yet."""
    collapsed: bool = False
    """Whether a worker of the recorded round has died, so that collectives fail."""
    culprit: str = ""
    """The node whose workers have failed by themselves in this round, or hang. No node can read this."""
    hangs: bool = False
    saving: frozenset[str] = frozenset()
    """The members that say that their workers write a checkpoint."""
    save_overdue: bool = False
    """Whether newcomers have waited for that as long as they have to."""
    may_be_lost: bool = False
    """Whether the budget has a lost store or a next job. Only then do the remaining fields change."""
    closed: str = ""
    """The outcome with which the run was closed."""
    listed: frozenset[int] = frozenset()
    """The rounds whose ports this store lists as in use."""
    copies: frozenset[tuple[str, int]] = frozenset()
    """Each node's copy of that list, which it sends with its offers."""
    rounds: tuple[PlannedRound, ...] = ()
    launch: int = 1
    """How many jobs the user has started. No node can read this."""
    lost: tuple[StoreSummary, ...] = ()

    @property
    def incarnation(self) -> int:
        return len(self.lost) + 1

    def planned(self, round: int) -> PlannedRound:
        """Round 0 stands for none."""
        return self.rounds[round - 1] if round else PlannedRound()

    def summarize(self, others: tuple[int, ...]) -> StoreSummary:
        members = self.members if self.record.phase == SUCCEEDED else ()
        return StoreSummary(self.launch, frozenset(int(member.node) in others for member in members))


class Worker(NamedTuple):
    """One node."""

    id: str
    pc: str = "queuing"
    """One of ALIVE, "blocked", "shut out", "hosting", "departed", "exited", "not needed", "killed" or "crashed".

    "not needed" is an exit with 0. A dead agent is "killed" while its liveness port is held, and then "crashed".
    """
    given: Assignment = Assignment()
    """The assignment with which it has last begun a round."""
    workers: str = STOPPED
    report: str = ""
    leaving: bool = False
    failure: str = ""
    """The kind of its workers' failure."""
    guarded: bool = True
    """Whether its guard has not been killed, or has been replaced."""
    memory: Memory = Memory()


@dataclass(frozen=True, slots=True)
class History:
    """The round before the recorded one: its last record, and the ranks that its nodes brought along."""

    record: Record = NO_RECORD
    members: tuple[Member, ...] = ()
    ranks: frozenset[tuple[str, int]] = frozenset()


class State(NamedTuple):
    store: Store
    workers: tuple[Worker, ...]
    left: Budget
    history: History
