"""Puts the files of many agents together into the history of each job.

The clocks of the hosts may differ. But all members of a round learn of it at the same moment, so each agent's uptime
is aligned with that of the others at the first round that they share.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import groupby, pairwise
from statistics import median_low
from typing import Literal, NamedTuple

from rallypoint.cli.status.files import AgentFile, Line
from rallypoint.model.job.fates import add_up_failures
from rallypoint.model.job.history import find_alive_interval_s
from rallypoint.model.job.record import Label
from rallypoint.model.job.roster import HostFailure
from rallypoint.model.job.time_lost import Interruption, TimeLost

CLOCK_TOLERANCE_S = 60.0
RUNNING, EXITED, SILENT = "running", "exited", "silent"
Kind = Literal["launch", "training", "unseen", "stalled", "starting", "unknown"]


class Period(NamedTuple):
    """What a job did for some time.

    In an "unseen" period, workers ran but no training was observed. No file covers an "unknown" period.
    """

    kind: Kind
    start: float
    end: float


@dataclass
class Node:
    """One start of an agent. It has no times if it appears only in the files of other agents."""

    host: str
    label: str
    """Its name in the log if it shares its host."""
    first_sign: float | None = None
    last_sign: float | None = None
    alive_interval_s: float = 0.0
    has_exited: bool = False
    error: str | None = None


@dataclass
class Round:
    number: int
    started: float
    size: int
    restarts: int
    causes: tuple[str, ...]
    failures: tuple[HostFailure, ...]
    """The failures that have ended the round before."""
    ranks: dict[str, int] = field(default_factory=dict)
    """The ranks of the members that are known, by agent."""
    training_at: float | None = None
    is_training_seen: bool = False
    stalled_at: float | None = None
    is_stall_seen: bool = False
    lost: Interruption | None = None
    """The interruption that this round has ended."""
    periods: list[Period] = field(default_factory=list)
    """The periods from the start of this round to the start of the next."""


@dataclass
class Job:
    """All times are Unix times, by the clock of a member of the first round."""

    run_id: str
    job_id: str
    began: float
    ended: float
    """The time of its outcome, or else of the last sign of one of its agents."""
    state: str
    """Its outcome. Without one, it is RUNNING, EXITED if all agents have, or SILENT if their files just end."""
    summary: str
    final_failures: tuple[HostFailure, ...]
    rounds: list[Round]
    nodes: dict[str, Node]

    @property
    def outcome(self) -> str:
        return "" if self.state in (RUNNING, EXITED, SILENT) else self.state

    @cached_property
    def periods(self) -> list[Period]:
        launch = Period("launch", self.began, self.rounds[0].started if self.rounds else self.ended)
        return [launch, *(period for round in self.rounds for period in round.periods)]

    @property
    def failures(self) -> tuple[HostFailure, ...]:
        return add_up_failures((*(it for round in self.rounds for it in round.failures), *self.final_failures))

    @property
    def unresolved_s(self) -> float:
        """The time since the last training, if the job has stalled and has not trained again."""
        seconds = 0.0
        for round in reversed(self.rounds):
            seconds += sum(end - start for kind, start, end in round.periods if kind == "stalled")
            if round.training_at is not None:
                break
            seconds += sum(end - start for kind, start, end in round.periods if kind == "starting")
        return seconds

    @property
    def time_lost(self) -> TimeLost:
        totals = [round.lost.total for round in self.rounds if round.lost is not None]
        is_complete = all(total.is_complete for total in totals) and all(it.kind != "unknown" for it in self.periods)
        return TimeLost(sum(total.seconds for total in totals) + self.unresolved_s, is_complete)

    def seconds_in(self, *kinds: Kind) -> float:
        return sum(period.end - period.start for period in self.periods if period.kind in kinds)

    @property
    def training_share(self) -> float:
        """The share of the known time in which it has trained. With "unseen" periods, that is an upper bound."""
        known_s = self.ended - self.began - self.seconds_in("unknown")
        return min(1.0, self.seconds_in("training", "unseen") / known_s) if known_s > 0 else 0.0

    @cached_property
    def names(self) -> dict[str, str]:
        """Each agent's name in the log: its host, with its process id if the host had two members at once."""
        shared: set[str] = set()
        for round in self.rounds:
            hosts = sorted(self.nodes[agent].host for agent in round.ranks)
            shared.update(first for first, second in pairwise(hosts) if first == second)
        return {agent: node.label if node.host in shared else node.host for agent, node in self.nodes.items()}


