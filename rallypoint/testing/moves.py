"""The moves of a random job. Each draws a few steps that belong together, and performs them.

The timing of a real job is not repeatable, and hypothesis has to repeat its draws. So what a move for real jobs draws
never depends on the state of the job.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from rallypoint.testing.cluster import Fault, FaultKind, NodeSpec
from rallypoint.testing.invariants.history import FATAL_FAULTS
from rallypoint.testing.invariants.limits import MISFIT_S, PROMPT_EXIT_S, SHUTDOWN_TIMEOUT_S
from rallypoint.testing.schedule import Finish, Settle, Start, Step, Wait
from rallypoint.testing.simulation.sites import request_sites

if TYPE_CHECKING:
    from rallypoint.testing.generator import JobGenerator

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
AIMED_FAULTS = {**AGENT_FAULTS, **LOSSES, **STORE_FAULTS, FaultKind.LOSE_REPLY: 10, FaultKind.PAUSE: 10}
"""The faults that strike at an exact request."""

EXIT_CODES = {1: 3, 137: 1, 42: 2}
RACE_GAPS_S = 0, 0.002, 0.01, 0.03, 0.1, 0.3
NUMBERS = range(24)
"""Chooses among whatever nodes the running job has."""
SECONDS = {1: 5, 4: 3, 7: 2, 8.5: 2, 12: 3, 19: 2, 50: 1}
AFTERWARDS: Mapping[Step, int] = {Settle(): 5, Wait(0): 2, Wait(0.1): 1, Wait(0.5): 1, Wait(3): 1, Wait(12): 1}


def _always(job: JobGenerator) -> bool:
    return True


def _runs_simulated(job: JobGenerator) -> bool:
    return job.cluster.is_simulated and job.is_running


def _trains(job: JobGenerator) -> bool:
    return _runs_simulated(job) and not job.run.history.is_finishing and bool(job.cluster.training_nodes())


def _is_untouched(job: JobGenerator) -> bool:
    return _trains(job) and not job.run.history.incidents


def _has_room(job: JobGenerator) -> bool:
    return _trains(job) and job.run.history.is_calm() and len(job.cluster.training_nodes()) < job.cluster.job.max_nodes


def _checks_health(job: JobGenerator) -> bool:
    return _trains(job) and bool(_members_with_health_command(job))


def members_without_store(job: JobGenerator) -> list[str]:
    return [name for name in job.cluster.training_nodes() if name != job.cluster.store_node]


def _members_with_health_command(job: JobGenerator) -> list[str]:
    return [name for name in members_without_store(job) if "health_command" in job.run.history.options_of(name)]


class Move(NamedTuple):
    make: Callable[[JobGenerator], None]
    weight: int = 1
    is_possible: Callable[[JobGenerator], bool] = _always


def draw_fault(job: JobGenerator, kind: FaultKind, seconds: float = 0) -> Fault:
    return aim_fault(job, kind, job.pick(NUMBERS), seconds)


def aim_fault(job: JobGenerator, kind: FaultKind, number: int, seconds: float = 0) -> Fault:
    """The loss of the store's host is the end of the job on most backends, so it is spared on real clusters."""
    nodes = job.run.history.healthy_nodes()
    if kind in FATAL_FAULTS and (number % 3 or not job.cluster.is_simulated):
        nodes = [name for name in nodes if name != job.cluster.store_node]
    if kind in (FaultKind.FAIL_WORKER, FaultKind.HANG_WORKER):
        nodes = job.cluster.training_nodes() or nodes
    node, peer = (nodes[(number + offset) % len(nodes)] if nodes else "" for offset in (0, 1))
    if not job.cluster.is_simulated:
        seconds = min(seconds, REAL_WAIT_S)
    return Fault(
        kind,
        "" if kind.is_of_store else node,
        0 if kind in INSTANT_FAULTS else seconds,
        peer if kind is FaultKind.CUT_PEER else "",
    )


def fail_worker(job: JobGenerator) -> None:
    fault = draw_fault(job, FaultKind.FAIL_WORKER)
    if job.cluster.is_simulated:
        fault = replace(fault, worker=job.pick(range(3)), exit_code=job.pick(EXIT_CODES))
    job.perform(fault, job.pick(AFTERWARDS))


def lose_node(job: JobGenerator) -> None:
    job.perform(draw_fault(job, job.pick_kind(LOSSES)), job.pick(AFTERWARDS))


def restart_node(job: JobGenerator) -> None:
    fault, afterwards = draw_fault(job, job.pick_kind(LOSSES)), job.pick(AFTERWARDS)
    job.perform(fault, Wait(0.1) if afterwards == Settle() else afterwards)
    job.start_node(NodeSpec(host=fault.node))
    job.perform(afterwards)


