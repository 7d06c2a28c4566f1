"""What PyTorch documents of every ``RendezvousHandler``, as far as calls of its interface can show it."""

from __future__ import annotations

from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers import promises as shared
from rallypoint.testing.handlers.demands import Demands, promise
from rallypoint.testing.handlers.history import HandlerHistory as History
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.schedule import Method

TIMEOUT = "RendezvousTimeoutError"
REFUSALS = ("RendezvousClosedError", "RendezvousGracefulExitError")
STORE_ERRORS = ("DistStoreError", "DistNetworkError", "LookupError")
"""PyTorch's stores raise these, and ``RendezvousStoreInfo.build`` passes them on if rank 0 is lost."""
JOIN_TIMEOUTS = ("join_timeout", "timeout")
TIMER_SLACK_S = 1.0


def find_join_timeout(conf: dict[str, str]) -> float | None:
    """Return the limit of ``next_rendezvous``, if the options give one under either of PyTorch's names."""
    return next((float(conf[name]) for name in JOIN_TIMEOUTS if name in conf), None)


def was_struck(history: History, node: HandlerNode) -> bool:
    """Return whether this process has ever been paused or cut off."""
    return bool(node.faults or history.of(on.Recovered, node))


def is_disturbed(history: History, despite: on.Ended | None = None) -> bool:
    """Return whether a fault has begun or ended, or a call has raised, since the last but one group has formed."""
    since = min([0, *(it.time for it in history.of(on.Gathered))][-2:])
    errors = [end for end in history.of(on.Ended, since=since) if end.error and end is not despite]
    return bool(errors or history.of(on.Injected, since=since) or history.of(on.Recovered, since=since))


@promise("WorldBounds", "H-BOUNDS")
def a_round_waits_for_its_nodes(history: History, join: on.Joined) -> Demands:
    """A world size counts only nodes that have called ``next_rendezvous``."""
    callers = len({call.node for call in history.calls(Method.JOIN)})
    yield join.world_size <= callers, f"a world size of at most {callers}, as no more nodes have ever joined"


@promise("OnlyDocumented", "H-ERRORS H-NAMES")
def a_call_raises_only_rendezvous_errors(history: History, end: on.Ended) -> Demands:
    """A call raises only a ``RendezvousError``, or a store's error after a fault. ``get_run_id`` is right."""
    if end.error and end.call.method != "gather":
        is_of_store = end.error in STORE_ERRORS and history.of(on.Injected)
        # The interface documents the errors of next_rendezvous alone.
        is_of_cut = end.node.cuts and (end.call.method != Method.JOIN or end.error == "FactoryError")
        yield end.outcome.is_documented or is_of_store or is_of_cut, "a RendezvousError at most"
    elif end.call.method == "describe":
        yield end.outcome[1] == history.protocol.run_id, f"the run id {history.protocol.run_id!r}"


@promise("NoFatalRace", "H-RACES")
def a_healthy_node_survives_the_faults_of_others(history: History, end: on.Ended) -> Demands:
    """A node that no fault has struck fails only by the timeout of a join, or because the run is closed."""
    if not was_struck(history, end.node):
        is_timeout = end.error == TIMEOUT and end.call.method == Method.JOIN
        is_refusal = end.error in REFUSALS and history.closed_rounds
        has_failed = end.error and end.outcome.is_documented and not (is_timeout or is_refusal)
        yield not has_failed, "the call to succeed, as no fault has struck its node"


@promise("BoundedCalls", "H-TIME-LIMIT")
def no_join_times_out_early(history: History, end: on.Ended) -> Demands:
    """``next_rendezvous`` waits for its whole timeout, except shortly after a fault."""
    limit_s = find_join_timeout(history.protocol.conf)
    is_timeout = end.error == TIMEOUT and not history.closed_rounds  # ClosedIsFinal covers a closed run.
    if is_timeout and limit_s and not (was_struck(history, end.node) or is_disturbed(history, end)):
        yield end.time - end.call.time >= limit_s - TIMER_SLACK_S, f"the call to wait for {limit_s:g} s"


