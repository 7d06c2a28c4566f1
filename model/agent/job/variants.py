"""Each rule of the job replaced alone, mostly by what PyTorch's agent does, to show which property needs it."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from rallypoint.model.agent.job.evidence import Failure, Finding
from rallypoint.model.agent.job.ranks import Offer, Ranks, order_nodes
from rallypoint.model.agent.job.rules import Rules


def _assume_equal_nodes(rules: Rules, ordered: Sequence[Offer]) -> tuple[Ranks, ...]:
    size = len(ordered)
    return tuple(Ranks(rank, size, *(rank * it.workers, size * it.workers) * 2) for rank, it in enumerate(ordered))


VARIANTS: dict[str, Callable[..., object]] = {
    "assign_ranks": _assume_equal_nodes,
    "order_nodes": lambda rules, offers, last_round_id: order_nodes(offers, "no round"),
    "is_worker_failure": lambda *_: True,
    "has_restart_left": lambda *_: True,
    "can_form_round": lambda *_: True,
    "should_replace": lambda *_: False,
    "reserve_places": lambda rules, record, call: record._replace(expected=call.available),
    "is_disturbed": lambda rules, call: call.available < len(call.members),
    "has_succeeded": lambda rules, call: bool(call.finished),
    "store_host_leaves": lambda rules, record: record,
    "runs_other_command": lambda *_, **__: False,
    "why_another_job": lambda *_, **__: "",
    "is_mixed_success": lambda *_: True,
    "round_size": lambda rules, available: min(available, rules.max_nodes),
    "may_follow": lambda *_: True,
    "proves_stop": lambda *_: True,
    "replaces_guard": lambda *_: False,
    "kills_orphans": lambda *_: False,
    "frees_port": lambda *_: True,
    "relists_lost_ports": lambda *_: False,
    "keeps_heartbeat": lambda *_, **__: True,
    "spares_saves": lambda *_: False,
    "limits_save_wait": lambda *_: False,
    "decides_in_doubt": lambda *_: False,
    "announces_signal": lambda *_: True,
    "heeds_fatal_exit": lambda *_: False,
    "lets_workers_finish": lambda *_: True,
    "find_culprit": lambda rules, call, first: Finding(Failure(), first, is_certain=True),
}


def without(*names: str) -> type[Rules]:
    """Return the rules with these methods replaced."""
    return type("Rules", (Rules,), {name: VARIANTS[name] for name in names}) if names else Rules
