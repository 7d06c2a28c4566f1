"""What rallypoint promises about rounds: their members, ranks, counts and ports."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import combinations, combinations_with_replacement

from rallypoint.model.agent.job.record import Record
from rallypoint.testing.agent.invariants.history import (
    FAILURES,
    RESTARTS,
    ROUND,
    Group,
    History,
    simulated,
    simulated_to_its_end,
)
from rallypoint.testing.agent.invariants.log_lines import Says
from rallypoint.testing.agent.invariants.promises.any_rendezvous import (
    describe_standstill,
    quiet_times,
    trains_on_healthy_nodes,
)
from rallypoint.testing.agent.invariants.situations import Change, changes, complete_rounds, rounds, whole_job
from rallypoint.testing.agent.simulation.cluster import SimulatedCluster
from rallypoint.testing.invariants.definition import Promises, excuse
from rallypoint.tla.tools.agent.trace_job import count_versions

ROUNDS = Promises()


@ROUNDS.add("NoCrash", whole_job, when=simulated)
def nothing_crashes(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """No thread ends with an unexpected error."""
    yield from history.crashes


def chances_to_grow(history: History) -> Iterator[float]:
    for quiet_s in quiet_times(history):
        if trains_on_healthy_nodes(history):
            has_newcomer = not set(history.cluster.training_nodes()) <= history.groups[0].nodes.keys()
            if has_newcomer or not history.is_calm():
                yield quiet_s


@excuse("model/agent/job/machine/leaving.py")
def host_gave_up_and_only_hosts(history: History, quiet_s: float) -> bool:
    """A job need not admit the store's host once that node has given up, with no restart left or after a fatal exit
    code. Its agent still runs only to serve the store.
    """
    has_given_up = {line.node for line in history.log.find(Says.ONLY_HOSTS)}
    others = set(history.healthy_nodes()) - has_given_up
    is_full = len(history.cluster.training_nodes()) == history.round_size(len(others))
    was_fatal = any(history.is_fatal_exit(it.fault) for it in history.incidents if it.fault.node in has_given_up)
    is_final = was_fatal or history.count_failures() > history.cluster.job.max_restarts
    return is_full and bool(has_given_up) and is_final


@ROUNDS.add("JobGrows", chances_to_grow, unless=[host_gave_up_and_only_hosts])
def job_grows(history: History, quiet_s: float) -> Iterator[str]:
    """A job admits all healthy nodes that fit."""
    if not history.is_calm():
        yield describe_standstill(history, quiet_s)


@ROUNDS.add("RoundAgrees", rounds, once=True)
def round_agrees(history: History, group: Group) -> Iterator[str]:
    """A round's workers agree on their store and restart counts."""
    for name in ("MASTER_ADDR", "MASTER_PORT", RESTARTS, FAILURES):
        if len({worker.environment.get(name) for worker in group.workers}) > 1:
            yield f"{group} disagrees on {name}"


@ROUNDS.add("UnitsWhole", rounds, when=lambda history: history.option("node_unit", 1) > 1, once=True)
def units_are_whole(history: History, group: Group) -> Iterator[str]:
    """A round's size is a multiple of ``node_unit``."""
    if group.number("GROUP_WORLD_SIZE") % history.option("node_unit", 1):
        yield f"{group} has an incomplete unit of nodes"


@ROUNDS.add("RoleRanksDense", complete_rounds, once=True)
def role_ranks_are_dense(history: History, group: Group) -> Iterator[str]:
    """Each role's ranks are exactly ``range(ROLE_WORLD_SIZE)``."""
    roles: dict[str, list[tuple[int, int]]] = {}
    for environment in (worker.environment for worker in group.workers):
        place = int(environment["ROLE_RANK"]), int(environment["ROLE_WORLD_SIZE"])
        roles.setdefault(environment["ROLE_NAME"], []).append(place)
    if any(sorted(places) != [(rank, len(places)) for rank in range(len(places))] for places in roles.values()):
        yield f"{group} has the roles {roles}"


def numbered_groups(history: History) -> list[Group]:
    return [group for group in history.groups if any(ROUND in worker.environment for worker in group.workers)]


@ROUNDS.add("RoundsStayApart", numbered_groups, once=True)
def rounds_stay_apart(history: History, group: Group) -> Iterator[str]:
    """No worker enters another round's process group."""
    members = sorted({(worker.node, worker.environment.get(ROUND, "")) for worker in group.workers})
    if len({number for _, number in members}) > 1:
        yield f"these nodes, with their rounds, are in one process group: {members}"


def pairs_of_complete_rounds(history: History) -> list[Change]:
    in_order = sorted(complete_rounds(history), key=lambda group: group.started_at)
    return [Change(*pair) for pair in combinations(in_order, 2)]


def _knows_no_round_since(history: History, group: Group, since: float, others: Iterable[str] = ()) -> bool:
    """The store has lost its data, and none of these agents was a member between that time and the loss."""
    losses = [incident.time for incident in history.store_losses() if incident.time < group.started_at]
    own = (worker for name in (*group.nodes, *others) for worker in history.workers_of(name))
    return bool(losses) and not any(since <= worker.started_at < losses[-1] for worker in own)


@excuse("docs/guides/jobs.md#when-no-member-remains")
def no_member_survived_the_store(history: History, change: Change) -> bool:
    """Two rounds may overlap if the store has lost its data and no node of the later round was a member before. Nothing
    then tells them of the earlier round.
    """
    return _knows_no_round_since(history, change.after, 0)


