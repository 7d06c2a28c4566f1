"""The moves of a random job. Each performs a few steps that belong together.

``@draws`` says where the arguments of a move come from. A campaign draws them from a seed, and ``JobMachine`` makes
strategies of them, so that each move is also one of its rules.

The timing of a real job is not repeatable, and hypothesis has to repeat its draws. So what a move for real jobs draws
never depends on the state of the job.

Each simulated job has its own mix of these events:

* A node is killed, terminated, paused or blocked, or it loses power or its guard. It fails its health command, has
  other options, or comes after the end. A guard is killed only while its agent can act, as the proofs assume.
* A worker fails, hangs, saves, cleans up, leaves children behind, or is slow.
* The network cuts a node off, rejects its connections, or loses or delays replies. A firewall stalls the workers' own
  connections, and does not reset them.
* The store is slow, paused, full or restarted. One job in four on etcd has an ``EtcdRoute`` with a lasting fault.
* The store is erratic while the nodes start or several changes race. Then one message in ten fails, others are late,
  and notifications lag by up to 2 s. The store may also perform a request after its retry.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import update_wrapper
from typing import Any, NamedTuple, TypeAlias

from rallypoint.testing.agent.invariants.history import FATAL_FAULTS
from rallypoint.testing.agent.invariants.limits import MISFIT_S, PROMPT_EXIT_S, SHUTDOWN_TIMEOUT_S
from rallypoint.testing.agent.random_job import RandomJob
from rallypoint.testing.agent.simulation.sites import request_sites
from rallypoint.testing.cluster import Fault, FaultKind, NodeSpec
from rallypoint.testing.schedule import Finish, Settle, Start, Step, Wait

REAL_WAIT_S = 5
"""No fault and no wait lasts longer on a real cluster."""
WARM_UP_S = 2
"""By then, the workers have done their first collectives, and a leader has read all heartbeats."""
LONGER_THAN_ANY_WAIT_S = 260
PAST_LIFETIME_S = 20
WRITING_FUNCTION = re.compile(r"write|publish|mark_|replace|swap|set_state")
SWAPPING_FUNCTION = re.compile(r"replace|swap")

INSTANT_FAULTS = FATAL_FAULTS | {FaultKind.FAIL_WORKER, FaultKind.KILL_GUARD, FaultKind.RESET, FaultKind.LOSE_REPLY}
STORE_FAULTS = {FaultKind.STORE_SLOW: 1, FaultKind.STORE_PAUSE: 1, FaultKind.STORE_FULL: 1, FaultKind.STORE_RESTART: 1}
LOSSES = {FaultKind.KILL: 1, FaultKind.TERMINATE: 1, FaultKind.KILL_AGENT: 1, FaultKind.POWER_OFF: 1}
AGENT_FAULTS = {
    FaultKind.PAUSE: 1,
    FaultKind.BLOCK: 1,
    FaultKind.ISOLATE: 1,
    FaultKind.CUT_STORE: 1,
    FaultKind.CUT_PEER: 1,
    FaultKind.CUT_INBOUND: 1,
    FaultKind.REJECT: 1,
    FaultKind.REJECT_LIVENESS: 1,
    FaultKind.RESET: 1,
    FaultKind.LOSE_REPLY: 1,
    FaultKind.DELAY_REPLY: 1,
}
DISTURBANCES = {**AGENT_FAULTS, FaultKind.KILL_GUARD: 1, FaultKind.HANG_WORKER: 1}
AIMED_FAULTS = {
    **AGENT_FAULTS,
    **LOSSES,
    **STORE_FAULTS,
    FaultKind.STORE_ERRATIC: 3,
    FaultKind.LOSE_REPLY: 10,
    FaultKind.PAUSE: 10,
}
"""The faults that strike at an exact request."""

EXIT_CODES = {1: 3, 137: 1, 42: 2}
ROUND_CHANGES: Mapping[str, int] = {FaultKind.FAIL_WORKER: 3, FaultKind.KILL: 2, "join": 2, "finish": 1}
RACING_CHANGES = {**ROUND_CHANGES, FaultKind.FAIL_WORKER: 4, FaultKind.KILL: 1, FaultKind.TERMINATE: 2}
RACE_GAPS_S = 0, 0.002, 0.01, 0.03, 0.1, 0.3
NUMBERS = range(24)
"""Chooses among whatever nodes the running job has."""
SECONDS = {1: 5, 4: 3, 7: 2, 8.5: 2, 12: 3, 19: 2, 50: 1}
AFTERWARDS: Mapping[Step, int] = {Settle(): 5, Wait(0): 2, Wait(0.1): 1, Wait(0.5): 1, Wait(3): 1, Wait(12): 1}
SETTLE = Settle()

Source: TypeAlias = Iterable[object] | Callable[[RandomJob], object]
"""Where an argument comes from: options for ``RandomJob.pick``, or a function that draws it."""


def _always(job: RandomJob) -> bool:
    return True


def _runs_simulated(job: RandomJob) -> bool:
    return job.cluster.is_simulated and job.is_running


def _trains(job: RandomJob) -> bool:
    return _runs_simulated(job) and not job.run.history.is_finishing and bool(job.cluster.training_nodes())


def _is_untouched(job: RandomJob) -> bool:
    return _trains(job) and not job.run.history.incidents


def _has_room(job: RandomJob) -> bool:
    return _trains(job) and job.run.history.is_calm() and len(job.cluster.training_nodes()) < job.cluster.job.max_nodes


def _checks_health(job: RandomJob) -> bool:
    return _trains(job) and bool(_members_with_health_command(job))


def members_without_store(job: RandomJob) -> list[str]:
    return [name for name in job.cluster.training_nodes() if name != job.cluster.store_node]


def _members_with_health_command(job: RandomJob) -> list[str]:
    return [name for name in members_without_store(job) if "health_command" in job.run.history.options_of(name)]


class Move(NamedTuple):
    make: Callable[[RandomJob], None]
    weight: int = 1
    is_possible: Callable[[RandomJob], bool] = _always


class MoveFunction:
    """Makes a move. If it is called with the job alone, it draws its other arguments from ``sources``."""

    def __init__(self, function: Callable[..., None], sources: Mapping[str, Source]) -> None:
        update_wrapper(self, function)
        self.function = function
        self.sources = sources

    def __call__(self, job: RandomJob, *arguments: Any, **keywords: Any) -> None:
        if not (arguments or keywords):
            keywords = {name: self.draw_argument(job, name) for name in self.sources}
        self.function(job, *arguments, **keywords)

    def draw_argument(self, job: RandomJob, name: str) -> object:
        source = self.sources[name]
        return source(job) if callable(source) else job.pick(source)


def draws(**sources: Source) -> Callable[[Callable[..., None]], MoveFunction]:
    return lambda function: MoveFunction(function, sources)


def _kind_from(kinds: Mapping[FaultKind, int]) -> Source:
    return lambda job: job.pick_kind(kinds)


def _if_simulated(options: Iterable[object]) -> Source:
    """A real job gets the first option."""
    return lambda job: job.pick(options) if job.cluster.is_simulated else next(iter(options))


def _choose(nodes: Sequence[str], number: int) -> str:
    return nodes[number % len(nodes)] if nodes else ""


def draw_fault(job: RandomJob, kind: FaultKind, seconds: float = 0) -> Fault:
    return aim_fault(job, kind, job.pick(NUMBERS), seconds)


def aim_fault(job: RandomJob, kind: FaultKind, number: int, seconds: float = 0) -> Fault:
    """The loss of the store's host is the end of the job on most backends, so it is spared on real clusters."""
    nodes = job.run.history.healthy_nodes()
    if kind in FATAL_FAULTS and (number % 3 or not job.cluster.is_simulated):
        nodes = [name for name in nodes if name != job.cluster.store_node]
    if kind in (FaultKind.FAIL_WORKER, FaultKind.HANG_WORKER):
        nodes = job.cluster.training_nodes() or nodes
    node, peer = _choose(nodes, number), _choose(nodes, number + 1)
    if not job.cluster.is_simulated:
        seconds = min(seconds, REAL_WAIT_S)
    return Fault(
        kind,
        "" if kind.is_of_store else node,
        0 if kind in INSTANT_FAULTS else seconds,
        peer if kind is FaultKind.CUT_PEER else "",
    )


