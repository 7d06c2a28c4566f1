"""Has TLC validate the traces of whole jobs against ``Job.tla``. ``JobTrace`` and ``JobStepTrace`` say how."""

from __future__ import annotations

import shutil
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from rallypoint.model.agent.job import node, planning
from rallypoint.model.agent.job.events import (
    FORMAT,
    KINDS,
    Began,
    Decided,
    Event,
    Opened,
    Planned,
    Sent,
    Started,
    Stepped,
    Written,
)
from rallypoint.model.agent.job.machine import recording
from rallypoint.model.agent.job.record import Record, RollCall
from rallypoint.model.agent.job.rules import Rules
from rallypoint.model.core.codec import decode
from rallypoint.model.core.node_ids import natural_key
from rallypoint.model.errors import BrokenDocumentError, UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.tla import find_file
from rallypoint.tla.tools import tlc
from rallypoint.tla.tools.agent.trace_steps import CONSTANTS, NodeStep, StepObserver
from rallypoint.tla.tools.agent.twin_job import tla_record
from rallypoint.tla.tools.output import TlcResult
from rallypoint.tla.tools.values import canonical, show

MAX_PLAN_NODES = 8  # TLC evaluates a plan in a time that grows with a high power of this number.
_NO_CALL = RollCall((), (), (), (), (), 0)
_PROBLEMS = {
    "decision": "Job.tla decides otherwise on what this node had observed",
    "plan": "Job.tla makes another plan from what this coordinator had read",
    "write": "two different writes have replaced the same record",
    "start": "no plan that was sent to the store gave this node these ranks",
}


class AgentTrace(NamedTuple):
    """The events of one agent, each with the number of its line. ``name`` says where they come from."""

    name: str
    opened: Opened
    events: tuple[tuple[int, Event], ...]


@dataclass(frozen=True)
class Validation:
    """The result for all jobs together."""

    verdict: str
    checked: Counter[str]
    """How many events of each kind were checked."""
    outside: int = 0
    """How many plans were not checked, because they are too large or concern what ``Job.tla`` leaves out."""
    problems: tuple[str, ...] = ()

    @property
    def size(self) -> str:
        counts = ", ".join(f"{self.checked[kind]:,} {kind}s" for kind in ("step", *_PROBLEMS))
        return (
            f"{counts}; {self.checked['mixed step']:,} steps and {self.outside:,} plans are outside the specification"
        )


def parse_trace(name: str, text: bytes) -> AgentTrace:
    """Read the trace of one agent. Blank lines and a truncated last line are skipped. Raises UnusableError."""
    todo = "name a folder that RALLYPOINT_TRACE made (spec/TRACE_FORMAT.md)"
    events = []
    for number, line in enumerate(text.removeprefix(b"\xef\xbb\xbf").split(b"\n")[:-1], 1):
        kind, _, encoded = line.partition(b" ")
        try:
            if line.strip():
                events.append((number, decode(KINDS[kind.decode()], encoded)))
        except (KeyError, UnicodeError, BrokenDocumentError):
            raise UnusableError("not an event of a job", f"{name}, line {number}", todo) from None
    opened = events[0][1] if events else None
    if not isinstance(opened, Opened) or opened.format != FORMAT:
        raise UnusableError(f"not the trace of a job in format {FORMAT}", name, todo)
    return AgentTrace(name, opened, tuple(events[1:]))


def read_jobs(folder: Path) -> list[list[AgentTrace]]:
    """Return the agents' traces in a directory of RALLYPOINT_TRACE, grouped by run id. Raises UnusableError."""
    jobs: dict[str, list[AgentTrace]] = defaultdict(list)
    for path in sorted(folder.glob("jobs/*.trace")):
        try:
            trace = parse_trace(str(path), path.read_bytes())
        except OSError as error:
            raise UnusableError(f"cannot read a trace ({error.strerror})", str(path), "make it readable") from None
        jobs[trace.opened.run_id].append(trace)
    return list(jobs.values())


def validate_jobs(jobs: Sequence[Sequence[AgentTrace]], timeout_s: float = 600.0) -> Validation:
    """Validate these jobs together. Each needs the traces of all its agents."""
    places: dict[str, tuple[str, str]] = {}  # Equal events of different jobs are checked once.
    checked: Counter[str] = Counter()
    outside = 0
    for traces in jobs:
        for place, event in _claims(traces):
            if event is None:
                outside += 1
            else:
                checked[str(event["kind"])] += 1
                places.setdefault(show(canonical(event)), (place, str(event["kind"])))
    if not checked["start"]:
        return Validation(NOT_CHECKED, checked, outside, ("no node has started workers",))
    steps: dict[NodeStep, str] = {}
    differences = [problem for traces in jobs for trace in traces if (problem := _replay(trace, steps, checked))]
    try:
        problems = (*_validate_events(places, timeout_s), *differences, *_validate_steps(steps, timeout_s))
    except _TlcFailedError as error:
        return Validation(HARNESS_FAILED, checked, outside, (str(error),))
    return Validation(VIOLATED if problems else HOLDS, checked, outside, problems)


