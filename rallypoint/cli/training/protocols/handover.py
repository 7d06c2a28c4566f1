"""Describes the model of the hand-over. Its workers send no requests, so its steps need no text."""

from __future__ import annotations

from rallypoint.model.training.handover.system import CALL, HALF_DONE, Config, State, Worker

HEADINGS = ("worker", "all workers", "state after it")


def state_text(config: Config, state: State) -> str:
    return "; ".join(f"{slot}: {_describe(worker)}" for slot, worker in enumerate(state.store.workers))


def _describe_change(change: int) -> str:
    if change > CALL:
        return f"(after_step in {change - CALL})"
    return "half" if change == HALF_DONE else str(change)


def _describe(worker: Worker) -> str:
    commits = " ".join(map(_describe_change, worker.state[1:]))
    place = f" in round {worker.round}" if worker.round else ""
    return f"{worker.pc}{place}, {f'commits of rounds {commits}' if commits else 'no commit'}"
