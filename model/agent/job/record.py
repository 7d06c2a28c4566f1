"""The job record: the one value on which all nodes agree how their job stands. It changes by compare-and-set only.

    running --a node's workers succeed--> finishing --all nodes have finished--> succeeded
    running, finishing --a node's workers fail--> suspected --roll call--> interrupted, or failed
    running, finishing --a node joins, leaves or is lost--> interrupted --the next round--> running
    running --the rendezvous broke, but the workers are well--> regrouping --> running, or interrupted
    any of these before the job's end --a worker exits with a fatal code, or an operator stops the job--> failed

This module says what is stored. Who writes it is in ``planning.py`` (between rounds), ``node.py`` (in a round)
and ``commands.py`` (for an operator).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from rallypoint.model.agent.job import FAILED, SUCCEEDED
from rallypoint.model.agent.job.evidence import Evidence, Failure
from rallypoint.model.core.codec import decode, encode
from rallypoint.model.core.labels import Label

NOT_STARTED = "not started"
RUNNING = "running"
FINISHING = "finishing"
SUSPECTED = "suspected"
REGROUPING = "regrouping"
INTERRUPTED = "interrupted"
ACTIVE = (RUNNING, FINISHING, SUSPECTED, REGROUPING)
ENDED = (SUCCEEDED, FAILED)

# Why a round is over.
WORKER_FAILURE = "worker failure"
MEMBERSHIP_CHANGE = "membership change"
STORE_HOST_LEFT = "store host left"
ADDRESS_UNREACHABLE = "address unreachable"
REPEATED_LOSS = "repeated loss"  # The record's ``suspect`` is then the name of the host.
STOPPED_BY_OPERATOR = "stopped by an operator"

# What is reported about a member. The first report of a round stays.
PRESENT = "present"  # It has answered a roll call.
FINISHED = "finished"  # All its workers have succeeded.
LEFT = "left"  # It has stopped its workers, and its agent is about to exit.
WITHDRAWN = "withdrawn"  # It has no workers in this round, and joins the next one.

# The commands of an operator.
DRAIN = "drain"
RESTART = "restart"
STOP = "stop"
NO_SIGNAL = 0  # If an order announces this, kept workers leave their round after its current step.

HEADING = b"this job needs rallypoint 0.7.0+, not 0.6.0 or older\n"
"""It precedes the stored record. An agent that compares no protocols cannot parse that, so it exits before it joins,
with an error that quotes the first 60 bytes."""


class Order(NamedTuple):
    """A command that was accepted. A DRAIN has the names of the agents that are to leave, and their ``host``."""

    kind: str
    nodes: tuple[str, ...] = ()
    host: str = ""
    patience_s: float = 0.0
    """They stay for up to this long, so that kept workers can finish their step."""


class Record(NamedTuple):
    """The state of a job."""

    job_id: str = ""
    """The id of the job's first round."""
    round_id: str = ""
    """Tells rounds apart even if the store was lost."""
    round: int = 0
    """The number of the round, from 1."""
    phase: str = NOT_STARTED
    restarts: int = 0
    """How many failures have used up ``--max-restarts``."""
    cause: str = ""
    """Why the round is over."""
    suspect: str = ""
    """The node whose workers failed first. After the roll call, it is the node that the evidence points to."""
    streak: int = 0
    """In how many rounds in a row the roll call has pointed to the same node."""
    replace_suspect: bool = False
    """Asks the suspect to give its place to a standby."""
    missing: tuple[int, ...] = ()
    """The ranks of the nodes whose loss has ended the round, or the job."""
    probed: int | None = None
    """The rank of a node that is asked for a sign of life."""
    expected: int = 0
    """Between rounds: how many nodes are on their way into the next one."""
    admitted: tuple[str, ...] | None = None
    """If more nodes are on their way than fit: the rendezvous ids of the standbys that may take the vacant places."""
    doubt: str = ""
    """A token, never used twice, that says: no member of this round can be found. Any member may clear it."""
    first_round: int = 1
    """The number of the job's first round. The numbers go on when a new job takes over a run id."""
    stop_signal: int = 0
    """The signal that a node received which leaves this round."""
    root_cause: Failure | None = None
    """The worker failure that has ended this round. During the roll call, it is the suspect's."""
    first_failure: Failure | None = None
    """The first worker failure of the job."""
    last_suspect: str = ""
    """During a roll call: the node to which ``streak`` refers."""
    signal_time: float = 0.0
    """The Unix time at which all members pass ``stop_signal`` on to their workers, or 0 if none is announced."""
    is_fatal: bool = False
    """Whether the job has failed because the exit code of ``root_cause`` forbids a restart."""
    inquiry: str = ""
    """A token, never used twice, by which a command asks every node for an answer."""
    orders: tuple[Order, ...] = ()
    """The commands that were accepted in this round."""

    def is_drained(self, node: str) -> bool:
        return any(node in order.nodes for order in self.orders)