class _TlcFailedError(Exception):
    pass


def _run_tlc(module: str, cfg: str, values: Iterable[str], timeout_s: float) -> TlcResult:
    """Run the module with these values as the sequence ``Recording``."""
    with tempfile.TemporaryDirectory(prefix="rallypoint-job-trace-") as folder:
        for name in ("Job", module):
            shutil.copy(find_file(f"{name}.tla"), folder)
        lines = ",\n".join(values)
        text = f"---- MODULE Recorded ----\nEXTENDS {module}\nRecording == <<\n{lines}>>\n====\n"
        (Path(folder) / "Recorded.tla").write_text(text, encoding="utf-8")
        result = tlc.run(tlc.Job(Path(folder), "Recorded", cfg, timeout_s=timeout_s, coverage=False))
    if result.verdict != HOLDS:
        raise _TlcFailedError(result.reason or f"TLC: {result.verdict}")
    return result


def _validate_events(places: Mapping[str, tuple[str, str]], timeout_s: float) -> list[str]:
    result = _run_tlc("JobTrace", "INIT Init\nNEXT Next\nCONSTANT Events <- Recording\n", places, timeout_s)
    if result.states != len(places) + 1:
        raise _TlcFailedError("TLC has not reached the last event")
    in_order = list(places.values())
    wrong = (in_order[int(line.split()[1]) - 1] for line in result.printed if line.startswith("wrong "))
    return [f"{place}: {_PROBLEMS[kind]}" for place, kind in wrong]


def _validate_steps(places: Mapping[NodeStep, str], timeout_s: float) -> list[str]:
    if not places:
        return []
    constants = "".join(f"CONSTANT {name} = {value}\n" for name, value in CONSTANTS.items())
    cfg = f"INIT StepInit\nNEXT StepNext\nCONSTANT Steps <- Recording\n{constants}"
    printed = set(_run_tlc("JobStepTrace", cfg, (show(canonical(step.to_tla())) for step in places), timeout_s).printed)
    wrong = (step for number, step in enumerate(places, 1) if f"right {number}" not in printed)
    return [f"{places[step]}: on what this node had read, Job.tla has no step {step}" for step in wrong]


def _replay(trace: AgentTrace, places: dict[NodeStep, str], checked: Counter[str]) -> str:
    """Add the steps to ``places``, and return the first difference.

    The machine of another release may decide otherwise. Its steps count up to the first difference, which is no fault.
    """
    began = next((event for _, event in trace.events if isinstance(event, Began)), None)
    if began is None:
        return ""
    observer, lines = StepObserver(), [(number, event) for number, event in trace.events if isinstance(event, Stepped)]
    try:
        for number, event, ready in recording.replay(began, lines):
            steps = [step for step in observer.describe(event, ready) if step.is_specified]
            checked["step" if steps else "mixed step"] += 1
            for step in steps:
                places.setdefault(step, f"{trace.name}, line {number}")
    except recording.ReplayError as error:
        return f"{trace.name}, {error}" if began.version == recording.VERSION else ""
    return ""


def count_versions(events: Sequence[Event]) -> tuple[Counter[Record], Counter[Record]]:
    """Count for each value of the record how often it was sent, and how many different values have replaced it.

    A store also confirms a write whose value it holds already. So a value that was sent in place of several others
    says nothing about which of them it has replaced.

    An operator's commands leave no trace. So their inquiries are left out, and an order counts as sent.
    """
    events = [type(it)(*map(_without_inquiry, it)) for it in events if isinstance(it, Sent | Written)]
    sent = [event for event in events if isinstance(event, Sent)]
    origins = Counter(event.after for event in set(sent))
    written = {event for event in events if isinstance(event, Written) and origins[event.after] <= 1}
    ordered = Counter({event.before for event in sent if event.before.orders})
    return Counter(event.after for event in sent) | ordered, Counter(event.before for event in written)


def _without_inquiry(record: Record) -> Record:
    return record._replace(inquiry="")


def _claims(traces: Sequence[AgentTrace]) -> Iterator[tuple[str, Mapping[str, object] | None]]:
    """Yield each event's location, and the event in the form of ``JobTrace``, or None if it cannot be validated."""
    events = [event for trace in traces for _, event in trace.events]
    times_sent, successors = count_versions(events)
    sent_rounds = {record.round_id for record in times_sent}
    planned: dict[tuple[str, str], set[tuple[int, ...]]] = defaultdict(set)
    for event in events:
        if isinstance(event, Planned) and event.plan.action == planning.START:
            for offer, ranks in zip(event.plan.nodes, event.plan.ranks, strict=False):
                if event.plan.record.round_id in sent_rounds:
                    planned[event.plan.record.round_id, offer.member.node].add(tuple(ranks))
    for trace in traces:
        for number, event in trace.events:
            place = f"{trace.name}, line {number}"
            if isinstance(event, Decided):
                yield place, _decision(trace.opened, event)
            elif isinstance(event, Planned):
                yield place, _plan(trace.opened, event)
            elif isinstance(event, Written) and event.before != Record():  # A store that was lost is empty again.
                before = _without_inquiry(event.before)
                others = set(range(successors[before]))
                yield place, {"kind": "write", "successors": others, "times_sent": times_sent[before]}
            elif isinstance(event, Started):
                yield (
                    place,
                    {"kind": "start", "ranks": tuple(event.ranks), "planned": planned[event.round_id, event.node]},
                )


