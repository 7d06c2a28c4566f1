"""Mutants that no layer tells, and why they may live."""

from __future__ import annotations

REASONS: dict[str, str] = {
    "document._version constant 1": "how much of a broken text its error quotes",
    "rules.without constant 1": "the configurations name their switches; tests/tla plants differences by without()",
    "wants._confirmed constant 1": "a HARDENED worker finds itself confirmed, never repeats: equal on these rules",
    "worker._all_confirmed and-or 1": "it takes three workers; test_worker has such a document",
    "worker.should_abort_wait guard 1": "only an agent's exit barrier asks it, which is no step here; test_worker asks",
    "pytorch.leases comparison 1": "only fair steps ask it, and the fair spaces here are ours; test_worker asks",
    "worker._wrong_bounds constant 2": "stands for bounds that a document without them would have: it is never asked",
    "ConfirmedBy: repetitions count": "a HARDENED worker finds itself confirmed, never repeats: equal on these rules",
    "Announced: not once": "a HARDENED waiter finds itself listed and never repeats: equal on these rules",
}