@draws(node=NUMBERS, afterwards=AFTERWARDS, worker=_if_simulated(range(3)), exit_code=_if_simulated(EXIT_CODES))
def fail_worker(job: RandomJob, node: int, afterwards: Step, worker: int = 0, exit_code: int = 1) -> None:
    job.perform(replace(aim_fault(job, FaultKind.FAIL_WORKER, node), worker=worker, exit_code=exit_code), afterwards)


@draws(kind=_kind_from(LOSSES), node=NUMBERS, afterwards=AFTERWARDS)
def lose_node(job: RandomJob, kind: FaultKind, node: int, afterwards: Step, comes_back: bool = False) -> None:
    fault = aim_fault(job, kind, node)
    if comes_back:
        job.perform(fault, Wait(0.1) if afterwards == Settle() else afterwards)
        job.start_node(NodeSpec(host=fault.node))
    else:
        job.perform(fault)
    job.perform(afterwards)


@draws(**lose_node.sources)
def restart_node(job: RandomJob, kind: FaultKind, node: int, afterwards: Step) -> None:
    lose_node(job, kind, node, afterwards, comes_back=True)


@draws(node=NUMBERS, afterwards=AFTERWARDS)
def lose_machine_repeatedly(job: RandomJob, node: int, afterwards: Step) -> None:
    """Kill a node and start it again, three times, as if it kept running out of memory."""
    if not job.can_inject(FaultKind.KILL) or job.run.history.count_failures() >= job.cluster.job.max_restarts:
        return
    name = aim_fault(job, FaultKind.KILL, node).node
    for _ in range(3):
        job.perform(Settle(), Fault(FaultKind.KILL, name), Wait(0.1))
        host, name = name, job.run.unused_name("N")
        job.perform(Start(name, NodeSpec(host=host)))
    job.perform(afterwards)


