"""Describes the model of the hand-over. Its workers send no requests, so its steps need no text."""

from __future__ import annotations

from rallypoint.model.handover.system import HALF_DONE, Config, State, Worker

HEADINGS = ("worker", "all workers", "state after it")


def request_text(request: None) -> str:
    return ""


def reply_text(reply: None) -> str:
    return ""


def is_theirs(config: Config, slot: int) -> bool:
    return False


def state_text(config: Config, state: State) -> str:
    return "; ".join(f"{slot}: {_describe(worker)}" for slot, worker in enumerate(state.store.workers))


def _describe(worker: Worker) -> str:
    commits = " ".join("half" if number == HALF_DONE else str(number) for number in worker.state[1:])
    place = f" in round {worker.round}" if worker.round else ""
    return f"{worker.pc}{place}, {f'commits of rounds {commits}' if commits else 'no commit'}"
