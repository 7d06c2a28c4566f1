"""Steers simulated jobs to what they rarely reach.

A *follow-up* repeats an earlier job up to the request at which a node got to a rare place, and strikes there with one
more fault. It is an ordinary schedule, so it can be saved, shrunk and replayed without the search.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace
from random import Random
from typing import NamedTuple, TypeVar

from rallypoint.testing.agent.moves import AIMED_FAULTS, INSTANT_FAULTS, SECONDS
from rallypoint.testing.agent.run import JobRun
from rallypoint.testing.agent.simulation.cluster import SimulatedCluster
from rallypoint.testing.agent.simulation.probes import PAIRS, Visit, install_probes
from rallypoint.testing.agent.simulation.program import Program
from rallypoint.testing.cluster import Fault, FaultKind
from rallypoint.testing.coverage import Coverage, Target
from rallypoint.testing.schedule import Schedule, Step

_T = TypeVar("_T")
MAX_EARLIER_FAULTS = 4
MAX_REPEATED_S = 60
"""A follow-up has to play all that came before its fault, so it aims only at steps that begin within this time."""
CAUSES = {
    "Aborted": {FaultKind.TERMINATE: 1},
    "Failed": {FaultKind.LOSE_REPLY: 2, FaultKind.REJECT: 1, FaultKind.STORE_RESTART: 1},
}
"""The faults that lead to an event of the agent's machine."""
ANY_FAULT = {**dict.fromkeys(AIMED_FAULTS, 1), FaultKind.LOSE_REPLY: 3, FaultKind.PAUSE: 3, FaultKind.TERMINATE: 3}


class Moment(NamedTuple):
    """The nth request of a node from the beginning of a schedule's last step."""

    schedule: Schedule
    node: str
    request: int


class SearchedRun(JobRun):
    """A job that can tell in which step a request was sent."""

    def __init__(self, cluster: SimulatedCluster, *, only: Collection[str] = ()) -> None:
        super().__init__(cluster, only=only)
        self._agents, self._misfits = cluster.agents, cluster.misfits
        self._beginnings: list[tuple[Schedule | None, dict[str, int]]] = []
        """For each step, the schedule that ends with it if a fault may be added, and the requests sent before it."""

    def perform(self, step: Step) -> None:
        requests = {name: len(agent.request_times) for name, agent in self._agents.items()}
        is_early = self.cluster.now <= MAX_REPEATED_S and len(self.history.incidents) <= MAX_EARLIER_FAULTS
        has_misfit = any(not agent.is_dead for _, agent in self._misfits)  # It may take over a job that falls silent.
        may_follow_up = is_early and not (self.history.has_ended or has_misfit)
        super().perform(step)
        self._beginnings.append((self.schedule if may_follow_up else None, requests))

    def find_moment(self, visit: Visit) -> Moment | None:
        """Return the node's first request after this visit."""
        for schedule, requests in reversed(self._beginnings):
            if visit.node in requests and requests[visit.node] <= visit.requests:
                request = 1 + visit.requests - requests[visit.node]
                return None if schedule is None else Moment(schedule, visit.node, request)
        return None


class Search:
    """What the jobs of one batch have reached. Nothing else steers them, so a seed gives the same jobs everywhere."""

    def __init__(self, program: Program, seed: str, faults: Collection[FaultKind]) -> None:
        self._probes = install_probes(program)
        self._random = Random(seed)
        self._faults = frozenset(faults)
        self._moments: dict[Target, Moment] = {}
        self._tries: Counter[Target] = Counter()
        self.coverage = Coverage(Counter(dict.fromkeys(self._probes.targets, 0)))
        self._probes.take_visits()

    def learn(self, run: SearchedRun, *, has_failed: bool) -> None:
        """Take note of the job that has just been played. A follow-up of one that has failed would only fail again."""
        self._faults &= run.cluster.supported_faults
        visits = self._probes.take_visits()
        self.coverage.jobs.update(visits.keys())
        if not has_failed:
            moments = {visit: run.find_moment(visit) for visit in set(visits.values())}
            self._moments |= {target: moment for target, visit in visits.items() if (moment := moments[visit])}

    def draw_follow_up(self) -> Schedule | None:
        """Aim at an error or a signal in a phase that has had none, or at the surroundings of a rare target."""
        jobs, known = self.coverage.jobs, sorted(self._moments)
        pairs = [target for target in known if target.group == PAIRS and target.case not in CAUSES]
        missing = [gap for pair in pairs for event in CAUSES if not jobs[gap := pair._replace(case=event)]]
        if missing and self._random.random() < 0.5:
            gap = self._draw_rare(missing)
            pair = self._random.choice([pair for pair in pairs if pair.place == gap.place])
            return self._add_fault(self._moments[pair], CAUSES[gap.case], delay=0)
        if not known:
            return None
        return self._add_fault(self._moments[self._draw_rare(known)], ANY_FAULT, delay=self._random.randrange(3))

    def _draw_rare(self, targets: Collection[Target]) -> Target:
        target = self._draw({it: 1 / (1 + self.coverage.jobs[it] + self._tries[it]) ** 3 for it in targets})
        self._tries[target] += 1
        return target

    def _add_fault(self, moment: Moment, kinds: Mapping[FaultKind, int], delay: int) -> Schedule | None:
        possible = {kind: kinds[kind] for kind in kinds if kind in self._faults and kind is not FaultKind.CUT_PEER}
        if not possible:
            return None
        kind = self._draw(possible)
        seconds = 0 if kind in INSTANT_FAULTS else self._draw(SECONDS)
        *earlier, last = moment.schedule.steps
        fault = Fault(kind, moment.node, seconds, at_request=moment.request + delay)
        return replace(moment.schedule, steps=(*earlier, fault, last))

    def _draw(self, weights: Mapping[_T, float]) -> _T:
        return self._random.choices(list(weights), list(weights.values()))[0]