@draws(node=NUMBERS)
def leave_repeatedly(job: RandomJob, node: int) -> None:
    """Pre-empt one machine more often than it may crash."""
    job.perform(Settle())
    name = _choose(members_without_store(job), node)
    for _ in range(4 if name and job.can_inject(FaultKind.TERMINATE) else 0):
        if name in job.run.history.healthy_nodes():
            job.perform(Fault(FaultKind.TERMINATE, name), Wait(job.run.history.nodes[name].spec.stop_s + PROMPT_EXIT_S))
            host, name = name, job.run.unused_name("N")
            job.perform(Start(name, NodeSpec(host=host)), Settle())


def _draw_racing_changes(job: RandomJob) -> list[tuple[str, int, float]]:
    count = job.pick({2: 3, 3: 1})
    return [(job.pick(RACING_CHANGES), job.pick(NUMBERS), job.pick(RACE_GAPS_S)) for _ in range(count)]


@draws(changes=_draw_racing_changes)
def race(job: RandomJob, changes: Iterable[tuple[str, int, float]]) -> None:
    """Let several changes begin within the time of a few requests. Each has a node, and the seconds until the next."""
    for change, node, gap_s in changes:
        _begin_change(job, change, node)
        job.perform(Wait(gap_s))
    job.perform(Settle())


