"""Our node without each of its rules, to show what the rule prevents. ``DynamicVariants.tla`` has the same."""

from __future__ import annotations

from collections.abc import Callable

from rallypoint.model.dynamic.rules import Rules
from rallypoint.model.dynamic.worker import start_closing

VARIANTS: dict[str, Callable[..., object]] = {
    "bounds_agreed": lambda *_: True,
    "roster": lambda *_: True,
    "confirmed": lambda *_: (),
    "address_per_round": lambda rules, worker: "" if worker.rank else worker.address,
    "watch": lambda *_: False,
    "tell_loss": lambda *_: False,
    "let_go": lambda rules, worker: worker,
    "spares": lambda rules, now: len(now.waiting),
    "all_expected": lambda *_: False,
    "batch_room": lambda rules, now: len(now.participants) + rules.max_workers + 1,
    "leave": lambda rules, worker: start_closing(worker) if worker.is_at("timed_out", "mismatch") else worker,
}
"""For each rule, by the name that configurations give it: what a node does without that rule."""

METHODS = {
    "roster": "has_all_participants",
    "confirmed": "ranks_to_confirm",
    "watch": "should_stop_waiting",
    "tell_loss": "must_rejoin",
    "let_go": "mark_for_rejoin",
    "spares": "count_admissible",
}
"""The method of ``Rules`` that implements a rule. Every other rule has the name of its method."""


def without(*names: str) -> type[Rules]:
    """Return a subclass of ``Rules`` in which the named rules are switched off."""
    if not names:
        return Rules
    return type("Rules", (Rules,), {METHODS.get(name, name): VARIANTS[name] for name in names})
