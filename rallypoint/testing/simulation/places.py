"""Tells where an agent is when it sends a request, so that ``Fault.within`` can aim at that place."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from types import FrameType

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
"""Stored schedules name functions of earlier releases. These are today's places, with the names that they stand for."""


def _frames() -> Iterator[FrameType]:
    """This runs for every request, and ``traceback.walk_stack`` would also compute each line number."""
    frame = sys._getframe().f_back
    while frame is not None:
        yield frame
        frame = frame.f_back


def current_places() -> Iterator[str]:
    """Yield the product's functions on the stack, and the actions and phases of its machine, the innermost first."""
    for frame in _frames():
        if frame.f_code.co_name == "_perform_action":
            yield type(frame.f_locals["action"]).__name__
            phase = frame.f_locals["phase"]
            while phase is not None:
                yield type(phase).__name__
                phase = getattr(phase, "caller", None)
        elif ".rallypoint.impl." in frame.f_globals["__name__"] and frame.f_code.co_name.isidentifier():
            yield frame.f_code.co_name


def is_within(name: str) -> bool:
    """Any Python function can be named, also one of PyTorch. The empty name stands for everywhere."""
    if not name or any(frame.f_code.co_name == name for frame in _frames()):
        return True
    return any(name == place or name in FORMER_FUNCTIONS.get(place, ()) for place in current_places())
