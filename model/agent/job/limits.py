"""The time limits of a node's life, computed once from its options. The manual's table is generated from ``Limits``."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from rallypoint.model.agent.job.fencing import CLOCK_RATE_MARGIN
from rallypoint.model.agent.job.record import Member
from rallypoint.model.core.waiting import PYTORCH_ARRIVAL_S, STORE_LINGER_S

GRACE_S = 60.0
KILL_DELAY_S = 1.0  # The guard leaves it to the agent to kill workers that have not stopped in time.
KILL_MARGIN_S = 1.0  # The guard and the kernel have this long to end the workers.
STOP_MARGIN_S = 10.0  # For an agent to notice that its round is over, and to kill the workers that have not stopped.
MAX_SHARE_OF_JOIN_TIMEOUT = 0.9
IDLE_POLL_INTERVAL_S = 10.0
MIN_POLL_INTERVAL_S = 0.1
MAX_POLL_INTERVAL_S = 1.0
POLLS_PER_SECOND = 200  # The whole job reads its record this often, within the bounds above.


@dataclass(frozen=True)
class Limits:
    """All values are in seconds. Those with a default depend on no option, and can also be read from the class.

    Traces store the values by their position, so a new limit goes last.
    """

    join_s: float
    """How long a node waits for a round, or for an unreachable store (``join_timeout``)."""
    last_call_s: float
    """How long a round that has its minimum of nodes waits for more (``last_call_timeout``)."""
    heartbeat_s: float
    """How long a silent node still counts as alive."""
    health_check_s: float
    """How long the health command may run (``health_timeout``). It is 0 without a command."""
    stop_s: float
    """How long workers get to stop (``--shutdown-timeout``)."""
    barrier_s: float
    """How long a node whose workers have finished waits for the others."""
    outage_s: float
    """How long workers go on after their node's last contact with the store (``outage_timeout``)."""
    kill_s: float
    """How long after the last contact with the store the guard kills the workers."""
    lifetime_s: float
    """How long workers can live at most after the last contact with the store. A takeover waits 1 % longer."""
    max_outage_s: float
    """How long a node with running workers waits for its store. If you set ``outage_timeout``, that is added."""
    idle_poll_s: float
    """How long a member waits for a notification before it reads the record anyway, because one can get lost."""
    blocked_s: float
    """How long an agent that is blocked keeps its heartbeat while others wait for it."""
    survivors_s: float
    """How long a job with no restart left waits for the members that it has counted on."""
    save_s: float
    """How long a newcomer waits for workers that write a checkpoint. It is half of ``join_timeout``."""
    save_watch_s: float = 1.0
    """How long a newcomer always waits for running workers, which may be between two files of a checkpoint."""
    save_answer_s: float = 5.0
    """How long a newcomer waits for a member to say whether its workers save. A slow store adds to this."""
    announce_s: float = 0.8
    """How long a node may take to tell the others of a signal, before it passes the signal to its workers."""
    grace_s: float = GRACE_S
    """How long healthy workers keep running without a node that nobody could replace."""
    store_grace_s: float = 10.0
    """How long a node that is ready to exit waits for an unreachable store."""
    probe_s: float = 0.2
    """How long a member whose liveness connection has ended may take to answer, beyond one poll."""
    finishing_probe_s: float = 5.0
    """How long a member without a heartbeat may take to answer, once other members have finished."""
    signal_settle_s: float = 0.5
    """How long a node whose worker was killed delays its roll call answer, in case the agent is killed next."""
    evidence_s: float = 2.0
    """How long workers that wait for a failed peer get to fail, too, before their node answers the roll call."""
    traceback_s: float = 1.5
    """How long workers get to fail with their own error, once the job has failed."""
    settle_s: float = 2.0
    """How long a living node may be without a lease between two rounds. A slow store adds to this."""
    return_s: float = 15.0
    """How long the other members get to return after an outage, once the first one is back."""
    connect_s: float = 3.0
    """How long one attempt may take to reach the workers' store, or the members that have not come back."""
    own_address_s: float = 10.0
    """How long rank 0 tries its own address, because the name in ``--local-addr`` may appear after its node."""
    partition_s: float = 20.0
    """How long a node that has never reached rank 0 keeps trying, before it treats the address as wrong."""
    late_reader_s: float = 3.0
    """How long the store's host stays after a success, if a node of the last round had lost its heartbeat."""
    cut_off_reader_s: float = 30.0
    """How long the store's host waits for a finished node that has not yet learnt the outcome."""
    unnoticed_s: float = 300.0
    """How long a blocked agent keeps its heartbeat beyond ``blocked_s`` if nobody seems to wait for it."""
    loss_window_s: float = 900.0
    """How long the loss of an agent counts against its host."""
    offer_s: float = 10.0
    """How long a node waits for the offers of the others if ``TORCH_ELASTIC_WORKER_IDENTICAL`` is set."""
    pytorch_arrival_s: float = PYTORCH_ARRIVAL_S
    """How long a last call waits for a node of PyTorch's ``etcd``, which sleeps while a round is opened."""
    stall_s: float = 0.9
    """How long a worker's collectives or its hook may stand still before that counts as evidence."""
    missing_hook_s: float = 10.0
    """How long a worker may have no hook before the log says that hangs are not watched."""
    missing_group_s: float = 60.0
    """How long workers may stand still in their start-up before the log says that hangs are not watched."""
    abandoned_file_s: float = 30.0
    """How long an open file still counts as a checkpoint after its last change."""
    slow_stop_s: float = 2.0
    """How long workers may take to stop before the log names them."""
    leftover_idle_s: float = 3.0
    """How long processes that workers have left behind may be idle before a stop ends them or leaves them."""
    npu_recovery_s: float = 10.0
    """How long new workers wait for the NPU of a killed process, as CANN demands."""
    device_wait_s: float = 50.0
    """How long new workers wait for their devices at most."""
    closed_run_s: float = 60.0
    """How long a node goes on waiting for its ranks after somebody has closed the run."""
    linger_s: float = STORE_LINGER_S
    """How long the store's host waits for the other nodes to exit, once the run is closed."""
    guard_answer_s: float = 0.5
    """How long the guard of a lost member may take to say that its workers are still stopping."""

    def takeover_s(self, members: Iterable[Member]) -> float:
        """Return how long a doubt must last until the workers of all these members have ended.

        If a stored roster states no lifetime for a member, that member is assumed to have this node's.
        """
        return CLOCK_RATE_MARGIN * max((member.lifetime or self.lifetime_s for member in members), default=0.0)

    def orphaned_stop_s(self, members: Iterable[Member]) -> float:
        """Return how long the workers of these members can live once their guards have taken over a stop."""
        return CLOCK_RATE_MARGIN * (max((member.stop_timeout for member in members), default=0.0) + KILL_MARGIN_S)

    def outage_spread_s(self) -> float:
        """Return how much earlier than this node another member may reach its ``outage_timeout``.

        That member may have read the record earlier, and may have lost the store a heartbeat timeout earlier unnoticed.
        """
        return min(self.idle_poll_s + self.heartbeat_s, self.outage_s / 2)

    def signal_lead_s(self, nodes: int, *, is_notified: bool) -> float:
        """Return how far ahead a signal is announced, so that all members have read the record by then."""
        poll_s = poll_interval_s(nodes)
        return min(self.announce_s, poll_s / 2 if is_notified else poll_s + MIN_POLL_INTERVAL_S)

    def rejoin_s(self, members: Iterable[Member], slack_s: float) -> float:
        """Return how long these members may take to join again, as far as this node can wait for them."""
        seconds = max((member.stop_timeout for member in members), default=0.0) + STOP_MARGIN_S + self.health_check_s
        return min(seconds + slack_s, MAX_SHARE_OF_JOIN_TIMEOUT * self.join_s)