def find_jobs(files: Iterable[AgentFile], now: float) -> list[Job]:
    """Return the jobs in the order in which they began. A standby belongs to the job that ran under its run id."""
    groups: dict[tuple[str, str], list[AgentFile]] = defaultdict(list)
    jobless: list[AgentFile] = []
    for file in files:
        for job_id, part in _split_by_job(file):
            (groups[file.run_id, job_id] if job_id else jobless).append(part)
    spans = {key: _find_span(group) for key, group in groups.items()}
    for file in sorted(jobless, key=lambda file: file.lines[0].wall_time):
        start, end = _find_span([file])
        gaps = {
            key: max(first, start) - min(last, end) for key, (first, last) in spans.items() if key[0] == file.run_id
        }
        key = min(gaps, key=gaps.__getitem__, default=None)
        if key is None or gaps[key] > CLOCK_TOLERANCE_S:
            key = file.run_id, file.agent
            spans[key] = start, end
        groups[key].append(file)
    return sorted((_build_job(*key, group, now) for key, group in groups.items()), key=lambda job: job.began)


def _find_span(files: Sequence[AgentFile]) -> tuple[float, float]:
    times = [line.wall_time for file in files for line in file.lines]
    return min(times), max(times)


def _split_by_job(file: AgentFile) -> Iterator[tuple[str, AgentFile]]:
    """Yield an agent's lines by job id. An agent can outlive its job, for example if the store is lost."""
    named = [line.fields["job"] if line.event in ("round", "end") else "" for line in file.lines]
    job_id, labelled = next(filter(None, named), ""), []
    for name, line in zip(named, file.lines, strict=True):
        job_id = name or job_id
        labelled.append((job_id, line))
    for job_id, pairs in groupby(labelled, key=lambda pair: pair[0]):
        yield job_id, replace(file, lines=[line for _, line in pairs])


def _align_clocks(files: Sequence[AgentFile]) -> dict[str, float]:
    """Return the offset from each agent's uptime to Unix time. An agent that shares no event uses its own clock."""
    shared: dict[tuple[float, str], dict[str, Line]] = defaultdict(dict)
    for file in files:
        for line in file.lines:
            if line.event == "round":
                shared[line.fields["round"], line.fields["round_id"]][file.agent] = line
            elif line.event == "end":
                shared[float("inf"), ""][file.agent] = line
    offsets: dict[str, float] = {}
    moment = 0.0
    for _, lines in sorted(shared.items(), key=lambda item: item[0]):
        aligned = [offsets[agent] + line.uptime_s for agent, line in lines.items() if agent in offsets]
        moment = median_low(aligned) if aligned else max(moment, median_low(it.wall_time for it in lines.values()))
        for agent, line in lines.items():
            offsets.setdefault(agent, moment - line.uptime_s)
    return {file.agent: file.lines[0].wall_time - file.lines[0].uptime_s for file in files} | offsets


def _build_job(run_id: str, job_id: str, files: Sequence[AgentFile], now: float) -> Job:
    offsets = _align_clocks(files)
    nodes = {file.agent: _read_node(file, offsets[file.agent]) for file in files}
    rounds = _read_rounds(files, offsets, nodes)
    began = min(node.first_sign for node in nodes.values() if node.first_sign is not None)
    ended = max(node.last_sign for node in nodes.values() if node.last_sign is not None)
    ends = [(offsets[file.agent] + it.uptime_s, it.fields) for file in files for it in file.lines if it.event == "end"]
    if ends:
        ended = min(moment for moment, _ in ends)
        end = max((fields for _, fields in ends), key=lambda it: (it["is_member"], len(it["failures"])))
        state, summary, failures = end["outcome"], end["summary"], _read_failures(end["failures"])
    else:
        living = [file for file in files if not nodes[file.agent].has_exited]
        is_running = any(
            now < _find_span([file])[1] + nodes[file.agent].alive_interval_s + CLOCK_TOLERANCE_S for file in living
        )
        state, summary, failures = RUNNING if is_running else SILENT if living else EXITED, "", ()
    ended = max(ended, began, *(round.started for round in rounds))
    _divide_into_periods(rounds, nodes, ended)
    return Job(run_id, job_id, began, ended, state, summary, failures, rounds, nodes)


def _read_node(file: AgentFile, offset: float) -> Node:
    by_event = {line.event: line.fields for line in file.lines}
    uptimes = [line.uptime_s for line in file.lines]
    return Node(
        file.host,
        Label(file.host, str(by_event.get("start", {}).get("pid", ""))).encode(),
        offset + min(uptimes),
        offset + max(uptimes),
        find_alive_interval_s(max(uptimes)),
        has_exited="exit" in by_event,
        error=by_event.get("exit", {}).get("error"),
    )


