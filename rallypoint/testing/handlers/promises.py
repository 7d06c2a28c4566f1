"""Everything that the property test demands of handlers that run without an agent.

A promise is a function of the history and of its latest event. The checker calls it for each event of the type that its
second argument names. The promise yields pairs of a condition and a text that says what was expected. Its decorator
names the invariant under which a violation is reported, and the clauses in spec/clauses.toml that the promise checks.

A false condition is reported as "expected TEXT, but EVENT". A text that contains ", but " already says what has
happened, so it is reported as "expected TEXT".

Only the promise about the event ``Compared`` depends on the model, so the others also find a bug that the model and the
live code share. A condition behind ``is_ours`` applies only to rallypoint's handler.

``events.py`` explains the events, and ``expectations.py`` says what the manual expects in each case. ``interface.py``
calls the handlers' methods, and decides when the test waits for a result, which records an event such as ``Awaited``.
Fixed scripts in tests/support/time_limits.py try the time limits.
``checker.py`` has the two exceptions for nodes that run PyTorch's handler. The promises of the store and the backend
are in tests/support/call_promises.py: ``calls_are_linearizable``, ``calls_survive_their_faults``,
``calls_keep_their_timeouts``, ``calls_end_promptly``, ``timeouts_raise_the_documented_error``, ``calls_do_not_flood``.
"""

from __future__ import annotations

import math
import re

from rallypoint.testing.cluster import FaultKind, NodeKind
from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers import expectations as manual
from rallypoint.testing.handlers.demands import Demands, promise
from rallypoint.testing.handlers.events import CLOSED, FINAL, QUESTIONS
from rallypoint.testing.handlers.history import HandlerHistory as History
from rallypoint.testing.handlers.margins import EARLY_EXPIRY_S, JOIN_TIMEOUT_S, RETRY_S, is_flood
from rallypoint.testing.schedule import Ending, Method

# --- ranks, world sizes and addresses -----------------------------------------------------------------------------


@promise("WorldBounds", "H-WORLD V-RANKS D-ROUND", corrupts=True)
def the_world_size_is_the_size_of_the_round(history: History, join: on.Joined) -> Demands:
    """A world size is the number of the round's nodes in the store."""
    if sizes := history.sizes_of(join.round):
        yield join.world_size == sizes[0], f"the world size {sizes[0]}"


@promise("WorldAgree", "D-ROUND", corrupts=True)
def a_final_round_keeps_its_size(history: History, write: on.Wrote) -> Demands:
    """No write makes a round that has lost a member look like a whole one of fewer nodes."""
    if write.size and history.job.kind is NodeKind.HANDLER:
        yield write.size == (size := history.sizes_of(write.round)[0]), f"the round to keep its size of {size}"


@promise("WorldBounds", "H-BOUNDS V-BOUNDS D-ROUND")
def a_round_has_between_min_and_max_nodes(history: History, join: on.Joined) -> Demands:
    """A round has between MIN and MAX nodes, and a first round that is not full waits for its last call."""
    job, last_call_s = history.job, float(history.job.conf.get("last_call_timeout", 0))
    yield job.min_nodes <= join.world_size <= job.max_nodes, f"a world size of {job.min_nodes} to {job.max_nodes}"
    if len(history.of(on.Joined)) == 1 and join.world_size < job.max_nodes:
        if any(write.size and write.round != join.round for write in history.of(on.Wrote)):
            return  # An earlier round has completed, although no call has returned it.
        waited_s = join.time - history.calls(Method.JOIN)[: job.min_nodes][-1].time
        yield waited_s >= last_call_s, f"a last call of {last_call_s:g} s, but {join} after {waited_s:.2f} s"


@promise("RanksDense", "H-RANKS V-RANKS D-ROUND")
def a_rank_is_below_the_world_size(history: History, join: on.Joined) -> Demands:
    """Every rank lies below the world size."""
    yield 0 <= join.rank < join.world_size, f"a rank from 0 to {join.world_size - 1}"


