"""Puts the files of many agents together into the history of each job.

The clocks of the hosts may differ. But all members of a round learn of it at the same moment, so each agent's uptime
is aligned with that of the others at the first round that they share.

An agent that starts after a job's outcome belongs to the next launch, unless it exits with 0 as not needed. To tell
that on a host which was not in the job, the hosts' clocks must agree.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import groupby, pairwise
from statistics import median_low
from typing import Literal, NamedTuple

from rallypoint.agent.history.files import AgentFile, Line
from rallypoint.model.agent.job import FAILED, SUCCEEDED
from rallypoint.model.agent.job.fates import add_up_failures
from rallypoint.model.agent.job.history import STOPPED, UNKNOWN, find_alive_interval_s
from rallypoint.model.agent.job.messages import JOB_IS_STOPPED
from rallypoint.model.agent.job.progress import ADVANCING, PACES, STANDSTILL, UNWATCHED
from rallypoint.model.agent.job.roster import HostFailure
from rallypoint.model.agent.job.time_lost import Interruption, TimeLost
from rallypoint.model.core.labels import Label

CLOCK_TOLERANCE_S = 60.0  # A killed agent also counts as gone when its next line "alive" is this late.
WRITE_DELAY_S = 5.0
RUNNING, EXITED, SILENT = "running", "exited", "silent"
Kind = Literal["launch", "training", "unseen", "standstill", "stalled", "starting", "unknown"]


class Period(NamedTuple):
    """What a job did for some time.

    In an "unseen" period, workers ran but no training was observed. No file covers an "unknown" period.
    In a "standstill", the collectives did not advance. It becomes "stalled" if a fault then ends the round.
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
    last_progress: float | None = None
    is_silent: bool = False
    """Whether its file has ended without an exit."""

    @property
    def is_gone(self) -> bool:
        return self.has_exited or self.is_silent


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
    watched_until: float = 0.0
    """The last progress that a member has seen before the stall. An agent takes no samples while it regroups."""
    lost: Interruption | None = None
    """The interruption that this round has ended."""
    has_new_store: bool = False
    """Whether the store has lost the round before, so that nobody has named the nodes that are lost."""
    paces: dict[str, list[tuple[float, str]]] = field(default_factory=dict)
    """When the pace of each member's workers has changed, and to what."""
    periods: list[Period] = field(default_factory=list)
    """The periods from the start of this round to the start of the next."""


@dataclass
class Job:
    """The history of one job. All times are Unix times, by the clock of a member of the first round."""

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
    is_stopped: bool = False

    @property
    def ending(self) -> str:
        """One of ``ENDINGS``, or "" while the job runs."""
        if self.state == RUNNING:
            return ""
        return STOPPED if self.is_stopped else FAILED if self.has_launch_failed else self.outcome or UNKNOWN

    @property
    def has_launch_failed(self) -> bool:
        return self.state == EXITED and not self.rounds and all(node.error for node in self.nodes.values())

    @property
    def last_progress(self) -> float | None:
        """The time of the workers' last progress.

        It is None if the workers may have made progress that no hook has seen.
        """
        for round in reversed(self.rounds):
            times = [self.nodes[agent].last_progress for agent in round.ranks]
            if known := list(filter(None, [*times, round.stalled_at if round.is_stall_seen else None])):
                return min(self.ended, max(known))
            if round.training_at is not None:
                break
        return None

    @property
    def stands_still(self) -> bool:
        return self.periods[-1].kind == "standstill" and self.state != SUCCEEDED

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


@dataclass
class _Launch:
    """The files of one job. Each time is by the clock of the host that has written it."""

    files: list[AgentFile] = field(default_factory=list)
    began: float = math.inf
    alive_until: float = -math.inf
    ends: dict[str, float] = field(default_factory=dict)
    """When each host has learned the outcome."""
    has_succeeded: bool = False

    def add(self, file: AgentFile) -> None:
        self.files.append(file)
        (first, last), line = _find_span(file), file.lines[-1]
        last += 0.0 if line.event == "exit" else find_alive_interval_s(line.uptime_s)
        self.began, self.alive_until = min(self.began, first), max(self.alive_until, last)
        for line in file.lines:
            if line.event == "end":
                self.ends.setdefault(file.host, line.wall_time)
                self.has_succeeded |= line.fields["outcome"] == SUCCEEDED

    def measure_gap_s(self, file: AgentFile) -> float:
        """Return the time between this job and an agent that names no job. It is infinite if that is no part of it."""
        (first, last), events = _find_span(file), {line.event: line.fields for line in file.lines}
        has_failed = bool(events.get("exit", {}).get("error"))
        was_not_needed = "exit" in events and not has_failed and "round" not in events
        ended = self.ends.get(file.host) or max(self.ends.values(), default=math.inf)
        if self.has_succeeded and has_failed and file.host not in self.ends and last > ended:
            ended -= CLOCK_TOLERANCE_S  # Its clock may be behind.
        is_later = (first > ended or ("refused" in events and self.has_succeeded)) and not was_not_needed
        if is_later or (has_failed and last < self.began):
            return math.inf
        return max(self.began, first) - min(self.alive_until, last)


