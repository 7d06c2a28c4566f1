"""Tells where an agent is when it sends a request, so that ``Fault.within`` can aim at that place."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import cache
from types import FrameType

from rallypoint.testing.simulation.kernel import CALLER

PERFORM_ACTION = "_perform_action"
"""The method of the agent's driver whose arguments tell the action and the phase."""
FORMER_FUNCTIONS = {
    "Arriving": ("check_program",),
    "Inspecting": ("report_local_losses",),
    "Queuing": ("wait_for_turn", "_read_running_job"),
    "StandingAside": ("_wait_for_change",),
    "Joining": ("_join_until_assigned", "_wait_for_takeover"),
    "JoinBriefly": ("join_with_survivors",),
    "Advising": ("_observe_arrivals",),
    "Doubting": ("_wait_for_takeover",),
    "Entering": ("_join_until_assigned", "_start_round"),
    "Exchanging": ("_exchange",),
    "Coordinating": ("coordinate",),
    "read_fates": ("_describe_absent", "_find_losses", "is_marked_dead", "read_report"),
    "ReplaceRecord": ("_record_plan",),
    "DeleteRound": ("_delete_round",),
    "Starting": ("_join_until_assigned", "_start_round"),
    "ChoosingPort": ("open_store",),
    "ForgetEarlierRounds": ("_forget_earlier_rounds",),
    "Running": ("_act", "_observe", "ask"),
    "CallRoll": ("_call_roll",),
    "WriteEvidence": ("_report",),
    "WriteReport": ("_report",),
    "Evicting": ("_evict_neighbour",),
    "Probing": ("probe",),
    "Regrouping": ("_regroup",),
    "Departing": ("announce_departure",),
    "Concluding": ("conclude",),
    "CloseRun": ("close_run", "_retry"),
    "ShutOut": ("accept_closed_run",),
    "Leaving": ("leave",),
    "AwaitingReaders": ("_wait_for_finished_nodes",),
    "ClosingStore": ("_end_job_for_all",),
}
"""The places that stand for functions which stored schedules name, and which the code does not have."""


def _stack() -> list[FrameType]:
    """Return the frames above the caller, and then those of the thread that waits for this one's operation.

    The caller's own frame would form a cycle with this list, and keep the variables of all others alive.
    ``traceback.walk_stack`` would also compute each line number.
    """
    frames, waiter = [], CALLER.get()
    for innermost in sys._getframe(1).f_back, None if waiter is None else waiter.frame:
        frame = innermost
        while frame is not None:
            frames.append(frame)
            frame = frame.f_back
    return frames


def _actions_and_phases(frame: FrameType) -> Iterator[str]:
    arguments = frame.f_locals
    yield type(arguments["action"]).__name__
    phase = arguments["phase"]
    while phase is not None:
        yield type(phase).__name__
        phase = getattr(phase, "caller", None)


def _is_of_product(frame: FrameType) -> bool:
    return ".rallypoint.impl." in frame.f_globals["__name__"]


def current_places() -> Iterator[str]:
    """Yield the product's functions on the stack, and the actions and phases of its machine, the innermost first."""
    for frame in _stack():
        if frame.f_code.co_name == PERFORM_ACTION:
            yield from _actions_and_phases(frame)
        elif _is_of_product(frame) and frame.f_code.co_name.isidentifier():
            yield frame.f_code.co_name


@cache
def _places_called(name: str) -> frozenset[str]:
    return frozenset({name, *(place for place, former in FORMER_FUNCTIONS.items() if name in former)})


def is_within(name: str) -> bool:
    """Any Python function can be named, also one of PyTorch. The empty name stands for everywhere."""
    if not name:
        return True
    places = _places_called(name)
    for frame in _stack():
        function = frame.f_code.co_name
        if function == name or (function in places and _is_of_product(frame)):
            return True
        if function == PERFORM_ACTION and not places.isdisjoint(_actions_and_phases(frame)):
            return True
    return False