def _read_failures(failures: Iterable[dict[str, str]]) -> tuple[HostFailure, ...]:
    return tuple(HostFailure(it["host"], it["kind"], node=it["node"]) for it in failures)


def _read_rounds(files: Sequence[AgentFile], offsets: dict[str, float], nodes: dict[str, Node]) -> list[Round]:
    """Return the rounds in the order of their starts, and add the members that have no file to ``nodes``."""
    rounds: dict[str, Round] = {}
    for file in files:
        round = None
        for event, uptime_s, _, fields in file.lines:
            moment = offsets[file.agent] + uptime_s
            if event == "round":
                causes, failures = tuple(fields["causes"]), _read_failures(fields["failures"])
                round = Round(fields["round"], moment, fields["nodes"], fields["restarts"], causes, failures)
                round = rounds.setdefault(fields["round_id"], round)
                round.ranks[file.agent] = fields["rank"]
                for rank, member in enumerate(fields["members"] or ()):
                    round.ranks[member["agent"]] = rank
                    nodes.setdefault(member["agent"], Node(member["host"], member["node"]))
            elif event == "training" and round is not None:
                _note_training(round, moment, fields["is_seen"], fields["lost"])
            elif event == "stall" and round is not None:
                _note_stall(round, moment, fields["is_seen"])
    return sorted(rounds.values(), key=lambda round: (round.started, round.number))


def _note_stall(round: Round, moment: float, is_seen: bool) -> None:
    """Record the earliest time at which the round stalled. Observed times take precedence over the others."""
    if round.stalled_at is None or (is_seen, -moment) > (round.is_stall_seen, -round.stalled_at):
        round.stalled_at, round.is_stall_seen = moment, is_seen


def _note_training(round: Round, moment: float, is_seen: bool, lost: dict[str, float] | None) -> None:
    """Record when training began, and the time lost. As in the log, the longest complete measurement counts."""
    if round.training_at is None or (is_seen, moment) > (round.is_training_seen, round.training_at):
        round.training_at, round.is_training_seen = moment, is_seen
    if lost is not None:
        measured = Interruption(*(lost[name] for name in Interruption._fields))
        round.lost = max(measured, round.lost or measured, key=lambda it: (it.total.is_complete, it.total.seconds))


def _divide_into_periods(rounds: Sequence[Round], nodes: dict[str, Node], ended: float) -> None:
    """Fill in each round's periods, and the interruptions that no agent measured because all were replaced."""
    has_run = has_seen_training = False
    stalled_s = 0.0
    for round, following in zip(rounds, [*rounds[1:], None], strict=False):
        start: Kind = "starting" if has_run else "launch"
        if round.training_at is None:
            marks = [(start if has_seen_training else "unseen", round.started)]
        else:
            marks = [(start, round.started), ("training" if round.is_training_seen else "unseen", round.training_at)]
        marks += _find_stop(round, following, nodes)
        end, moment = ended if following is None else following.started, round.started
        for (kind, _), (_, until) in pairwise([*marks, (start, end)]):
            begin, moment = moment, min(end, max(moment, until))
            if moment > begin:
                round.periods.append(Period(kind, begin, moment))
        if round.training_at is not None:
            if round.lost is None and stalled_s:
                starting_s = max(0.0, round.training_at - round.started) if round.is_training_seen else None
                round.lost = Interruption(None, stalled_s, starting_s)
            stalled_s = 0.0
        lost_kinds = ("stalled", "starting") if round.training_at is None else ("stalled",)
        stalled_s += sum(it.end - it.start for it in round.periods if it.kind in lost_kinds)
        has_run, has_seen_training = True, has_seen_training or round.is_training_seen


def _find_stop(round: Round, following: Round | None, nodes: dict[str, Node]) -> list[tuple[Kind, float]]:
    """Return the beginnings of the periods that follow the round's training."""
    members = [node for node in map(nodes.__getitem__, round.ranks) if node.last_sign is not None]
    last_sign = max(node.last_sign or 0.0 for node in members)
    if following is None:
        return [] if round.stalled_at is None else [("stalled", round.stalled_at)]
    if following.number > round.number + 1:  # The files of the rounds between are in other folders.
        return [("unknown", round.stalled_at or last_sign)]
    if round.stalled_at is not None:
        return [("stalled", round.stalled_at)]
    if last_sign >= following.started:  # A member has lived on, so this round has never trained.
        return []
    dead_by = max((node.last_sign or 0.0) + (0 if node.has_exited else node.alive_interval_s) for node in members)
    arrival = min(nodes[agent].first_sign or following.started for agent in following.ranks)
    return [("unknown", last_sign), ("stalled", min(dead_by, arrival) if arrival > last_sign else dead_by)]