def draw_erratic_store(job: RandomJob, seconds: float) -> Fault:
    return Fault(FaultKind.STORE_REORDERING if job.one_in(2) else FaultKind.STORE_ERRATIC, seconds=seconds)


@draws(fault=lambda job: draw_erratic_store(job, job.pick(SECONDS)), changes=_draw_racing_changes)
def race_on_an_erratic_store(job: RandomJob, fault: Fault, changes: Iterable[tuple[str, int, float]]) -> None:
    """All nodes then write to the same keys, while requests and replies are late or lost."""
    job.perform(fault)
    race(job, changes)


@draws(node=NUMBERS, failing_node=NUMBERS)
def fail_health_command(job: RandomJob, node: int, failing_node: int) -> None:
    """A member finds out that it is unhealthy when it comes back from a failure."""
    unhealthy = Fault(FaultKind.FAIL_HEALTH, _choose(_members_with_health_command(job), node))
    job.perform(unhealthy, aim_fault(job, FaultKind.FAIL_WORKER, failing_node), Settle())


@draws(node=NUMBERS, worker=range(3), seconds=(4, 9), afterwards=AFTERWARDS)
def join_during_a_save(job: RandomJob, node: int, worker: int, seconds: float, afterwards: Step) -> None:
    job.perform(Fault(FaultKind.SAVE, _choose(job.cluster.training_nodes(), node), seconds, worker=worker), Wait(0.1))
    for _ in range(int(job.run.history.option("node_unit", 1))):
        job.start_node(NodeSpec())
    job.perform(afterwards)


@draws(node=NUMBERS)
def start_misfit(job: RandomJob, node: int) -> None:
    job.perform(Settle())
    if _is_untouched(job):
        job.perform(Fault(FaultKind.MISFIT, _choose(job.cluster.training_nodes(), node)), Wait(MISFIT_S + 1))


@draws(spec=lambda job: job.draw_node(), afterwards=AFTERWARDS, has_rival=_if_simulated((False, True)))
def add_node(job: RandomJob, spec: NodeSpec, afterwards: Step, has_rival: bool = False) -> None:
    """A rival is a second newcomer, which competes for the vacant places."""
    job.start_node(spec)
    if has_rival:
        job.start_node(NodeSpec())
    job.perform(afterwards)


@draws(
    kind=_kind_from({**DISTURBANCES, FaultKind.HANG_WORKER: 3, FaultKind.STORE_RESTART: 2}),
    node=NUMBERS,
    seconds=SECONDS,
)
def disturb_warm_job(job: RandomJob, kind: FaultKind | None, node: int, seconds: float) -> None:
    """Let one fault take its course in a job that has trained for a while. Without a kind, the store is restarted."""
    job.perform(Settle(), Wait(WARM_UP_S))
    if kind is None or kind.is_of_store:
        disturb_store(job, kind or FaultKind.STORE_RESTART, seconds + job.run.history.heartbeat_timeout_s, Settle())
    else:
        disturb_node(job, kind, node, seconds, Settle())


@draws(kind=_kind_from(DISTURBANCES), node=NUMBERS, seconds=SECONDS, afterwards=AFTERWARDS)
def disturb_node(job: RandomJob, kind: FaultKind, node: int, seconds: float, afterwards: Step) -> None:
    job.perform(aim_fault(job, kind, node, seconds), afterwards)


@draws(kind=_kind_from(STORE_FAULTS), seconds=SECONDS, afterwards=AFTERWARDS)
def disturb_store(job: RandomJob, kind: FaultKind, seconds: float, afterwards: Step) -> None:
    """A store in an agent cannot be full or restarted. Instead, it stalls together with its network."""
    host = job.cluster.store_node
    if host is not None and job.cluster.is_simulated and kind not in job.cluster.supported_faults:
        job.perform(Fault(FaultKind.PAUSE, host, seconds), Fault(FaultKind.CUT_STORE, host, seconds))
    else:
        job.perform(aim_fault(job, kind, 0, seconds))
    job.perform(afterwards)


