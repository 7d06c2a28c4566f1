"""Describes the model of a handler's calls. Its state says what each call does next, so its steps need no text."""

from __future__ import annotations

from rallypoint.model.calls.system import Config, Pending, State

HEADINGS = ("caller", "other", "state after it")


def state_text(config: Config, state: State) -> str:
    run, node = state.store.run, state.store.node
    parts = [f"run {'closed' if run.closed else 'open'}", f"node {node.pc}"]
    if node.round:
        parts.append(f"last admitted to round {node.round}")
    for index, it in enumerate(state.store.pending):
        if it.kind is not None:
            parts.append(f"{it.kind.value} of caller {index % config.workers + 1} {_progress(it)}")
    return ", ".join(parts)


def _progress(it: Pending) -> str:
    if it.caller == "ranked":
        return f"has a rank in round {it.round}"
    return ("not running" if it.pc == "none" else f"at {it.pc}") + " (abandoned)" * (it.caller == "gone")