@promise("RankUnique", "H-RANKS V-RANKS D-ROUND")
def no_rank_is_given_twice(history: History, join: on.Joined) -> Demands:
    """No two members of a round have the same rank."""
    for other in history.joins_of(join.round)[:-1]:
        yield other.rank != join.rank, f"unique ranks, but {join}, and so has node {other.node.name}"


@promise("WorldAgree", "H-WORLD V-RANKS D-ROUND")
def a_round_has_one_world_size(history: History, join: on.Joined) -> Demands:
    """The members of a round have the same world size."""
    for other in history.joins_of(join.round)[:-1]:
        yield other.world_size == join.world_size, f"one world size, but {join}, and {other}"


@promise("OneAddress", "H-ADDRESS V-ADDRESS D-ADDRESS")
def all_members_get_the_address_of_rank_0(history: History, join: on.Joined) -> Demands:
    """The members of a round get the same master address, which is that of their rank 0."""
    joins = history.joins_of(join.round)
    for other in joins[:-1]:
        yield (other.host, other.port) == (join.host, join.port), f"one address, but {join}, and {other}"
    for first in (it for it in joins if it.rank == 0 and len(joins) == join.world_size and not it.node.is_foreign):
        yield first.host == first.node.host.address, f"the address {first.node.host.address} of rank 0, but {first}"


@promise("VersionNeverReused", "H-NEW-NUMBER V-ONE-LIVE")
def rounds_count_up(history: History, join: on.Joined) -> Demands:
    """A node's rounds count up, until the run is closed or the store loses it."""
    *earlier, _ = history.of(on.Joined, join.node)
    if earlier and join.node.is_foreign:  # The test tells a foreign handler's rounds apart only by their stores.
        yield join.round > earlier[-1].round, f"a new round with a new store, but {join}, after {earlier[-1].round}"
    elif earlier and join.node.is_ours and not (history.of(on.StateLost) or history.closed_rounds):
        yield join.round > earlier[-1].round, f"a later round than {earlier[-1].round}"


@promise("Model", "T-MODEL V-STORE B-SET")
def the_live_code_follows_the_model(history: History, compared: on.Compared) -> Demands:
    """The model accepts every request and reply, and returns the same ranks."""
    yield not compared.deviation, compared.deviation.removeprefix("expected ")
    yield compared.requests or not compared.has_joins, "requests to compare with the model, but none is recorded"


# --- the workers, and the store of a round ------------------------------------------------------------------------


