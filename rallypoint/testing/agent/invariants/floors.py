"""How often a campaign has to check each invariant, and fixed jobs for the situations that random ones rarely reach."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from rallypoint.testing.agent.invariants.catalog import POLICIES
from rallypoint.testing.agent.invariants.promises.any_rendezvous import INVARIANTS
from rallypoint.testing.agent.simulation.cluster import C10D, ETCD3
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec
from rallypoint.testing.invariants.definition import Tally
from rallypoint.testing.schedule import Finish, Schedule, Settle, Start, Step, Wait

JOBS_PER_SITUATION = 30
"""An invariant without a fixed job has to be checked once for so many jobs, and one with a fixed job once in all."""


class FixedJob(NamedTuple):
    """What happens to a job once its two nodes A and B train."""

    invariants: tuple[str, ...]
    steps: tuple[Step, ...]
    min_nodes: int = 1
    conf: Mapping[str, str] = {}
    node_b: NodeSpec = NodeSpec()
    backends: tuple[str, ...] = (C10D, ETCD3)

    def schedule(self, backend: str) -> Schedule:
        conf = {"last_call_timeout": "1", "outage_timeout": "15", **self.conf}
        start = Start("A"), Start("B", self.node_b), Settle(), Wait(3)
        return Schedule(JobSpec(backend, self.min_nodes, 2, 2, conf, seed=1), (*start, *self.steps))


def _three_returns(kind: FaultKind) -> Iterator[Step]:
    for old, new in ("BC", "CD", "DE"):
        yield from (Fault(kind, old), Wait(3), Start(new, NodeSpec(host=old)), Settle())


_STANDBY = Start("S"), Wait(4)
_FAILURE = Fault(FaultKind.FAIL_WORKER, "B"), Settle()
MEMBERS_BEHIND_FIREWALL = FixedJob(
    (),
    (*_STANDBY, Fault(FaultKind.REJECT, "A", 19), Fault(FaultKind.REJECT, "B", 19)),
    conf={"outage_timeout": "40"},
    backends=(ETCD3,),
)
FIXED_JOBS = (
    MEMBERS_BEHIND_FIREWALL,
    FixedJob(("RepeatedFailureYields",), (*_STANDBY, *_FAILURE, Wait(3), *_FAILURE)),
    FixedJob(("FailureCauseIsTrue", "UnitsWhole"), 3 * _FAILURE, 2, {"node_unit": "2"}),
    FixedJob(("WaitingNodeObeysSignal",), (*_STANDBY, Fault(FaultKind.TERMINATE, "S"), Wait(3))),
    FixedJob(("RepeatedLossUsesARestart",), tuple(_three_returns(FaultKind.KILL))),
    FixedJob(("LeavingNodeStopsFirst",), tuple(_three_returns(FaultKind.TERMINATE))),
    FixedJob(
        ("HangIsNoticed", "HangIsAwaited", "HungWorkerIsKilled", "HangUsesARestart"),
        (Fault(FaultKind.HANG_WORKER, "B", 19),),
        conf={"hang_timeout": "5"},
    ),
    FixedJob(
        ("HeartbeatIsAwaited", "SilentMemberIsDropped", "OutagesAreLogged"),
        (Fault(FaultKind.CUT_STORE, "B", 25),),
    ),
    FixedJob(
        ("HistoryIsTrue",),
        (Fault(FaultKind.HANG_WORKER, "B", 90), Wait(40), Fault(FaultKind.KILL, "A"), Fault(FaultKind.KILL, "B")),
    ),
    FixedJob(("GracePeriodIsKept",), (Fault(FaultKind.POWER_OFF, "B"), Wait(80)), 2, {"outage_timeout": "120"}),
    FixedJob(("OutageStopsWorkers",), (Fault(FaultKind.CUT_STORE, "B", 35),), 2),
    FixedJob(("OutageIsRiddenOut",), (Fault(FaultKind.STORE_PAUSE, seconds=19),)),
    FixedJob(("LastingFaultsBlockNobody", "CutOffWorkersStop"), (Fault(FaultKind.BLOCK, "B", 150),)),
    FixedJob(
        ("FatalExitFailsTheJob",), (Fault(FaultKind.FAIL_WORKER, "B", exit_code=42),), conf={"fatal_exit_codes": "42"}
    ),
    FixedJob(("HealthIsChecked",), (Fault(FaultKind.FAIL_HEALTH, "B"), *_FAILURE), conf={"health_command": "true"}),
    FixedJob(("MisfitStaysOut",), 2 * (Fault(FaultKind.MISFIT, "B"), Wait(16))),
    FixedJob(
        ("NewcomerAwaitsSave",), (Fault(FaultKind.TERMINATE, "B"), Wait(34), Fault(FaultKind.SAVE, "A", 9), Start("C"))
    ),
    FixedJob(
        ("StopCutsNothingShort", "NoChildOutlivesRound", "NoSignalIsRepeated"),
        (Fault(FaultKind.FAIL_WORKER, "A"),),
        node_b=NodeSpec(4, stop_s=5, habits="handler,clean-up,busy child,idle child"),
    ),
    FixedJob(("HostEndsTheJob",), (Fault(FaultKind.TERMINATE, "A"), Wait(10)), backends=(C10D,)),
    FixedJob(("LateNodeExits", "KeysExpire"), (Finish(), Settle(), Start("L"), Wait(3)), backends=(ETCD3,)),
)


def fixed_schedules(backend: str) -> list[Schedule]:
    return [job.schedule(backend) for job in FIXED_JOBS if backend in job.backends]


def find_shortfalls(tally: Tally, backend: str, jobs: int) -> Iterator[str]:
    """Name each invariant that a campaign on this backend has checked too rarely, and what has excused it."""
    floors = dict.fromkeys([*INVARIANTS, *POLICIES], jobs // JOBS_PER_SITUATION)
    floors |= {name: int(backend in job.backends) for job in FIXED_JOBS for name in job.invariants}
    for name, floor in floors.items():
        if tally.checked(name) < floor:
            excused = "".join(f", {count} excused by {reason}" for reason, count in tally.excused(name).items())
            yield f"{name} has checked {tally.checked(name)} situations instead of {floor}{excused}"