def decode_record(text: bytes) -> Record:
    """Parse the stored record. No text means that no job has started. Raises BrokenDocumentError."""
    return decode(Record, text.removeprefix(HEADING)) if text else Record()


def encode_record(record: Record, replaced: bytes) -> bytes:
    """Return the text that is to replace another. A round without the heading keeps none, as its members may live."""
    has_heading = replaced.startswith(HEADING) or decode_record(replaced).round_id != record.round_id
    return HEADING + encode(record) if has_heading else encode(record)


class Member(NamedTuple):
    """One node of a round."""

    node: str
    """Names one start of an agent."""
    ticket: str
    """Names this node's attempt to run this round."""
    rendezvous_id: str
    """Names its heartbeat or lease."""
    max_restarts: int = 0
    label: str = ""
    """Its encoded ``Label``."""
    stop_timeout: float = 30.0
    """How many seconds its workers get to stop."""
    lifetime: float = 0.0
    """For how many seconds its workers can outlive its last contact with the store. 0 means that it sets no limit."""
    host: str = ""
    """The address of its liveness socket."""
    liveness_port: int = 0

    @property
    def hostname(self) -> str:
        return Label.decode(self.label).hostname

    def with_pid(self, pid: int) -> Member:
        return self._replace(label=Label(self.hostname, str(pid)).encode())


class RollCall(NamedTuple):
    """Where the members of a round are, as ranks.

    ``available`` counts the nodes that could form the next round. ``waiting`` names those of them that are no members.
    ``evidence`` is read only after a worker failure. It has an entry for each member, which is None if it gave none.
    """

    members: tuple[Member, ...]
    finished: tuple[int, ...]
    withdrawn: tuple[int, ...]
    missing: tuple[int, ...]
    silent: tuple[int, ...]
    available: int
    waiting: tuple[str, ...] = ()
    evidence: tuple[Evidence | None, ...] = ()


def roll_call(members: Sequence[Member], living: Collection[str], reports: Mapping[str, str]) -> RollCall:
    """Sort the members by their ``reports`` (by ticket) and by the rendezvous ids that are ``living``.

    ``living`` must be read before ``reports``. Otherwise a node that finishes and exits in between counts as missing.
    """
    finished, withdrawn, missing, silent = [], [], [], []
    available = set(living)
    for rank, member in enumerate(members):
        report = reports.get(member.ticket)
        if report == FINISHED:
            finished.append(rank)
        elif report == WITHDRAWN:
            withdrawn.append(rank)
        elif report == LEFT or member.rendezvous_id not in living:
            missing.append(rank)
            available.discard(member.rendezvous_id)
        elif report != PRESENT:
            silent.append(rank)
    waiting = tuple(sorted(available - {member.rendezvous_id for member in members}))
    ranks = tuple(finished), tuple(withdrawn), tuple(missing), tuple(silent)
    return RollCall(tuple(members), *ranks, len(available), waiting)


def has_ended_since(earlier: Record, later: Record) -> bool:
    """Return whether both records are of one job, and that job has ended. Its outcome never changes after that."""
    return later.job_id == earlier.job_id and later.phase in ENDED


def interrupted(record: Record) -> Record:
    """End the round for a change of membership. That costs no restart and blames nobody."""
    return record._replace(
        phase=INTERRUPTED, cause=MEMBERSHIP_CHANGE, suspect="", last_suspect="", streak=0, root_cause=None
    )


def suspected(record: Record, node: str, failure: Failure | None = None) -> Record:
    """Start a roll call, because the workers of ``node`` are the first to have failed."""
    return record._replace(phase=SUSPECTED, suspect=node, last_suspect=record.suspect, root_cause=failure)


def failed_fatally(record: Record, node: str, failure: Failure) -> Record:
    """End the job without a roll call, because a worker of ``node`` has exited with a code that forbids a restart."""
    failure = failure._replace(round=record.round)
    is_first = record.first_failure is None or record.first_failure.round == record.round
    return record._replace(
        phase=FAILED,
        cause=WORKER_FAILURE,
        suspect=node,
        replace_suspect=False,
        root_cause=failure,
        first_failure=failure if is_first else record.first_failure,
        is_fatal=True,
    )