@draws(seconds=SECONDS, afterwards=AFTERWARDS)
def cut_members_from_store(job: RandomJob, seconds: float, afterwards: Step) -> None:
    job.perform(*(Fault(FaultKind.CUT_STORE, name, seconds) for name in members_without_store(job)), afterwards)


@draws(kind=(FaultKind.KILL_AGENT, FaultKind.PAUSE), node=NUMBERS, afterwards=AFTERWARDS)
def lose_guard_and_then_agent(job: RandomJob, kind: FaultKind, node: int, afterwards: Step) -> None:
    """A pause outlasts the lifetime of the workers, so that only a new guard can stop them."""
    job.perform(Settle())
    lifetime_s = job.run.history.longest_outage_timeout_s() + SHUTDOWN_TIMEOUT_S
    fault = aim_fault(job, kind, node, lifetime_s + PAST_LIFETIME_S)
    job.perform(Fault(FaultKind.KILL_GUARD, fault.node), fault, afterwards)


@draws(seconds={19: 2, 50: 2, 4: 1}, afterwards=AFTERWARDS)
def put_members_behind_firewall(job: RandomJob, seconds: float, afterwards: Step) -> None:
    """The members go on training, and look dead to the standbys that watch them."""
    job.perform(Settle(), Wait(WARM_UP_S))
    job.perform(*(Fault(FaultKind.REJECT, name, seconds) for name in job.cluster.training_nodes()), afterwards)


def _draw_traps(job: RandomJob) -> list[Fault]:
    sites, traps = request_sites(job.backend, job.program), []
    for _ in range(job.pick({1: 2, 2: 1})):
        fault, site = draw_fault(job, job.pick_kind(AIMED_FAULTS), job.pick(SECONDS)), job.pick(list(sites))
        traps.append(replace(fault, node="", at_request=1 + job.pick(range(sites[site])), within=site))
    return traps


@draws(traps=_draw_traps, change=ROUND_CHANGES, node=NUMBERS, afterwards=AFTERWARDS)
def strike_during_a_change(
    job: RandomJob,
    data: object = None,
    node: int = 0,
    afterwards: Step = SETTLE,
    traps: Sequence[Fault] = (),
    change: str = "",
) -> None:
    """Arm faults for exact requests, and then change the round. Random timing would miss these windows.

    The job draws the ``traps`` and the ``change`` if they are left out. ``data`` is not needed for that.
    """
    job.perform(*(traps or _draw_traps(job)))
    _begin_change(job, change or job.pick(ROUND_CHANGES), node)
    job.perform(Wait(0.5), afterwards)


def _draw_delays(job: RandomJob) -> list[Fault]:
    sites = request_sites(job.backend, job.program)
    pattern = job.pick([SWAPPING_FUNCTION, WRITING_FUNCTION])
    site = job.pick([name for name in sites if pattern.search(name)] or list(sites))
    lost_reply = Fault(FaultKind.LOSE_REPLY, at_request=1 + job.pick(range(min(sites[site], 4))), within=site)
    kind, seconds = job.pick({FaultKind.PAUSE: 2, FaultKind.BLOCK: 1}), job.pick({16: 2, 1: 1})
    delay = replace(lost_reply, kind=kind, seconds=seconds)
    return [delay, lost_reply] if job.one_in(3) else [delay]


@draws(traps=_draw_delays, change=ROUND_CHANGES, node=NUMBERS, afterwards=AFTERWARDS)
def delay_a_write(
    job: RandomJob,
    data: object = None,
    node: int = 0,
    afterwards: Step = SETTLE,
    traps: Sequence[Fault] = (),
    change: str = "",
) -> None:
    """Hold a node up between its read and its write, so that others overtake it or even go on without it."""
    strike_during_a_change(job, data, node, afterwards, traps or _draw_delays(job), change)