def lose_machine_repeatedly(job: JobGenerator) -> None:
    """Kill a node and start it again, three times, as if it kept running out of memory."""
    if not job.can_inject(FaultKind.KILL) or job.run.history.count_failures() >= job.cluster.job.max_restarts:
        return
    name = draw_fault(job, FaultKind.KILL).node
    for _ in range(3):
        job.perform(Settle(), Fault(FaultKind.KILL, name), Wait(0.1))
        host, name = name, job.run.unused_name("N")
        job.perform(Start(name, NodeSpec(host=host)))
    job.perform(job.pick(AFTERWARDS))


def leave_repeatedly(job: JobGenerator) -> None:
    """Pre-empt one machine more often than it may crash."""
    job.perform(Settle())
    name = job.pick(members_without_store(job) or [""])
    for _ in range(4 if name and job.can_inject(FaultKind.TERMINATE) else 0):
        if name in job.run.history.healthy_nodes():
            job.perform(Fault(FaultKind.TERMINATE, name), Wait(job.run.history.nodes[name].spec.stop_s + PROMPT_EXIT_S))
            host, name = name, job.run.unused_name("N")
            job.perform(Start(name, NodeSpec(host=host)), Settle())


def race(job: JobGenerator) -> None:
    """Let several changes begin within the time of a few requests."""
    for _ in range(job.pick({2: 3, 3: 1})):
        _begin_change(
            job, {FaultKind.FAIL_WORKER: 4, FaultKind.TERMINATE: 2, FaultKind.KILL: 1, "join": 2, "finish": 1}
        )
        job.perform(Wait(job.pick(RACE_GAPS_S)))
    job.perform(Settle())


def fail_health_command(job: JobGenerator) -> None:
    """A member finds out that it is unhealthy when it comes back from a failure."""
    name = job.pick(_members_with_health_command(job))
    job.perform(Fault(FaultKind.FAIL_HEALTH, name), draw_fault(job, FaultKind.FAIL_WORKER), Settle())


def join_during_a_save(job: JobGenerator) -> None:
    name = job.pick(job.cluster.training_nodes())
    job.perform(Fault(FaultKind.SAVE, name, job.pick([4, 9]), worker=job.pick(range(3))), Wait(0.1))
    for _ in range(int(job.run.history.option("node_unit", 1))):
        job.start_node(NodeSpec())
    job.perform(job.pick(AFTERWARDS))


def start_misfit(job: JobGenerator) -> None:
    job.perform(Settle())
    if _is_untouched(job):
        job.perform(Fault(FaultKind.MISFIT, job.pick(job.cluster.training_nodes())), Wait(MISFIT_S + 1))


def add_node(job: JobGenerator) -> None:
    job.start_node(job.draw_node())
    if job.cluster.is_simulated and job.one_in(2):  # Newcomers compete for the vacant places.
        job.start_node(NodeSpec())
    job.perform(job.pick(AFTERWARDS))


def disturb_warm_job(job: JobGenerator) -> None:
    """Let one fault take its course in a job that has trained for a while."""
    job.perform(Settle(), Wait(WARM_UP_S))
    kind, seconds = (
        job.pick_kind({**DISTURBANCES, FaultKind.HANG_WORKER: 3, FaultKind.STORE_RESTART: 2}),
        job.pick(SECONDS),
    )
    if kind.is_of_store:
        strike_store(job, kind, seconds + job.run.history.heartbeat_timeout_s)
    else:
        job.perform(draw_fault(job, kind, seconds))
    job.perform(Settle())


def disturb_node(job: JobGenerator) -> None:
    job.perform(draw_fault(job, job.pick_kind(DISTURBANCES), job.pick(SECONDS)), job.pick(AFTERWARDS))


def disturb_store(job: JobGenerator) -> None:
    strike_store(job, job.pick_kind(STORE_FAULTS), job.pick(SECONDS))
    job.perform(job.pick(AFTERWARDS))


def strike_store(job: JobGenerator, kind: FaultKind, seconds: float) -> None:
    """A store in an agent cannot be full or restarted. Instead, it stalls together with its network."""
    host = job.cluster.store_node
    if host is not None and job.cluster.is_simulated and kind not in job.cluster.supported_faults:
        job.perform(Fault(FaultKind.PAUSE, host, seconds), Fault(FaultKind.CUT_STORE, host, seconds))
    else:
        job.perform(aim_fault(job, kind, 0, seconds))


def cut_members_from_store(job: JobGenerator) -> None:
    members, seconds = members_without_store(job), job.pick(SECONDS)
    job.perform(*(Fault(FaultKind.CUT_STORE, name, seconds) for name in members), job.pick(AFTERWARDS))