def compute_limits(
    *,
    join_s: float,
    last_call_s: float,
    heartbeat_s: float,
    health_check_s: float,
    stop_s: float,
    barrier_s: float,
    outage_s: float,
    is_outage_timeout_set: bool,
) -> Limits:
    """If the user has set only ``join_timeout``, a node gives up after that time, even before ``outage_timeout``."""
    kill_s = outage_s + stop_s + KILL_DELAY_S
    return Limits(
        join_s=join_s,
        last_call_s=last_call_s,
        heartbeat_s=heartbeat_s,
        health_check_s=health_check_s,
        stop_s=stop_s,
        barrier_s=barrier_s,
        outage_s=outage_s,
        kill_s=kill_s,
        lifetime_s=kill_s + KILL_MARGIN_S,
        max_outage_s=outage_s + join_s if is_outage_timeout_set else join_s,
        idle_poll_s=min(IDLE_POLL_INTERVAL_S, outage_s / 10),
        blocked_s=stop_s + STOP_MARGIN_S,
        survivors_s=silence_s(stop_s) + last_call_s + health_check_s,
        save_s=join_s / 2,
    )


def silence_s(stop_s: float) -> float:
    """Return how long a member may stay silent. It may have been told to leave, and wait for its workers to stop."""
    return max(GRACE_S, stop_s + GRACE_S / 2)


def closed_store_s(members: Iterable[Member]) -> float:
    """Return how long a TCPStore may outlast its closed run. The next job waits for that long, to get a new one.

    Its host stops its workers, and then waits for the others. A job without a roster gets torchrun's time to stop.
    """
    stop_s = max((member.stop_timeout for member in members), default=DEFAULT_LIMITS.stop_s)
    return stop_s + Limits.late_reader_s + Limits.cut_off_reader_s + 2 * Limits.linger_s


def poll_interval_s(nodes: int) -> float:
    return min(MAX_POLL_INTERVAL_S, max(MIN_POLL_INTERVAL_S, nodes / POLLS_PER_SECOND))


def roll_call_delay_s(rank: int, nodes: int) -> float:
    """A roll call reads a key of every node. Low ranks take it first, so that the others seldom have to."""
    return poll_interval_s(nodes) * min(rank**2, 2 + nodes / 20)


DEFAULT_LIMITS = compute_limits(
    join_s=900.0,
    last_call_s=30.0,
    heartbeat_s=9.0,
    health_check_s=0.0,
    stop_s=30.0,
    barrier_s=300.0,
    outage_s=120.0,
    is_outage_timeout_set=False,
)
"""The limits of a node of ``rallypoint-c10d`` under torchrun, without any option."""