def find_jobs(files: Iterable[AgentFile], now: float) -> list[Job]:
    """Return the jobs in the order in which they began. A standby belongs to the job that ran under its run id."""
    named: dict[tuple[str, str], list[AgentFile]] = defaultdict(list)
    jobless: list[AgentFile] = []
    for file in files:
        for job_id, part in _split_by_job(file):
            (named[file.run_id, job_id] if job_id else jobless).append(part)
    launches: dict[tuple[str, str], _Launch] = defaultdict(_Launch)
    for key, parts in named.items():
        for part in _without_outlived_ends(parts):
            launches[key].add(part)
    for file in sorted(jobless, key=lambda file: file.lines[0].wall_time):
        gaps = {key: launch.measure_gap_s(file) for key, launch in launches.items() if key[0] == file.run_id}
        near = (key for key, gap_s in gaps.items() if gap_s <= CLOCK_TOLERANCE_S)
        launches[min(near, key=gaps.__getitem__, default=(file.run_id, file.agent))].add(file)
    return sorted((_build_job(*key, it.files, now) for key, it in launches.items()), key=lambda job: job.began)


def _without_outlived_ends(files: Sequence[AgentFile]) -> Iterator[AgentFile]:
    """Yield the files without the "end" lines of rounds that another round has followed.

    If an outcome is lost with the store, the nodes that have missed it can go on with the job in a later round.
    """
    numbers = sorted({line.fields["round"] for file in files for line in file.lines if line.event == "round"})
    for file in files:
        if lines := [it for it in file.lines if it.event != "end" or it.fields.get("round") not in numbers[:-1]]:
            yield replace(file, lines=lines)


def _find_span(file: AgentFile) -> tuple[float, float]:
    times = [line.wall_time for line in file.lines]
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
    _note_silent_nodes(files, nodes, rounds, now)
    for before, round in pairwise(rounds):
        if round.has_new_store and not round.failures:
            round.failures = _find_lost_nodes(
                (nodes[it] for it in before.ranks if it not in round.ranks), round.started
            )
    writers = [nodes[file.agent] for file in files]
    state, summary = RUNNING, ""
    failures: tuple[HostFailure, ...] = ()
    if ends:
        ended = min(moment for moment, _ in ends)
        end = max((fields for _, fields in ends), key=lambda it: (it["is_member"], len(it["failures"])))
        state, summary, failures = end["outcome"], end["summary"], _read_failures(end["failures"])
    elif all(node.is_gone for node in writers):
        state = EXITED if all(node.has_exited for node in writers) else SILENT
        members = [nodes[agent] for round in rounds[-1:] for agent in round.ranks]
        failures = _find_lost_nodes((it for it in members if _is_overdue(it, ended)), ended)
    # A line without the field tells of a stop only in words.
    is_stopped = any(it.get("is_stopped", it["summary"].startswith(JOB_IS_STOPPED)) is True for _, it in ends)
    ended = max(ended, began, *(round.started for round in rounds))
    _divide_into_periods(rounds, nodes, ended)
    return Job(run_id, job_id, began, ended, state, summary, failures, rounds, nodes, is_stopped)


def _note_silent_nodes(files: Sequence[AgentFile], nodes: dict[str, Node], rounds: Sequence[Round], now: float) -> None:
    """Mark the nodes as silent that have not exited, and whose next line is overdue.

    The clocks of members are aligned, so the lines of the others show sooner than ``now`` that one is overdue.
    """
    members = {agent for round in rounds for agent in round.ranks}
    latest = max((nodes[agent].last_sign or 0.0 for agent in members), default=0.0)
    for file in files:
        node = nodes[file.agent]
        is_old = now >= _find_span(file)[1] + node.alive_interval_s + CLOCK_TOLERANCE_S
        node.is_silent = not node.has_exited and (is_old or (file.agent in members and _is_overdue(node, latest)))


def _is_overdue(node: Node, moment: float) -> bool:
    return moment > (node.last_sign or math.inf) + node.alive_interval_s + WRITE_DELAY_S


def _find_lost_nodes(absent: Iterable[Node], moment: float) -> tuple[HostFailure, ...]:
    lost = (node for node in absent if not node.has_exited and (node.last_sign or math.inf) < moment)
    return tuple(HostFailure(node.host, "lost", node=node.host) for node in lost)


def _read_node(file: AgentFile, offset: float) -> Node:
    by_event = {line.event: line.fields for line in file.lines}
    uptimes = [line.uptime_s for line in file.lines]
    progress_s = file.lines[-1].progress_s
    return Node(
        file.host,
        Label(file.host, str(by_event.get("start", {}).get("pid", ""))).encode(),
        offset + min(uptimes),
        offset + max(uptimes),
        find_alive_interval_s(max(uptimes)),
        has_exited="exit" in by_event,
        error=by_event.get("exit", {}).get("error"),
        last_progress=None if progress_s is None else offset + progress_s,
    )


def _read_failures(failures: Iterable[dict[str, str]]) -> tuple[HostFailure, ...]:
    return tuple(HostFailure(it["host"], it["kind"], node=it["node"]) for it in failures)


