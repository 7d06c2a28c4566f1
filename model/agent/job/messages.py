"""The sentences that tell a user why a round or a job has ended. No decision reads them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from rallypoint.model.agent.job import SUCCEEDED
from rallypoint.model.agent.job.evidence import Failure
from rallypoint.model.agent.job.fates import Fate, Fates, find_missing, group_by_fate
from rallypoint.model.agent.job.limits import Limits
from rallypoint.model.agent.job.losses import LOSSES_BEFORE_FAILURE
from rallypoint.model.agent.job.record import (
    ADDRESS_UNREACHABLE,
    DRAIN,
    REPEATED_LOSS,
    STOPPED_BY_OPERATOR,
    STORE_HOST_LEFT,
    WORKER_FAILURE,
    Member,
    Order,
    Record,
)
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.agent.job.time_lost import TimeLost
from rallypoint.model.text import list_names

TOO_FEW_NODES = "too few nodes remain and no restart is left. Raise --max-restarts to wait for a replacement"
JOB_IS_STOPPED = "an operator has stopped the job"
MISSED_OUTCOME = (
    "a job has succeeded under this id, but this node had no part in it. The log of the store's host tells how "
    "this node's job has ended. Give each job its own --rdzv-id"
)
MISSED_ROSTER = (
    "a job has succeeded under this id, but its record was lost before this node could compare their commands. "
    "The logs of that job's nodes tell whether it was this node's job"
)
OTHER_COMMAND = (
    "a job with another command is running under this id: give this job its own --rdzv-id, "
    "or this node its own --role if it belongs to that job"
)
SECOND_JOB = "a job of one node is running under this id with another command: give this job its own --rdzv-id"
REPLACE_NODES = "replace lost nodes in time, or lower the minimum of --nnodes"
CHECK_STORE = "check the machine that --rdzv-endpoint names, and the network to it"
NO_NEW_ROUND = f"this node gives up, because no new round has formed: {REPLACE_NODES}"
STORE_IS_LOST = f"this node gives up, because it has lost the job's store: {CHECK_STORE}"


def list_nodes(members: Sequence[Member]) -> str:
    """Return the names of the first few nodes, and how many more there are."""
    return list_names([member.label for member in members])


def describe_changes(
    record: Record, roster: Roster, members: Sequence[Member], absent: Mapping[Fate, Sequence[Member]]
) -> tuple[str, ...]:
    """Say why the round of ``record`` and ``roster`` is followed by one with these ``members``."""
    before = {member.node for member in roster.members}
    changes = [
        _root_cause(record, member).describe(f" (restart {record.restarts} of {member.max_restarts})")
        for member in roster.members
        if record.cause == WORKER_FAILURE and member.node == record.suspect
    ]
    changes += [describe_order(order) for order in record.orders if before.isdisjoint(order.nodes)]
    changes += _describe_absent(absent)
    if joined := [member for member in members if member.node not in before]:
        changes.append(f"{list_nodes(joined)} joined")
    return tuple(changes)


def describe_order(order: Order) -> str:
    request = f"to drain {order.host}" if order.kind == DRAIN else f"for a {order.kind}"
    return f"an operator asked {request}"


def describe_end(record: Record, roster: Roster, fates: Fates, lost: TimeLost | None = None) -> str:
    """Say how a job has ended, and what to do if it has failed. Only a member knows all the time that was ``lost``."""
    lost = lost or roster.time_lost
    if record.round == record.first_round:  # No restart has taken place, of which a part could be missing.
        lost = TimeLost(lost.seconds)
    figures = f"in round {record.round} (restarts: {record.restarts}; down {lost} in total)"
    if record.phase == SUCCEEDED:
        return f"the job has succeeded {figures}"
    if record.cause == STOPPED_BY_OPERATOR:
        return f"{JOB_IS_STOPPED} {figures}"
    if record.cause == STORE_HOST_LEFT:
        why = "the node that hosts the store has left. To survive that, use an etcd backend"
    elif record.cause == ADDRESS_UNREACHABLE:
        why = "a node cannot reach MASTER_ADDR. Set --local-addr on the node with rank 0, or --rdzv-conf=ports=..."
    elif record.is_fatal:
        why = describe_fatal_exit(_root_cause(record, None))
    elif record.cause == WORKER_FAILURE:
        suspect = next((member for member in roster.members if member.node == record.suspect), None)
        why = _root_cause(record, suspect).describe(", and --max-restarts is exhausted")
    elif record.cause == REPEATED_LOSS:
        why = f"{describe_repeated_loss(record.suspect)}, and too few nodes remain without it"
    else:
        missing = group_by_fate(record, find_missing(record, roster), fates)
        why = "; ".join([*_describe_absent(missing), TOO_FEW_NODES])
    if record.first_failure is not None and record.first_failure != record.root_cause:
        why += f". The first failure was in round {record.first_failure.round}, when {record.first_failure}"
    return f"the job has failed {figures}: {why}"


def describe_fatal_exit(failure: Failure) -> str:
    if failure.exit_code is None:
        return failure.describe(", and a restart could go on with a wrong state")
    return failure.describe(", and fatal_exit_codes forbids a restart")


def describe_repeated_loss(host: str) -> str:
    """Say why the agents of this host are no longer taken back."""
    minutes = Limits.loss_window_s / 60
    return (
        f"the agent on {host} was lost {LOSSES_BEFORE_FAILURE} times or more within {minutes:g} minutes "
        "(is it out of memory?), and --max-restarts is exhausted"
    )


def describe_rejected_host(host: str) -> str:
    return f"{describe_repeated_loss(host)}; the job goes on without this node"


def describe_missing_survivors(members: Sequence[Member], seconds: float) -> str:
    return f"rendezvous timed out after {seconds:g} s: not all of {list_nodes(members)} have come back; {TOO_FEW_NODES}"


def advise_waiting_member(*, is_cut_off: bool, needs_all_survivors: bool) -> str:
    """Return the advice that a node which has had a round gives at its timeout."""
    if is_cut_off:
        return CHECK_STORE
    return f"unless the other members come back, {TOO_FEW_NODES}" if needs_all_survivors else REPLACE_NODES


def describe_crowding(members: Sequence[Member], host: str, max_nodes: int) -> str:
    """Tell a standby on an idle ``host`` that the agents of another host have filled its round, or return ""."""
    agents = Counter(member.hostname for member in members)
    if len(members) < max_nodes or host in agents or len(agents) == len(members):
        return ""
    crowded, count = agents.most_common(1)[0]
    return (
        f"this node is a standby and {host} is idle, while {count} nodes of the round are on the same host, {crowded}. "
        "Each torchrun counts as one of --nnodes, so start only one on each host, as with srun --ntasks-per-node=1"
    )


def _root_cause(record: Record, suspect: Member | None) -> Failure:
    """Return the root cause. If the record has none, the suspect's host stands in."""
    return record.root_cause or Failure(host=suspect.label if suspect else "a node")


def _describe_absent(by_fate: Mapping[Fate, Sequence[Member]]) -> list[str]:
    return [fate.value.format(list_nodes(members)) for fate, members in by_fate.items()]
