"""Each rule of ours replaced alone, by what PyTorch's handler does or by nothing, to see what it is needed for."""

from __future__ import annotations

from collections.abc import Callable

from rallypoint.model.dynamic.worker import Rules, start_closing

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
    "leave": lambda rules, worker: start_closing(worker) if worker.pc in ("timed_out", "mismatch") else worker,
}
"""A method of ``Rules`` -> what is done without that rule."""


def without(*names: str) -> type[Rules]:
    return type("Rules", (Rules,), {name: VARIANTS[name] for name in names}) if names else Rules