@promise("Group", "H-MEET N-GROUP")
def the_workers_form_one_group(history: History, group: on.Gathered) -> Demands:
    """The workers of a complete round reach rank 0 at the master address, and gather each of their ranks once."""
    nodes, workers = len(group.results), len(group.results) * history.job.workers
    for end in group.results:
        rows = [[end.call.member and end.call.member.number, rank, workers] for rank in range(workers)]
        expected = {"rows": [rows] * history.job.workers, "sum": nodes * (nodes + 1) // 2}
        yield end.outcome == expected, f"each [round, rank, world size] and the sum of rank + 1, {expected}, but {end}"


@promise("Group", "H-STORE H-LASTS S-ONCE S-WAKE")
def a_round_has_a_store_of_its_own(history: History, end: on.Ended) -> Demands:
    """The nodes of a round share one store, also when the round is over, and no other round sees its keys."""
    if end.call.method in ("count_in_store", "set_keys"):
        yield not manual.has_failed(history, end), "the store to work"
    if end.call.method == "count_in_store" and end.outcome and not end.error:
        totals = manual.possible_totals(history, end)
        yield end.outcome[1] in totals, f"a total of {' or '.join(map(str, totals))} beside the round's number"
    if end.call.method == "await_key" and not end.error:
        keys = [call.arguments for call in history.calls("set_keys")]
        yield end.call.arguments[:1] in keys, "a wait for a key that nobody has set to fail"


@promise("Group", "H-EXTRA")
def extra_data_is_linearizable(history: History, read: on.ExtraDataRead) -> Demands:
    """Some order of the calls explains what ``load_extra_data`` has returned."""
    unexplained = manual.find_unexplained_extra_data(history)
    yield not unexplained, f"some order of the calls on the extra data, but none explains that {unexplained}"


# --- what members are told ----------------------------------------------------------------------------------------


@promise("Told", "H-TOLD H-ONE-LIVE V-TOLD V-ONE-LIVE D-LOSS")
def a_member_is_told_that_its_round_is_over(history: History, poll: on.Polled) -> Demands:
    """``num_nodes_waiting`` is positive once the member's round is broken or replaced."""
    if manual.must_rejoin(history, poll):
        yield poll.outcome > 0, "at least 1, as the node's round is over or has lost a member"


@promise("Told", "H-WAITING")
def each_question_reads_etcd(history: History, end: on.Ended) -> Demands:
    """On ``rallypoint-etcd``, the very next call tells a member that its round is over."""
    if end.node.is_ours and end.is_quick and not history.protocol.answer_lag_s and end.store == end.call.store:
        yield from a_member_is_told_that_its_round_is_over.check(history, end)


@promise("EventuallyTold", "H-TOLD V-TOLD")
def a_waiting_node_is_noticed(history: History, poll: on.PolledWhileIdle) -> Demands:
    """Members learn of each waiting node that their round has room for."""
    waiting, members = sum(node.call == Method.JOIN for node in history.living), len(poll.call.whole.members)
    if members and (least := min(waiting, history.job.max_nodes - members)) and not poll.error:
        yield poll.outcome >= least, f"at least {least}"


@promise("CountMatchesWaiters", "H-WAITING V-TOLD D-RESTARTS")
def only_waiting_nodes_are_counted(history: History, poll: on.PolledWhileIdle) -> Demands:
    """Each waiting node is counted once, while it lives. Our members of a full round count none."""
    most = sum(node.call == Method.JOIN for node in history.living)
    if any(node.kind is not poll.node.kind for node in history.nodes.values()):  # PyTorch's dead nodes stay (L-B).
        most = max(most, poll.store.waiting)
    if poll.node.is_ours and poll.call.member and len(poll.call.whole.members) == history.job.max_nodes:
        most = 0
    yield poll.error or poll.outcome <= most or not poll.call.whole.members, f"at most {most}"


@promise("ToldForNothing", "H-WAITING V-TOLD D-RESTARTS")
def no_member_is_told_without_a_reason(history: History, poll: on.Polled) -> Demands:
    """``num_nodes_waiting`` is 0 while nothing has changed, or without a store."""
    if manual.must_rejoin(history, poll) is False:
        yield poll.outcome == 0, "0, as the node is cut off" if poll.node.is_cut_off else "0"
    elif poll.call.method == Method.COUNT_WAITING and not poll.error:
        yield 0 <= poll.outcome <= len(history.calls(Method.JOIN)), "no more nodes than have ever joined"


@promise("ToldForNothing", "H-LASTS H-LEASES V-LEASES D-HEARTBEATS", is_timed=True)
def a_whole_round_lasts(history: History, watch: on.RoundWatched) -> Demands:
    """A whole round outlasts any idle time."""
    store, members = history.store, watch.members
    is_same = store.status == FINAL and history.members_of(store.round) == members
    yield is_same and store.live_members == len(members), f"the round to outlast an idle time, but the run is {store}"
    for node in watch.waiting:
        yield node.call, f"node {node.name} to go on waiting, but {node.last}"


@promise("ToldForNothing", "H-STAYS V-STAYS D-STAYS", is_timed=True)
def a_round_ends_only_for_a_cause(history: History, change: on.Changed) -> Demands:
    """Whatever happens to other nodes, a final round ends only for a cause at a member or at the store."""
    before, store = change.before, change.store
    if before.status == FINAL and store.status != CLOSED and (store.status, store.round) != (FINAL, before.round):
        yield manual.may_end(history, before), "the round to stay, as nothing has happened to its members"


@promise("ToldForNothing", "S-TIME D-WAITS", is_timed=True)
def a_wait_for_a_key_lasts_while_its_round_does(history: History, end: on.Ended) -> Demands:
    """While its round is whole, a worker's wait for a key lasts until its timeout."""
    if end.call.method == "await_key" and end.error and end.node in end.call.whole.members:
        stores = [end.call.store, *(change.store for change in history.of(on.Changed, since=end.call.time))]
        is_unchanged = len({(store.status, store.round, store.live_members) for store in stores}) == 1
        if is_unchanged and history.whole_round().members == end.call.whole.members:
            yield end.time >= end.call.deadline - RETRY_S / 2, "the wait to last until its timeout"


# --- closing a run ------------------------------------------------------------------------------------------------


@promise("ClosingCloses", "H-CLOSED H-SHUTDOWN V-CLOSE D-CLOSE")
def a_node_that_may_close_the_run_closes_it(history: History, end: on.Ended) -> Demands:
    """``set_closed``, ``shutdown`` and ``end_job`` close the run if their node may do so, and say whether they have."""
    how, is_closed = end.call.ending, end.store.status == CLOSED
    if how and not (end.node.is_cut_off and end.error):
        yield not manual.has_failed(history, end), "the call to succeed"
    if not how or end.error or end.call.store.status == CLOSED:
        return
    must, is_alone = manual.must_close(history, end.call), history.closers() == [end.call]
    if end.outcome is False:
        may_have_given_up, has_closed = end.was_troubled and not end.is_quick, is_closed and is_alone
        yield may_have_given_up or not (must or has_closed), "True, as the node has had to close the run or has done so"
    elif must or end.call.method == "end_job":
        yield is_closed, "the run to be closed"
        has_failure = how in (Ending.FAILED, Ending.SHUTDOWN_ON_FAILURE) and end.node.is_ours and end.call.member
        if has_failure and must and (is_alone or history.protocol.failure_replaces_outcome):
            yield end.store.outcome == "failed", f"the outcome 'failed', and not {end.store.outcome!r}"


@promise("ClosingCloses", "V-CLOSE D-CLOSE")
def a_later_failure_becomes_the_outcome(history: History, end: on.Ended) -> Demands:
    """Except on ``rallypoint-etcd``, a member that fails in a closed run still makes the job fail."""
    is_later = end.call.ending is Ending.FAILED and end.call.store.status == CLOSED and not end.error
    if is_later and history.protocol.failure_replaces_outcome and manual.is_of_closed_round(history, end.call):
        yield end.store.outcome == "failed", f"the outcome 'failed', and not {end.store.outcome!r}"


@promise("ClosingCloses", "H-SHUTDOWN V-CLOSE D-CLOSE")
def nothing_else_closes_the_run(history: History, change: on.Changed) -> Demands:
    """No ``leave``, no timeout, and no node that the job has gone on without closes the run."""
    if change.store.status == CLOSED and change.before.status != CLOSED:
        rights = {str(call): manual.must_close(history, call) is not False for call in history.closers()}
        yield any(rights.values()), f"the run to stay open after {' and '.join(rights) or 'no closing call'}"


@promise("ClosedIsFinal", "H-CLOSED V-CLOSE D-CLOSE")
def a_closed_run_stays_as_it_is(history: History, change: on.Changed) -> Demands:
    """A run stays closed for ``closed_ttl``, with an outcome that a node has declared. Only a failure replaces it."""
    before, store, protocol = change.before, change.store, history.protocol
    if CLOSED not in (before.status, store.status) or not (closers := history.closers()):
        return
    if store.status == CLOSED:
        yield any(store.outcome in manual.outcomes_of(it) for it in closers), f"another outcome than {store.outcome!r}"
    may_replace = protocol.failure_replaces_outcome and store.outcome == "failed"
    if store.status == CLOSED == before.status and not may_replace:
        yield store.outcome == before.outcome, f"the outcome to stay {before.outcome!r}, but it is {store.outcome!r}"
    if store.status != CLOSED and not history.of(on.StateLost, since=closers[0].time):
        yield change.time >= closers[0].time + protocol.closed_for_s - EARLY_EXPIRY_S, "the run to stay closed"


@promise("ClosedIsFinal", "H-CLOSED V-CLOSE D-CLOSE")
def a_join_is_refused_exactly_if_the_run_is_closed(history: History, end: on.Ended) -> Demands:
    """``next_rendezvous`` admits nobody to a closed run, and refuses nobody from an open one."""
    if end.call.method == Method.JOIN and not end.error:
        yield end.call.time <= history.closed_at, "the closed run to admit nobody"
    if end.error == "JobSucceededError":
        yield any(it.ending is Ending.SUCCEEDED for it in history.closers()), "no success that no node has declared"
    if end.error == "RendezvousClosedError" and not history.has_left_for_good(end.node):
        yield history.closers(), "the run to be open, as nobody has closed it"


@promise("ClosedIsTold", "H-IS-CLOSED H-SHUTDOWN")
def no_call_hides_that_the_run_is_closed(history: History, end: on.Ended) -> Demands:
    """``is_closed`` is true once the run is closed, and a join after a success raises ``JobSucceededError``."""
    if end.call.method == Method.IS_CLOSED and end.outcome is True:
        yield history.closed_rounds, "False"
    elif end.call.method == Method.IS_CLOSED and end.node.is_ours and end.is_quick and not end.node.is_cut_off:
        yield end.call.time < history.closed_at + history.protocol.closing_lag_s, "True"
    elif end.error == "RendezvousClosedError" and end.node.is_ours and not history.has_left_for_good(end.node):
        has_succeeded = end.store.status == CLOSED and {it.ending for it in history.closers()} == {Ending.SUCCEEDED}
        yield not has_succeeded, "JobSucceededError after the job's success"


@promise("ClosedIsTold", "H-IS-CLOSED H-SHUTDOWN V-CLOSE D-CLOSE")
def members_learn_how_the_run_has_ended(history: History, poll: on.Polled) -> Demands:
    """The members of a closed run must stop if the job has failed, and may otherwise finish their work."""
    is_closed, member = poll.store.status == CLOSED, poll.call.member
    is_in_round = is_closed and member and member.round == poll.store.round
    if poll.call.method == Method.IS_CLOSED and not poll.error:
        yield poll.outcome == is_closed, str(is_closed)
    elif is_in_round and poll.node.is_ours and not poll.error and manual.is_of_closed_round(history, poll.call):
        yield poll.outcome == (poll.store.outcome == "failed"), "1 exactly if the job has failed"


@promise("ClosedExpires", "H-CLOSED V-CLOSE")
def the_id_of_a_closed_run_gets_free(history: History, aged: on.Aged) -> Demands:
    """After ``closed_ttl``, the run id is free again."""
    yield aged.store.status != CLOSED, f"the run id to be free after {aged.ttl_s:g} s, but it is still closed"


# --- errors and time limits ---------------------------------------------------------------------------------------


@promise("BoundedCalls", "H-TIME-LIMIT H-ERRORS")
def no_call_gives_up_early(history: History, end: on.Ended) -> Demands:
    """No call times out, or gives up during an outage, before its limit. The error names that limit."""
    limit_s = end.call.deadline - end.call.time
    is_in_outage = end.node.is_cut_off and end.node.kind is not NodeKind.PYTORCH_HANDLER
    if end.error == "RendezvousTimeoutError" or (end.error == "RendezvousConnectionError" and is_in_outage):
        yield not manual.has_failed(history, end), "the call not to give up yet"
    stated = end.error and end.call.method == Method.JOIN and re.search(r"timed out after ([\d.]+) s", end.outcome.text)
    if stated and manual.may_give_up(history, end) and limit_s < JOIN_TIMEOUT_S - 1:
        yield math.isclose(float(stated[1]), limit_s, abs_tol=0.01), f"an error that names {limit_s:g} s"


@promise("BoundedCalls", "H-TIME-LIMIT S-WAKE D-WAITS")
def every_call_ends_in_time(history: History, wait: on.Awaited) -> Demands:
    """No call hangs. A wait ends when its key is set, or its round is replaced or fails."""
    end, limit_s = history.end_of(wait.call), wait.due_at - wait.call.time
    is_in_time = end.time <= wait.due_at if end else not wait.node.is_alive
    yield is_in_time, f"{wait.call} to end within {limit_s:.1f} s, but {end or wait.node}"


@promise("BoundedCalls", "S-COST", is_timed=True)
def no_node_floods_the_store(history: History, passed: on.TimePassed) -> Demands:
    """No node sends more than 30 requests a second, after a burst of 100."""
    sent = f"{passed.node}, and has sent {passed.requests} within {passed.seconds:.1f} s"
    yield not is_flood(passed.requests, passed.seconds), f"pauses between requests, but {sent}"


@promise("OnlyDocumented", "H-ERRORS H-NAMES")
def a_call_raises_only_what_is_documented(history: History, end: on.Ended) -> Demands:
    """A call raises only a ``RendezvousError``, a question raises nothing, and a getter is right."""
    if end.error and manual.has_failed(history, end):
        is_question = end.call.method in QUESTIONS and end.node.is_ours
        yield end.outcome.is_documented and not is_question, "an answer" if is_question else "a RendezvousError at most"
    elif end.call.method == "describe" and not end.error:
        backend = history.job.backend if end.node.is_ours else history.job.backend.removeprefix("rallypoint-")
        expected = backend, history.protocol.run_id, False
        yield end.outcome == expected, f"{expected} from get_backend, get_run_id and use_agent_store"


@promise("OnlyDocumented", "H-ERRORS")
def no_call_ends_its_process(history: History, death: on.Exited) -> Demands:
    """No process ends unless the test kills it."""
    if FaultKind.KILL not in death.node.faults:
        yield False, f"the process to live on, but {death.node} with code {death.code}\n{death.output}"


@promise("NoFatalRace", "H-RACES V-ONCE B-ERRORS")
def a_call_survives_races_and_passing_faults(history: History, end: on.Ended) -> Demands:
    """No order of requests, and no fault that passes, makes a call fail."""
    fatal = ["RendezvousError", "RendezvousStateError"]
    if end.node.is_ours or (end.node.kind is not NodeKind.PYTORCH_HANDLER and history.has_handler(end.node)):
        fatal.append("RendezvousConnectionError")  # PyTorch's handler retries nothing, and neither does create_backend.
    yield end.error not in fatal or not manual.has_failed(history, end), "the call to survive races and passing faults"


# --- progress and leases ------------------------------------------------------------------------------------------


@promise("EventuallyFinal", "H-MEETS V-PROGRESS H-LEASES")
def the_job_recovers(history: History, settled: on.Settled) -> Demands:
    """After the faults, the living nodes complete a round and renew their leases. In a closed run, all calls end."""
    store, nodes = history.store, settled.nodes
    members, goal = history.members_of(store.round), "the job to recover, but"
    if store.status == CLOSED:  # PyTorch's handler misses the closing while it awaits the address of rank 0.
        yield not any(it.call and (it.is_ours or not it.turn.long_poll) for it in nodes), f"{goal} a call has not ended"
        return
    yield store.status == FINAL and members, f"{goal} no round is final and has members"
    yield store.round in history.gathered_rounds, f"{goal} the members have not formed a group"
    is_whole = len(members) == store.live_members == len(history.joins_of(store.round))
    yield is_whole, f"{goal} {len(members)} members live, and {store.live_members} have their leases"
    if float(history.protocol.conf["last_call_timeout"]):  # Without a last call, MIN nodes can keep others out.
        yield len(members) >= min(len(nodes), history.job.max_nodes), f"{goal} only {len(members)} nodes are members"
    if settled.had_time_to_renew:
        yield all(node.keeps_renewing for node in members if node.is_ours), f"{goal} a lease is not renewed"


@promise("LeavingLeaves", "H-CLEAN H-SHUTDOWN V-PROGRESS")
def a_node_that_leaves_gives_up_its_place(history: History, left: on.Left) -> Demands:
    """A node that leaves gets no rank, and removes its lease, unless it has had to give up on the store."""
    node = left.node
    yield not (node.member or node.call == Method.JOIN), f"the node to have left, but {node}"
    if left.is_quick and not manual.may_keep_lease(history, left):
        yield not left.has_lease, f"node {node.name} to remove its lease, but the store still has {node.lease}"


@promise("LeavingLeaves", "H-CLEAN V-PROGRESS", is_timed=True)
def a_node_that_has_left_renews_nothing(history: History, read: on.LeaseRead) -> Demands:
    """The lease of a node that has left ends with its TTL at the latest."""
    if read.node.is_ours and manual.has_left_a_ttl_ago(history, read.node):
        yield not read.has_lease, f"the lease of a node that has left to end, but {read.node} with {read.node.lease}"


# --- PyTorch's handler on etcd's v2 API leaves no trace for the model, so these check the writes themselves -------


@promise("LeaseKept", "H-LEASES")
def a_member_of_pytorch_keeps_its_lease(history: History, read: on.LeaseRead) -> Demands:
    """A PyTorch member that reaches etcd keeps its lease."""
    node, is_member = read.node, read.node in history.members_of(history.store.round)
    if history.protocol.is_etcd_rendezvous and is_member and not (node.is_ours or history.was_away(node)):
        yield read.has_lease, f"node {node.name} to keep its lease while it reaches etcd, but {node.lease} is gone"


@promise("VersionNeverReused", "H-NEW-NUMBER", corrupts=True)
def no_number_is_published_twice(history: History, write: on.Wrote) -> Demands:
    """No round's number is published twice."""
    if write.purpose == "publish":
        yield all(it.round != write.round for it in history.state_writes("publish")[:-1]), "a new number for each round"


@promise("JoinOnce", "H-ONCE", corrupts=True)
def no_node_has_two_places(history: History, write: on.Wrote) -> Demands:
    """No node has two places in a round."""
    if write.purpose == "join" and write.node.is_ours:  # Our leader admits others, and records each place's owner.
        owners = write.document.get("owners", {}).values()
        yield len(set(owners)) == len(owners), "one place for each node"
    elif write.purpose == "join" and write.node.join:
        joins = [it for it in history.of(on.Wrote, write.node, write.node.join.time) if it.purpose == "join"]
        yield sum(it.round == write.round for it in joins) == 1, f"the node to join round {write.round} once"


@promise("FinalAllConfirmed", "H-CONFIRMED", corrupts=True)
def a_final_round_is_confirmed_by_all(history: History, write: on.Wrote) -> Demands:
    """A round is final only when all participants have confirmed."""
    if write.document.get("status") == FINAL and write.purpose != "announce":
        size = len(write.document["participants"])
        yield len(set(write.document["keep_alives"])) == size, f"{size} different nodes to confirm a final round"


@promise("CountMatchesWaiters", "H-ONCE")
def a_node_announces_itself_once(history: History, write: on.Wrote) -> Demands:
    """A PyTorch node adds itself to the count once."""
    if write.purpose == "announce" and write.round is not None and not write.node.is_ours:
        waiters = {it.node for it in history.state_writes("announce", write.round)}
        expected = f"node {write.node.name} to be counted as waiting once, but round {write.round} counts it again"
        yield int(write.document["num_workers_waiting"]) <= len(waiters), expected


@promise("CountMatchesWaiters", "H-NO-GHOSTS")
def a_dead_node_does_not_wait(history: History, read: on.LeaseRead) -> Demands:
    """A PyTorch node that has died is no longer counted."""
    store = history.store
    if store.status == FINAL and not read.node.is_alive and not read.node.is_ours:
        waiters = {write.node for write in history.state_writes("announce", store.round)}
        if read.node in waiters and not any(node.is_ours for node in waiters):
            is_right = store.waiting <= sum(node.is_alive for node in waiters)
            yield is_right, f"the dead node {read.node.name} not to count as waiting, but the run is {store}"
