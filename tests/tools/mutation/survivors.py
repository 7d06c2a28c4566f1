"""Surviving mutants, each with the reason why it is harmless."""

from __future__ import annotations

_QUOTE = "It changes only how much of a broken text the error quotes."
_PLACEHOLDER = "It stands in for a revision that no decision reads, so any fixed number will do."
_MISSING_BOUNDS = "It stands in for missing bounds, which a mismatch never has."
_TUNED_PAUSE = "It shortens a pause whose exact length is a matter of tuning, and the tests still bound it."
_SINGLE_INSTANT = "It moves a time limit by a single instant."
_NEGATED_TWICE = "It negates a flag on both sides of a comparison."
_NO_REPETITION = "A node of ours finds itself listed and does not write again: nothing repeats in these spaces."

REASONS: dict[str, str] = {
    "etcd.document._version constant 1": _QUOTE,
    "etcd.worker._describe_mismatch constant 1": _MISSING_BOUNDS,
    "etcd.worker._describe_mismatch constant 2": _MISSING_BOUNDS,
    "ConfirmedBy: repetitions count": _NO_REPETITION,
    "Announced: not once": _NO_REPETITION,
    "etcd3.document.parse constant 2": _QUOTE,
    "etcd3.participant._opened_at constant 1": "Callers pass a view without a document only if it is empty.",
    "etcd3.participant.other_candidates comparison 2": "Only the leader, who is left out, has that revision.",
    "etcd3.store.Store.get constant 1": "It looks at one more entry, and compares the key of each.",
    "etcd3.system._normalize constant 3": _PLACEHOLDER,
    "etcd3.system._normalize constant 4": _PLACEHOLDER,
    "etcd3.system._normalize guard 1": "It only saves work: a store that has not changed is settled already.",
    "dynamic.agent.moves constant 1": "It stands in for a missing world size, and a member always has one.",
    "dynamic.batch._place_of comparison 2": _NEGATED_TWICE,
    "dynamic.batch._place_of comparison 3": _NEGATED_TWICE,
    "dynamic.batch.is_due constant 3": _TUNED_PAUSE,
    "dynamic.heartbeats.was_out_of_contact comparison 1": _SINGLE_INSTANT,
    "dynamic.leader.is_copy_due comparison 1": _SINGLE_INSTANT,
    "dynamic.leader.note_read constant 1": _TUNED_PAUSE,
    "dynamic.leader.silent_nodes comparison 2": _SINGLE_INSTANT,
    "dynamic.worker._want_confirm constant 2": "It stands in for rank 0, which confirms nothing.",
    "dynamic.system._batch_moves constant 2": "It asks for combinations of more nodes than there are, and gets none.",
    "core.codec.decode constant 1": _QUOTE,
    "agent.job.identity._merge constant 1": "Both callers pass tuples of equal length, so zip's strict never matters.",
    "core.node_ids.natural_key constant 2": "Text and numbers alternate in a key, so this number only meets itself.",
    "agent.job.system.role_of branches 1": "It swaps two roles, and ranks depend only on who shares a role.",
}