def _begin_change(job: RandomJob, change: str, node: int) -> None:
    if isinstance(change, FaultKind):
        job.perform(aim_fault(job, change, node))
    elif change == "join":
        job.start_node(NodeSpec())
    else:
        job.perform(Finish())


@draws(choice=NUMBERS, node=NUMBERS)
def leave_alone(job: RandomJob, choice: int, node: int) -> None:
    """Let a job run for long. With a ``choice`` of 1 to 3, it has to recover while another fault outlasts all waits."""
    lasting = {1: FaultKind.BLOCK, 2: FaultKind.PAUSE}
    # A slow store starves the heartbeats of etcd-v2, which share one value, and outlasts a short outage_timeout.
    if job.backend != "rallypoint-etcd-v2" and job.run.history.option("outage_timeout", 120) >= 40:
        lasting[3] = FaultKind.STORE_SLOW
    if choice not in lasting:
        job.perform(Settle(), Wait(job.idle_s))
        return
    fault = aim_fault(job, lasting[choice], node, LONGER_THAN_ANY_WAIT_S)
    loses_node = fault.kind is FaultKind.STORE_SLOW and job.cluster.job.min_nodes > 1 and node % 2 == 0
    failure = aim_fault(job, FaultKind.POWER_OFF if loses_node else FaultKind.FAIL_WORKER, node + 1)
    job.perform(Settle(), fault, failure, Settle())


@draws(afterwards=(Wait(0), Wait(0.2), Wait(1)))
def end_training(job: RandomJob, afterwards: Step, node: int = 0, fails: bool = False) -> None:
    """Let the workers finish while further faults come, or let those of ``node`` fail until no restart is left."""
    if fails:
        use_up_restarts(job, node)
    else:
        job.perform(Finish(), afterwards)


@draws(node=NUMBERS, fails_late=_if_simulated((False, True)))
def use_up_restarts(job: RandomJob, node: int, fails_late: bool = False) -> None:
    """The last failure can come late, when other workers have already finished."""
    for _ in range(job.cluster.job.max_restarts - job.run.history.count_failures()):
        job.perform(Settle(), aim_fault(job, FaultKind.FAIL_WORKER, node))
    job.perform(Settle())
    if fails_late:
        _fail_after_first_node_finishes(job)
    else:
        job.perform(aim_fault(job, FaultKind.FAIL_WORKER, node))


def _fail_after_first_node_finishes(job: RandomJob) -> None:
    members = job.cluster.training_nodes()
    job.perform(Finish())
    for _ in range(10):
        job.perform(Wait(0.03))
        running = list(dict.fromkeys(worker.node for worker in job.cluster.workers() if worker.is_running))
        if running and len(running) < len(members):
            job.perform(Fault(FaultKind.FAIL_WORKER, running[0]))
            return


MOVES = (
    Move(fail_worker, 7),
    Move(lose_node, 3),
    Move(restart_node, 2),
    Move(add_node, 4),
    Move(disturb_node, 4),
    Move(disturb_store, 4),
    Move(end_training, 2),
    Move(use_up_restarts, 1),
    Move(lose_machine_repeatedly, 1, _runs_simulated),
    Move(strike_during_a_change, 4, _runs_simulated),
    Move(leave_alone, 3, _runs_simulated),
    Move(disturb_warm_job, 4, _trains),
    Move(cut_members_from_store, 3, _trains),
    Move(lose_guard_and_then_agent, 2, _trains),
    Move(put_members_behind_firewall, 3, _trains),
    Move(delay_a_write, 4, _trains),
    Move(race, 6, _trains),
    Move(race_on_an_erratic_store, 8, _trains),
    Move(leave_repeatedly, 2, _trains),
    Move(fail_health_command, 6, _checks_health),
    Move(join_during_a_save, 15, _has_room),
    Move(start_misfit, 2, _is_untouched),
)
