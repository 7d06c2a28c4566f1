"""The steps of the commands ``drain``, ``restart`` and ``stop``. ``machine/obeying.py`` is the nodes' side.

A command first writes an *inquiry* into the job's record, which every node reads anyway. Each node answers under a key
of its own, and so shows who it is and that it can obey. Then the command replaces the inquiry by an *order*, with a
compare-and-set. So an order rests on answers that were given after all earlier orders, and two commands need no lock.

An order changes the record only as a member could: it announces a signal, and ends the round or the job. It names
agents and not hosts, and the next round's record does not inherit it.

With ``keep_workers``, the answers also say who holds the training's state. An order that ends all holders comes with a
warning. ``drain.py`` has what only a drain decides, and ``inquiries.py`` what all commands share.

The command looks at the job, calls ``step``, writes the record if the step has one, and looks again.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from rallypoint.model.agent.job import FAILED
from rallypoint.model.agent.job.drain import (
    await_departure,
    await_steady_nodes,
    find_due,
    have_all_left,
    note_leaving,
    order_drain,
)
from rallypoint.model.agent.job.fates import find_missing
from rallypoint.model.agent.job.inquiries import (
    ANSWER_S,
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
    list_sorted,
    longest_stop_s,
    rules_of,
    wait,
    with_order,
    with_signal,
)
from rallypoint.model.agent.job.limits import STOP_MARGIN_S
from rallypoint.model.agent.job.record import (
    ACTIVE,
    DRAIN,
    ENDED,
    FINISHING,
    RESTART,
    STOP,
    STOPPED_BY_OPERATOR,
    Order,
    Record,
    interrupted,
    roll_call,
)
from rallypoint.model.core.node_ids import process_of

__all__ = ["Answer", "Command", "Observation", "Progress", "Step", "Verdict"]
__all__ += ["find_awaited_answers", "note_write", "step", "step_without_store", "withdraw_inquiry"]


def find_awaited_answers(progress: Progress, record: Record, living: Collection[str]) -> set[str]:
    """Return the processes whose answers the next step needs."""
    ids = [*(living if record.inquiry else ()), *(target.rendezvous_id for target in progress.targets)]
    return set(map(process_of, ids))


def step(command: Command, progress: Progress, seen: Observation, token: str) -> Step:
    """Return the next step of a command. ``token`` has never been used."""
    record = seen.record
    first = progress.first or seen
    progress = note_leaving(progress._replace(first=first), seen)
    if not first.record.job_id:
        why = "no round has started yet, or the job has nodes of PyTorch"
        return fail(progress, f"the run takes no commands: {why}. Send SIGTERM to its agents instead")
    if not record.job_id:
        return wait(progress, "the store has lost the job's record")
    if record.job_id != first.record.job_id:
        return fail(progress, "the job has ended, and another one has taken its id")
    if command.kind == STOP and record.cause == STOPPED_BY_OPERATOR:
        return _await_stop(progress, seen)
    if have_all_left(progress):
        return await_departure(progress, seen, token)
    if record.phase in ENDED or seen.is_closed:
        return fail(progress, describe_end(record))
    if command.kind == RESTART and 0 < progress.ends_round < record.round:
        return Step(Verdict.DONE, f"the workers are restarted{describe_round(seen)}", progress)
    if command.kind != STOP and record.phase == FINISHING:
        return fail(progress, "the workers of some nodes have finished, and another round would repeat their work")
    if awaited := _describe_pending_order(command, progress, seen):
        return wait(progress, awaited)
    if command.kind == DRAIN and (waiting := await_steady_nodes(command, progress, first, seen)):
        return waiting
    if record.inquiry == first.record.inquiry != "":  # A killed command may have left it long ago, with its answers.
        return wait(progress._replace(asked_at=seen.now), "the nodes must answer", record._replace(inquiry=token))
    answers = [it for name in sorted(seen.living) if (it := find_answer(seen, name))]
    if not answers or len(answers) < len(seen.living):
        return inquire(progress, seen, token)
    progress = progress._replace(silent_since={}, asked_because="")
    order = _judge(command, progress, first, seen, answers, token)
    if _ends_round(order, record) and has_time(command, first, seen):
        progress = progress._replace(targets=order.progress.targets)
        if savers := [answer for answer in answers if answer.is_saving]:
            return ask_again(progress, seen, token, f"workers on {list_labels(savers)} write a checkpoint")
        if command.kind != DRAIN and is_calm(record) and _can_save_later(find_members(seen.roster, answers)):
            return ask_again(progress, seen, token, "the workers must hand over their state before they can save it")
    return order


def step_without_store(command: Command, progress: Progress) -> Step:
    """Return a command's last step, when the job's TCPStore has ended.

    The store's host keeps it until the workers of a stopped job have ended.
    """
    if progress.stopped_at is not None:
        return Step(Verdict.DONE, "the job is stopped, and its store has ended", progress)
    if have_all_left(progress):
        return Step(Verdict.DONE, f"{command.host} is drained, and the job's store has ended", progress)
    return fail(progress, "the job's store has ended")


def note_write(before: Progress, written: Step, now: float, *, is_written: bool) -> Progress:
    """Return the progress after a definite reply to the write of this step."""
    assert written.record is not None
    if not is_written:
        return written.progress._replace(
            ends_round=before.ends_round, keeps_state=before.keeps_state, warning=before.warning
        )
    return written.progress._replace(stopped_at=now if written.record.phase == FAILED else None)


def withdraw_inquiry(record: Record) -> Record:
    """Return the record without its inquiry, for a command that gives up. An ended job's record never changes."""
    return record if record.phase in ENDED else record._replace(inquiry="")