def lose_guard_and_then_agent(job: JobGenerator) -> None:
    """A pause outlasts the lifetime of the workers, so that only a new guard can stop them."""
    job.perform(Settle())
    lifetime_s = job.run.history.longest_outage_timeout_s() + SHUTDOWN_TIMEOUT_S
    fault = draw_fault(job, job.pick([FaultKind.KILL_AGENT, FaultKind.PAUSE]), lifetime_s + PAST_LIFETIME_S)
    job.perform(Fault(FaultKind.KILL_GUARD, fault.node), fault, job.pick(AFTERWARDS))


def put_members_behind_firewall(job: JobGenerator) -> None:
    """The members go on training, and look dead to the standbys that watch them."""
    job.perform(Settle(), Wait(WARM_UP_S))
    seconds = job.pick({19: 2, 50: 2, 4: 1})
    job.perform(*(Fault(FaultKind.REJECT, name, seconds) for name in job.cluster.training_nodes()))
    job.perform(job.pick(AFTERWARDS))


def strike_during_a_change(job: JobGenerator) -> None:
    """Arm faults for exact requests, and then change the round. Random timing would miss these windows."""
    sites = request_sites(job.backend, job.program)
    for _ in range(job.pick({1: 2, 2: 1})):
        fault, site = draw_fault(job, job.pick_kind(AIMED_FAULTS), job.pick(SECONDS)), job.pick(list(sites))
        job.perform(replace(fault, node="", at_request=1 + job.pick(range(sites[site])), within=site))
    _change_round(job)


def delay_a_write(job: JobGenerator) -> None:
    """Hold a node up between its read and its write, so that others overtake it or even go on without it."""
    sites = request_sites(job.backend, job.program)
    pattern = job.pick([SWAPPING_FUNCTION, WRITING_FUNCTION])
    site = job.pick([name for name in sites if pattern.search(name)] or list(sites))
    request = 1 + job.pick(range(min(sites[site], 4)))
    kind, seconds = job.pick({FaultKind.PAUSE: 2, FaultKind.BLOCK: 1}), job.pick({16: 2, 1: 1})
    job.perform(Fault(kind, seconds=seconds, at_request=request, within=site))
    if job.one_in(3):
        job.perform(Fault(FaultKind.LOSE_REPLY, at_request=request, within=site))
    _change_round(job)


def _change_round(job: JobGenerator) -> None:
    _begin_change(job, {FaultKind.FAIL_WORKER: 3, FaultKind.KILL: 2, "join": 2, "finish": 1})
    job.perform(Wait(0.5), job.pick(AFTERWARDS))


def _begin_change(job: JobGenerator, changes: Mapping[str, int]) -> None:
    change = job.pick(changes)
    if isinstance(change, FaultKind):
        job.perform(draw_fault(job, change))
    elif change == "join":
        job.start_node(NodeSpec())
    else:
        job.perform(Finish())


def leave_alone(job: JobGenerator) -> None:
    """Let a job run for long. Sometimes it has to recover from a failure while another fault outlasts all waits."""
    if not job.one_in(8):
        job.perform(Settle(), Wait(job.idle_s))
        return
    lasting = [FaultKind.BLOCK, FaultKind.PAUSE]
    # A slow store starves the heartbeats of etcd-v2, which share one value, and outlasts a short outage_timeout.
    if job.backend != "rallypoint-etcd-v2" and job.run.history.option("outage_timeout", 120) >= 40:
        lasting.append(FaultKind.STORE_SLOW)
    number = job.pick(NUMBERS)
    fault = aim_fault(job, job.pick(lasting), number, LONGER_THAN_ANY_WAIT_S)
    loses_node = fault.kind is FaultKind.STORE_SLOW and job.cluster.job.min_nodes > 1 and number % 2 == 0
    failure = aim_fault(job, FaultKind.POWER_OFF if loses_node else FaultKind.FAIL_WORKER, number + 1)
    job.perform(Settle(), fault, failure, Settle())


def end_training(job: JobGenerator) -> None:
    """Let the workers finish while further faults come."""
    afterwards = job.pick([Wait(0), Wait(0.2), Wait(1)])
    if job.one_in(2) or job.run.history.incidents:
        job.perform(Finish(), afterwards)


def use_up_restarts(job: JobGenerator) -> None:
    """The last failure can come when other workers have already finished."""
    number = job.pick(NUMBERS)
    for _ in range(job.cluster.job.max_restarts - job.run.history.count_failures()):
        job.perform(Settle(), aim_fault(job, FaultKind.FAIL_WORKER, number))
    job.perform(Settle())
    if job.cluster.is_simulated and job.one_in(2):
        _fail_after_first_node_finishes(job)
    else:
        job.perform(aim_fault(job, FaultKind.FAIL_WORKER, number))


def _fail_after_first_node_finishes(job: JobGenerator) -> None:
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
    Move(end_training, 3),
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
    Move(leave_repeatedly, 2, _trains),
    Move(fail_health_command, 6, _checks_health),
    Move(join_during_a_save, 15, _has_room),
    Move(start_misfit, 2, _is_untouched),
)