@promise("EventuallyTold", "H-TOLD")
def a_newcomer_is_counted(history: History, poll: on.PolledWhileIdle) -> Demands:
    """The members of a round that has room learn of a newcomer, even if that has begun a round of its own."""
    if poll.call.member and poll.call.member.world_size < history.job.max_nodes and not poll.error:
        yield poll.outcome >= 1, "at least 1, as a new node has called next_rendezvous"


@promise("CountMatchesWaiters", "H-WAITING")
def a_newcomer_is_counted_once(history: History, end: on.Ended) -> Demands:
    """Once a member has answered 0, and until the next fault, it counts only the nodes outside its whole round."""
    members = history.whole_round().members
    if end.call.method == Method.COUNT_WAITING and not end.error and end.node in members:
        since, most = end.node.join.time, max(1, len(history.living) - len(members))
        answers = [it.outcome for it in history.of(on.Ended, end.node, since) if it.call.method == end.call.method]
        if 0 in answers and not history.of(on.Injected, since=since):
            yield 0 <= end.outcome <= most, f"a count from 0 to {most}"


@promise("ToldForNothing", "H-WAITING")
def nobody_is_counted_while_nobody_waits(history: History, poll: on.Polled) -> Demands:
    """``num_nodes_waiting`` is 0 in a whole round that has all living nodes."""
    if poll.call.method == Method.COUNT_WAITING and not poll.error:
        yield poll.outcome == 0, "0, as all living nodes are members"


@promise("ClosedIsFinal", "H-CLOSED")
def only_a_closed_run_refuses_a_join(history: History, end: on.Ended) -> Demands:
    """A join in a closed run raises ``RendezvousClosedError``, and no call does so in an open run."""
    if end.call.method == Method.JOIN and end.call.store.status == on.CLOSED:
        yield end.error in REFUSALS or (end.error and was_struck(history, end.node)), "RendezvousClosedError"
    elif end.error == TIMEOUT and end.call.method == Method.JOIN and history.closed_rounds:
        seen_at = max((it.time for it in history.of(on.Polled) if it.outcome is True), default=end.time)
        yield end.time < seen_at + TIMER_SLACK_S, "RendezvousClosedError, as the run was closed while the node waited"
    elif end.error == "RendezvousClosedError":
        yield history.closed_rounds, "the run to be open, as nobody has closed it"


@promise("EventuallyFinal", "H-MEETS")
def the_living_nodes_form_a_round(history: History, settled: on.Settled) -> Demands:
    """After the faults, one round has as many of the living nodes as it has room for, and the others wait."""
    size, members = min(len(settled.nodes), history.job.max_nodes), history.whole_round().members
    goal = f"a round of {size} nodes with one store within {history.protocol.server.recovery_s:g} s, but"
    is_whole = len(members) == size and history.store.round in history.gathered_rounds
    yield is_whole, f"{goal} there is none"
    yield all(it in members or it.call == Method.JOIN for it in settled.nodes), f"{goal} another node does not wait"


PROMISES = [
    shared.rounds_count_up,
    shared.a_round_has_between_min_and_max_nodes,
    shared.a_rank_is_below_the_world_size,
    shared.no_rank_is_given_twice,
    shared.a_round_has_one_world_size,
    a_round_waits_for_its_nodes,
    shared.all_members_get_the_address_of_rank_0,
    shared.the_workers_form_one_group,
    a_newcomer_is_counted,
    a_newcomer_is_counted_once,
    nobody_is_counted_while_nobody_waits,
    only_a_closed_run_refuses_a_join,
    shared.no_call_hides_that_the_run_is_closed,
    shared.members_learn_how_the_run_has_ended,
    shared.every_call_ends_in_time,
    no_join_times_out_early,
    a_call_raises_only_rendezvous_errors,
    shared.no_call_ends_its_process,
    a_healthy_node_survives_the_faults_of_others,
    the_living_nodes_form_a_round,
]