def _ends_round(order: Step, record: Record) -> bool:
    return order.record is not None and order.record.signal_time != record.signal_time


def _judge(
    command: Command, progress: Progress, first: Observation, seen: Observation, answers: list[Answer], token: str
) -> Step:
    """Decide whether to give the order, to wait or to fail, once all living nodes have answered."""
    record, here = seen.record, {answer.node for answer in answers}
    absent = [rank for rank, member in enumerate(seen.roster.members) if member.node not in here]
    known = _find_known(first, answers)
    if not known or (len(absent) == len(seen.roster.members) and any(it.predecessor == record.job_id for it in known)):
        return fail(progress, "all nodes of the job are gone, and those under its id may belong to the next one")
    if command.kind == STOP:
        missing = tuple(absent) if record.phase in ACTIVE else record.missing
        stopped = record._replace(phase=FAILED, cause=STOPPED_BY_OPERATOR, missing=missing, root_cause=None)
        progress = progress._replace(warning=describe_discard(answers))
        return wait(progress, "the workers must stop", with_signal(with_order(stopped, Order(STOP)), seen, answers))
    if command.kind == DRAIN:
        targets = {it.node: it for it in (*progress.targets, *known) if command.names(it.label)}
        progress = progress._replace(targets=tuple(targets.values()))
        if not targets:
            return fail(progress, f"the job has no node on {command.host}; it has {list_labels(known)}")
    if not is_calm(record) or not seen.roster.members:
        return wait(progress, "the job is between two rounds")
    if absent:
        return wait(progress, f"the job has lost {list_sorted(seen.roster.members[rank].label for rank in absent)}")
    if command.kind == DRAIN:
        return order_drain(command, progress, first, seen, answers, token)
    call = roll_call(seen.roster.members, seen.living, {})
    ended = with_order(rules_of(seen.roster).reserve_places(interrupted(record), call), Order(RESTART))
    progress = progress._replace(ends_round=record.round, warning=describe_discard(find_members(seen.roster, answers)))
    return wait(progress, "the workers must stop", with_signal(ended, seen, answers))


def _can_save_later(members: Sequence[Answer]) -> bool:
    return any(it.has_any and it.has_handler and not it.can_save for it in list_holdings(members))


def _find_known(first: Observation, answers: Sequence[Answer]) -> list[Answer]:
    """Return the agents that were there when the command began. In a container, a new one may have the same pid."""
    members = {member.node for member in first.roster.members}
    standbys = set(map(process_of, first.living)) - {process_of(it.rendezvous_id) for it in first.roster.members}
    return [it for it in answers if it.node in members or process_of(it.rendezvous_id) in standbys]


def _describe_pending_order(command: Command, progress: Progress, seen: Observation) -> str:
    """Say what this command's order waits for. Return "" if the record has none that living nodes have yet to obey."""
    record = seen.record
    if command.kind == RESTART and progress.ends_round == record.round and Order(RESTART) in record.orders:
        return "the workers must stop, and the next round must form"
    living = set(map(process_of, seen.living))
    is_pending = any(record.is_drained(it.node) and process_of(it.rendezvous_id) in living for it in find_due(progress))
    step_first = "the workers must finish their step, and " if progress.keeps_state else ""
    return f"{step_first}{command.host} must leave" if is_pending else ""


def _await_stop(progress: Progress, seen: Observation) -> Step:
    since = seen.now if progress.stopped_at is None else progress.stopped_at
    progress, missing = progress._replace(stopped_at=since), find_missing(seen.record, seen.roster)
    names = list_sorted(it.label for it in seen.roster.members if it.ticket not in seen.stopped and it not in missing)
    if not names and seen.is_closed:
        return Step(Verdict.DONE, f"the job is stopped, in round {seen.record.round}", progress)
    awaited = f"the workers on {names} must stop" if names else "a node must close the run"
    if seen.now - since > longest_stop_s(seen.roster) + STOP_MARGIN_S + ANSWER_S:
        return fail(progress, f"the job is marked as stopped, but no confirmation has come from {names or 'any node'}")
    return wait(progress, awaited)