def _read_rounds(files: Sequence[AgentFile], offsets: dict[str, float], nodes: dict[str, Node]) -> list[Round]:
    """Return the rounds in the order of their starts, and add the members that have no file to ``nodes``."""
    rounds: dict[str, Round] = {}
    for file in files:
        round = None
        for line in file.lines:
            event, uptime_s, _, fields = line
            moment = offsets[file.agent] + uptime_s
            if event == "round":
                causes, failures = tuple(fields["causes"]), _read_failures(fields["failures"])
                round = Round(fields["round"], moment, fields["nodes"], fields["restarts"], causes, failures)
                round = rounds.setdefault(fields["round_id"], round)
                round.ranks[file.agent] = fields["rank"]
                round.has_new_store |= fields.get("has_new_store") is True
                for rank, member in enumerate(fields["members"] or ()):
                    round.ranks[member["agent"]] = rank
                    nodes.setdefault(member["agent"], Node(member["host"], member["node"]))
            elif event == "training" and round is not None:
                _note_training(round, moment, fields["is_seen"], fields["lost"])
            elif event == "stall" and round is not None:
                _note_stall(round, moment, fields["is_seen"])
                if line.progress_s is not None:
                    round.watched_until = max(round.watched_until, offsets[file.agent] + line.progress_s)
            elif event in PACES and round is not None:
                paces = round.paces.setdefault(file.agent, [])
                paces.append((max(moment, paces[-1][0]) if paces else moment, event))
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
        if round.is_training_seen and not round.is_stall_seen and 0 < round.watched_until < (round.stalled_at or 0):
            marks.append(("unseen", round.watched_until))
        marks += _find_stop(round, following, nodes)
        end, moment = ended if following is None else following.started, round.started
        for (kind, _), (_, until) in pairwise([*marks, (start, end)]):
            begin, moment = moment, min(end, max(moment, until))
            if moment > begin:
                round.periods += _cut_out_standstills(Period(kind, begin, moment), round, nodes)
        if round.training_at is not None:
            if round.lost is None and stalled_s:
                starting_s = max(0.0, round.training_at - round.started) if round.is_training_seen else None
                round.lost = Interruption(None, stalled_s, starting_s)
            stalled_s = 0.0
        lost_kinds = ("stalled", "starting") if round.training_at is None else ("stalled",)
        stalled_s += sum(it.end - it.start for it in round.periods if it.kind in lost_kinds)
        has_run, has_seen_training = True, has_seen_training or round.is_training_seen


def _cut_out_standstills(period: Period, round: Round, nodes: dict[str, Node]) -> Iterator[Period]:
    kind, moment, end = period
    for first, last in _find_standstills(round, nodes) if kind in ("training", "unseen") else ():
        since, until = max(first, moment), min(last, end)
        if since < until:
            if moment < since:
                yield Period(kind, moment, since)
            yield Period("standstill", since, until)
            moment = until
    if moment < end:
        yield Period(kind, moment, end)


def _find_standstills(round: Round, nodes: dict[str, Node]) -> Iterator[tuple[float, float]]:
    """Yield the spans in which a member stood still and none advanced, as one does in a long phase of its own."""
    changes: list[tuple[float, str, str]] = []
    for agent, paces in round.paces.items():
        node, before = nodes[agent], UNWATCHED
        for moment, pace in paces:
            changes.append((moment, before, pace))
            before = pace
        if before == ADVANCING and node.is_gone:
            changes.append((max(paces[-1][0], node.last_progress or 0.0), before, UNWATCHED))
    counts: Counter[str] = Counter()
    since = math.inf
    for moment, before, pace in sorted(changes, key=lambda change: change[0]):
        counts[before] -= 1
        counts[pace] += 1
        if counts[STANDSTILL] and not counts[ADVANCING]:
            since = min(since, moment)
        elif since < math.inf:
            yield since, moment
            since = math.inf
    yield since, math.inf


def _find_stop(round: Round, following: Round | None, nodes: dict[str, Node]) -> list[tuple[Kind, float]]:
    """Return the beginnings of the periods that follow the round's training."""
    members = [node for node in map(nodes.__getitem__, round.ranks) if node.last_sign is not None]
    last_sign = max(node.last_sign or 0.0 for node in members)
    if following is None and round.stalled_at is not None:
        return [("stalled", round.stalled_at)]
    if following is None:  # A standby can outlive all members.
        return [("unknown", last_sign)] if all(node.is_gone for node in members) else []
    if following.number > round.number + 1:  # The files of the rounds between are in other folders.
        return [("unknown", round.stalled_at or last_sign)]
    if round.stalled_at is not None:
        return [("stalled", round.stalled_at)]
    if last_sign >= following.started:  # A member has lived on, so this round has never trained.
        return []
    dead_by = max((node.last_sign or 0.0) + (0 if node.has_exited else node.alive_interval_s) for node in members)
    arrival = min(nodes[agent].first_sign or following.started for agent in following.ranks)
    return [("unknown", last_sign), ("stalled", min(dead_by, arrival) if arrival > last_sign else dead_by)]
