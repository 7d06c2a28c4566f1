"""What the command ``drain`` decides: when the nodes of a host may leave, and how. ``commands.py`` takes its steps.

With ``keep_workers``, a drain waits until a node that stays has the training's state, and sends no signal.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rallypoint.model.agent.job.holders import may_take_last_copy
from rallypoint.model.agent.job.inquiries import (
    Answer,
    Command,
    Observation,
    Progress,
    Step,
    Verdict,
    ask_again,
    describe_discard,
    describe_end,
    describe_round,
    fail,
    find_answer,
    find_members,
    has_time,
    inquire,
    is_calm,
    list_holdings,
    list_labels,
    rules_of,
    wait,
    with_order,
    with_signal,
)
from rallypoint.model.agent.job.limits import DEFAULT_LIMITS
from rallypoint.model.agent.job.record import (
    DRAIN,
    ENDED,
    NO_SIGNAL,
    Order,
)
from rallypoint.model.agent.job.roster import Roster
from rallypoint.model.text import count_nodes

STANDBY_RETURN_S = 2 * DEFAULT_LIMITS.settle_s  # A standby that a new round has left out pauses before it joins.


def await_steady_nodes(command: Command, progress: Progress, first: Observation, seen: Observation) -> Step | None:
    """Wait until the round and its living nodes have stayed the same for a while. Return None if they have.

    Between two rounds, a node has no lease for a moment. So the drain is also meant for those that appear meanwhile.
    Only the command's first two rounds count, so that workers which fail again and again do not hold it up.
    The drain can therefore overlook a standby of a job that restarts twice. It can also overlook an agent that is cut
    off meanwhile.
    """
    membership = seen.record.round, seen.living
    if membership != progress.membership and seen.record.round <= first.record.round + 1:
        progress = progress._replace(membership=membership, changed_at=seen.now)
    if progress.left or not has_time(command, first, seen) or seen.now - progress.changed_at >= STANDBY_RETURN_S:
        return None
    first = first._replace(living=first.living | seen.living)
    return wait(progress._replace(first=first), "the job's nodes must stay the same for a moment")


def order_drain(
    command: Command, progress: Progress, first: Observation, seen: Observation, answers: Sequence[Answer], token: str
) -> Step:
    """Order the drained host's agents to leave, or else wait or refuse.

    Standbys go first, because they would otherwise take the places of the members that leave.
    """
    record, roster, here = seen.record, seen.roster, {answer.node for answer in answers}
    due = find_due(progress)
    if not (present := [target for target in due if target.node in here]):
        return fail(progress, f"{command.host} was lost before it could obey. If it comes back, drain it again")
    if any(not answer.can_leave and answer.node in {target.node for target in due} for answer in answers):
        why = "because its program ignores or handles SIGTERM, or runs the agent outside of the main thread"
        return fail(progress, f"the standby on {command.host} cannot obey, {why}. End that program instead")
    remaining = len(answers) - len(present)
    if not command.is_forced and (why := _why_job_would_end(command.host, present, remaining, roster)):
        return _refuse_drain(progress, why)
    members = {member.node for member in roster.members}
    standbys = [target for target in present if target.node not in members]
    order = Order(DRAIN, tuple(target.node for target in standbys or present), command.host)
    if standbys:
        return wait(progress, f"{command.host} must leave", with_order(record, order))
    split = _split_members(roster, answers, order)
    if split.awaits_handover and (not command.is_forced or has_time(command, first, seen)):
        return ask_again(progress, seen, token, f"another node must get the training's state from {command.host}")
    if split.loses_state and not (command.is_forced or any(it.can_save for it in list_holdings(split.leaving))):
        why = f"no node that stays can take over the training's state from {command.host}"
        return _refuse_drain(progress, f"{why}, and the script has no handler for SIGTERM that could save it")
    goes_on = remaining >= roster.min_nodes
    progress = progress._replace(ends_round=record.round if goes_on else 0, keeps_state=goes_on and split.keeps_state)
    if progress.keeps_state:
        order = order._replace(patience_s=(first.now + command.timeout_s - seen.now) / 2)
        ordered = with_order(record, order)._replace(stop_signal=NO_SIGNAL, signal_time=seen.wall_time)
        return wait(progress._replace(warning=""), f"{command.host} must leave", ordered)
    progress = progress._replace(warning=_describe_signalled_drain(split, goes_on=goes_on))
    return wait(progress, f"{command.host} must leave", with_signal(with_order(record, order), seen, answers))


def _refuse_drain(progress: Progress, why: str) -> Step:
    return fail(progress, f"{why}. Use --force to drain it all the same")


class _Split(NamedTuple):
    """The members that a drain takes out of the round, and the others."""

    leaving: list[Answer]
    staying: list[Answer]
    is_round_growing: bool

    @property
    def loses_state(self) -> bool:
        return may_take_last_copy(list_holdings(self.leaving), list_holdings(self.staying))

    @property
    def awaits_handover(self) -> bool:
        is_under_way = not any(it.has_current for it in list_holdings(self.leaving))
        can_be_taken = self.is_round_growing or any(it.can_hold for it in list_holdings(self.staying))
        return self.loses_state and (is_under_way or can_be_taken)

    @property
    def keeps_state(self) -> bool:
        """Whether the staying workers carry the state into the next round.

        They must then get no signal, because a handler would end them.
        """
        return any(it.has_any for it in list_holdings(self.staying)) and not self.loses_state


def _split_members(roster: Roster, answers: Sequence[Answer], order: Order) -> _Split:
    """Split the members into those that leave the round and those that stay.

    With ``node_unit``, the members with the last ranks may have to become standbys.
    """
    rules, members = rules_of(roster), find_members(roster, answers)
    places = max(roster.min_nodes, rules.round_size(len(answers) - len(order.nodes)))
    others = [answer for answer in members if answer.node not in order.nodes]
    leaving = [answer for answer in members if answer.node in order.nodes] + others[places:]
    return _Split(leaving, others[:places], rules.round_size(len(answers)) > len(members))


def _describe_signalled_drain(split: _Split, *, goes_on: bool) -> str:
    holders = [it for it in list_holdings(split.staying) if it.has_any]
    if split.loses_state or (holders and all(it.can_save for it in holders)):
        return describe_discard([*split.leaving, *split.staying])
    return "the workers' state is lost if the job ends for lack of nodes" if holders and not goes_on else ""


def _why_job_would_end(host: str, leaving: Sequence[Answer], remaining: int, roster: Roster) -> str:
    if any(target.hosts_store for target in leaving):
        return f"the agent on {host} hosts the job's store, so the job cannot outlive it"
    if remaining < roster.min_nodes:  # That is a whole number of units.
        bounds = f"--nnodes={roster.min_nodes}:{roster.max_nodes}"
        shortage = f"without {host}, the job has {count_nodes(remaining)}, which is too few for {bounds}"
        return f"{shortage}. Start a standby first"
    return ""


def find_due(progress: Progress) -> list[Answer]:
    left = {answer.node for answer in progress.left}
    return [target for target in progress.targets if target.node not in left]


def have_all_left(progress: Progress) -> bool:
    return bool(progress.targets) and not find_due(progress)


def note_leaving(progress: Progress, seen: Observation) -> Progress:
    due = {target.node for target in find_due(progress)}
    leaving = (answer for answer in seen.answers.values() if answer.is_leaving and answer.node in due)
    return progress._replace(left=(*progress.left, *leaving))


def await_departure(progress: Progress, seen: Observation, token: str) -> Step:
    record, names = seen.record, list_labels(progress.left)
    if record.phase in ENDED:
        return Step(Verdict.DONE, f"drained {names}, and {describe_end(record)}", progress)
    if any(answer.rendezvous_id in seen.living for answer in progress.left):
        return wait(progress, f"{names} must stop its workers and leave")
    if record.round <= progress.ends_round:
        return wait(progress, f"{names} has left, and the next round must form")
    if progress.keeps_state and is_calm(record):
        answers = [it for member in seen.roster.members if (it := find_answer(seen, member.rendezvous_id))]
        is_kept = any(it.has_earlier for it in list_holdings(answers))
        if not is_kept and 0 < len(answers) == len(seen.roster.members):
            why = "the other workers have failed, or have not left their round within --shutdown-timeout"
            progress = progress._replace(warning=f"the workers' state was lost, because {why}")
        elif not is_kept and (inquiry := inquire(progress, seen, token)).verdict is Verdict.WAIT:
            return inquiry
    text = f"drained {names}{describe_round(seen) if progress.ends_round else ''}"
    if any(answer.hosts_store for answer in progress.left):
        text += ". Its agent stays to host the store, and the job ends if you end that agent"
    return Step(Verdict.DONE, text, progress)
