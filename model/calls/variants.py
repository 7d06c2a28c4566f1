"""The machine without each of its rules, to show which race the rule prevents. See ``tla/CallsVariants.tla``.

Each function takes the place of ``step``, and changes the event, the state or the effects around it.
"""

from __future__ import annotations

from collections.abc import Callable

from rallypoint.model.calls.machine import (
    DEPARTURES,
    Abandoned,
    Adopt,
    Answer,
    Calls,
    Event,
    Finished,
    Start,
    Step,
    step,
)


def _stays_new_until_admitted(calls: Calls, event: Event) -> Step:
    calls, effects = step(calls, event)
    is_new = not calls.has_joined and not calls.has_left
    return calls, [it._replace(is_new=is_new) if isinstance(it, Start) else it for it in effects]


def _takes_old_reply(calls: Calls, event: Event) -> Step:
    if isinstance(event, Finished) and event.epoch != calls.epoch:
        event = event._replace(epoch=calls.epoch, saw_closed=False)
    return step(calls, event)


def _adopts_old_state(calls: Calls, event: Event) -> Step:
    if isinstance(event, Finished) and event.saw_closed:
        event = event._replace(epoch=calls.epoch)
    return step(calls, event)


def _adopts_during_join(calls: Calls, event: Event) -> Step:
    if isinstance(event, Finished) and event.saw_closed and event.epoch == calls.epoch and calls.turns:
        return calls, [Adopt(event.call), Answer(event.call)]
    return step(calls, event)


def _returns_rank_to_anybody(calls: Calls, event: Event) -> Step:
    ends_turn = isinstance(event, Finished) and event.call in calls.turns
    return step(calls._replace(is_interrupted=False) if ends_turn else calls, event)


def _stays_after_answer(calls: Calls, event: Event) -> Step:
    if isinstance(event, Abandoned) and event.call.id == calls.admitted:
        return calls, [Answer(event.withdrawal)]
    return step(calls, event)


def _stays_in_closed_run(calls: Calls, event: Event) -> Step:
    return _stays_after_answer(calls, event) if calls.has_seen_closed else step(calls, event)


def _skips_queued_departure(calls: Calls, event: Event) -> Step:
    if isinstance(event, Abandoned) and event.call in calls.turns[1:] and event.call.kind in DEPARTURES:
        return calls, [Answer(event.withdrawal)]
    return step(calls, event)


VARIANTS: dict[str, Callable[[Calls, Event], Step]] = {
    "announces_join": _stays_new_until_admitted,
    "asks_again": _takes_old_reply,
    "drops_old_state": _adopts_old_state,
    "adopts_as_member": _adopts_during_join,
    "refuses_rank": _returns_rank_to_anybody,
    "withdraws_rank": _stays_after_answer,
    "withdraws_when_closed": _stays_in_closed_run,
    "awaits_departure": _skips_queued_departure,
}