@ROUNDS.add("OneRoundAtATime", pairs_of_complete_rounds, unless=[no_member_survived_the_store])
def one_round_runs_at_a_time(history: History, change: Change) -> Iterator[str]:
    """No two rounds ever have all their workers running."""
    earlier, later = change
    if later.started_at < (end := min(earlier.ended_at, later.ended_at, history.cluster.now)):
        yield f"{earlier} and {later} ran side by side from {later.started_at:.1f} s to {end:.1f} s"


@ROUNDS.add("OnlyFailuresCost", rounds, once=True)
def only_failures_cost(history: History, group: Group) -> Iterator[str]:
    """Only failures use up ``--max-restarts``, which no round exceeds."""
    allowed = min(history.count_failures(), history.cluster.job.max_restarts)
    if (used := group.number(FAILURES if group.counts_failures else RESTARTS)) > allowed:
        yield f"{group} has used up {used} restarts, and {allowed} are justified"


def counted_changes(history: History) -> list[Change]:
    """Round 1 is paired with itself."""
    firsts = [Change(group, group) for group in history.rounds if group.number(ROUND) == 1]
    return firsts + [change for change in changes(history) if change.after.counts_failures]


@excuse("model/agent/job/node.py")
def all_nodes_were_replaced(history: History, change: Change) -> bool:
    """The count may begin anew if no node of the last round remains and a node has started since the first fault. The
    new nodes cannot be told from a new job.
    """
    are_all_new = not change.before.nodes.keys() & change.after.nodes.keys()
    return are_all_new and any(history.first_fault_at <= start < change.after.started_at for start in history.starts)


@ROUNDS.add("EveryRestartCounted", counted_changes, unless=[all_nodes_were_replaced], once=True)
def every_restart_is_counted(history: History, change: Change) -> Iterator[str]:
    """``TORCHELASTIC_RESTART_COUNT`` counts every round, from 0."""
    before, after = change
    expected = 0 if before is after else after.number(ROUND) - before.first_round
    if after.number(RESTARTS) != expected:
        yield f"{after} has the restart count {after.number(RESTARTS)}, not {expected}"


@ROUNDS.add("NoLostUpdate", whole_job, when=simulated_to_its_end)
def no_update_is_lost(history: History, cluster: SimulatedCluster) -> Iterator[str]:
    """No two writes replace the same job record.

    It is ``HistoryIsLinear`` of ``JobTrace.tla``.
    """
    times_sent, successors = count_versions(cluster.record_writes())
    for record, count in successors.items():
        if record != Record() and count > times_sent[record]:  # A store that was lost is empty again.
            yield f"{count} different writes have replaced the record of round {record.round} ({record.phase})"


def direct_changes(history: History) -> list[Change]:
    return [each for each in changes(history) if each.after.follows(each.before) or not each.after.number(ROUND)]


@excuse("model/core/waiting.py")
def fault_followed_an_empty_store(history: History, change: Change) -> bool:
    """Ranks may change if a further fault strikes after the store has come back empty. New nodes may have filled a
    round that the fault ended before any worker started.
    """
    relaunches = (time for time in history.store_relaunches() if change.before.started_at < time)
    return any(history.faults_between(time, change.after.started_at) for time in relaunches)


@ROUNDS.add("RanksStable", direct_changes, unless=[fault_followed_an_empty_store], once=True)
def ranks_are_stable(history: History, change: Change) -> Iterator[str]:
    """Nodes keep their ranks, or their order when the job shrinks."""
    before, after = change
    survivors = sorted(before.nodes.keys() & after.nodes.keys(), key=before.nodes.__getitem__)
    if after.number("GROUP_WORLD_SIZE") < before.number("GROUP_WORLD_SIZE"):
        is_stable = survivors == sorted(survivors, key=after.nodes.__getitem__)
    else:
        is_stable = all(before.nodes[node] == after.nodes[node] for node in survivors)
    if not is_stable:
        yield f"{before} became {after}"


def pairs_of_rounds(history: History) -> list[Change]:
    """Each round is also paired with itself."""
    return [Change(*pair) for pair in combinations_with_replacement(history.rounds, 2)]


@excuse("model/agent/job/fencing.py")
def round_was_lost_with_the_store(history: History, change: Change) -> bool:
    """A port may be used again if the store has lost its data and no member knew of the earlier round. Such members
    cannot tell their later rounds of that port, either.
    """
    earlier, later = change
    since = earlier.workers[0].started_at
    rounds = (group for group in history.rounds if group is later or since < group.started_at < later.started_at)
    return earlier is not later and any(_knows_no_round_since(history, group, since, later.nodes) for group in rounds)


@ROUNDS.add("PortsAreFree", pairs_of_rounds, unless=[round_was_lost_with_the_store])
def ports_are_free(history: History, change: Change) -> Iterator[str]:
    """A round gets an allowed port that no older worker uses."""
    earlier, later = change
    old, new = earlier.workers[0], later.workers[0]
    is_same_port = all(old.environment[name] == new.environment[name] for name in ("MASTER_ADDR", "MASTER_PORT"))
    if earlier is later:
        first, _, last = history.cluster.job.conf.get("ports", "").partition("-")
        if first.isdigit() and int(first) and not int(first) <= later.number("MASTER_PORT") <= int(last or first):
            yield f"{later} has the port {later.number('MASTER_PORT')}"
    elif is_same_port and min(earlier.gone_at, history.cluster.now) > new.started_at:
        yield f"{later} got the port of {earlier} at {new.started_at:.1f} s, while a worker of that still ran"