class _Slots:
    """Numbers the nodes in the order of their first mention, because the specification identifies them by number."""

    def __init__(self, *names: str) -> None:
        self._numbers: dict[str, int] = {}
        for name in names:
            self(name)

    def __call__(self, name: str) -> int:
        return self._numbers.setdefault(name, len(self._numbers))


def _options(opened: Opened) -> dict[str, int]:
    return {"min": opened.min_nodes, "max": opened.max_nodes, "unit": opened.node_unit}


def _decision(opened: Opened, event: Decided) -> Mapping[str, object]:
    me, seen, action = event
    call, record = seen.call or _NO_CALL, seen.record
    # The members come first, so that a member's number is its rank.
    slot = _Slots(*(member.node for member in call.members), *call.waiting)
    first = next((rank for rank, member in enumerate(call.members) if member.node == record.suspect), None)
    culprit = {"node": -1, "certain": False}
    if first is not None:
        finding = Rules(opened.min_nodes, opened.max_nodes, opened.node_unit).find_culprit(call, first)
        culprit = {"node": finding.node, "certain": finding.is_certain}
    conditions = ("broken", "newcomers", "grace_over", "barrier_over", "settling", "saving", "save_overdue")
    observation = {
        **{name: getattr(seen, name) for name in conditions},
        "record": tla_record(record, slot),
        "culprit": culprit,
        "call": {
            **{name: set(getattr(call, name)) for name in ("finished", "withdrawn", "missing", "silent")},
            "members": list(range(len(call.members))),
            "available": call.available,
            "waiting": set(map(slot, call.waiting)),
        },
    }
    done: dict[str, object] = {"kind": node.RESTART if action.kind == node.STAND_DOWN else action.kind}
    if action.kind == node.WRITE:
        done["record"] = tla_record(action.record, slot)
    own_round = record.round if record.round_id == me.round_id else -1
    own = {name: getattr(me, name) for name in ("rank", "serves", "workers", "report", "leaving")}
    return {
        **_options(opened),
        "kind": "decision",
        "max_restarts": 0 if first is None else call.members[first].max_restarts,
        "me": {**own, "node": slot(me.name), "round": own_round, "fatal_exit": me.fatal_exit is not None},
        "seen": observation,
        "action": done,
    }


def _is_specified(event: Planned) -> bool:
    """Return whether the plan can be validated against ``Job.tla``.

    The specification has no explicit node ranks. For a second job or a lost store, a single plan gives it too little
    information.
    """
    record, offers = event.record, event.offers
    is_one_job = all(offer.known.job_id in ("", record.job_id) and not offer.predecessor for offer in offers)
    is_store_whole = all(offer.known.round <= record.round for offer in offers) and bool(event.members) == bool(
        record.round
    )
    is_plain = all(offer.node_rank is None and (record.round or not offer.witnessed_round) for offer in offers)
    is_small = max(len(offers), len(event.members)) <= MAX_PLAN_NODES
    is_conflict = event.plan.action == planning.REFUSE and not event.returning
    return is_one_job and is_store_whole and is_plain and is_small and not is_conflict


def _plan(opened: Opened, event: Planned) -> Mapping[str, object] | None:
    if not _is_specified(event):
        return None
    newcomers_first = sorted(event.offers, key=lambda offer: (not offer.hosts_store, natural_key(offer.member.label)))
    slot = _Slots(*(offer.member.node for offer in newcomers_first))
    members, call, plan = [slot(member.node) for member in event.members], event.call or _NO_CALL, event.plan
    offers = {
        canonical(
            {
                "node": slot(offer.member.node),
                "round": offer.known.round,
                "last_rank": offer.last_rank or 0,
                "workers_running": offer.workers_running,
            }
        )
        for offer in event.offers
    }
    coordinator = {
        "offers": offers,
        "record": tla_record(event.record, slot),
        "finished": {members[rank] for rank in call.finished},
        "absent": {members[rank] for rank in (*call.missing, *call.withdrawn, *call.finished)},
        "stopped": {members[rank] for rank in event.stopped},
    }
    ordered = [slot(offer.member.node) for offer in plan.nodes]
    return {
        **_options(opened),
        "kind": "plan",
        "returning": [slot(member.node) for member in event.returning],
        "lost_host": slot(event.returning[0].hostname) if event.returning else -1,
        "max_restarts": event.returning[0].max_restarts if event.returning else 0,
        "n": len(offers) + max(len(members), *(1 + (offer.last_rank or 0) for offer in event.offers)),
        "store": {"members": members, "coordinator": coordinator},
        "plan": {"action": plan.action, "record": tla_record(plan.record, slot), "ordered": ordered},
        "ranks": [
            {**ranks._asdict(), "workers": offer.workers} for offer, ranks in zip(plan.nodes, plan.ranks, strict=False)
        ],
    }
