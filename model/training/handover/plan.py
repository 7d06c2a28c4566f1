"""Decides whose state the workers of a round begin with. ``tla/training/Handover.tla`` specifies it.

A worker's weights change only in a *commit*, which begins with a collective of the whole round, or by a complete copy
from a peer. A ``Version`` names the last commit, and a ``Mark`` what has followed it, such as ``after_step``. Workers
with equal versions and marks hold equal states. When a round begins, each worker tells all others its ``Claim`` and its
mark, and each of them computes the same ``HandoverPlan``, with ``plan_handover`` and ``trust.prefer_furthest``.

The state of the latest round wins, and within that round the one with the most commits. So a node that returns after a
long silence never overrides the others. Among equal versions, a state whose ``after_step`` is complete wins, and of two
such results the later one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

LOADING_COMMITS = 2  # A round may first load pretrained weights, and then a checkpoint.
MAX_VOTE_SUM = 2**31 - 1
COPY_SHARE = 1 / 2  # Of the free memory of its host, a receiver may take this much.


class Version(NamedTuple):
    """The last commit that a state has been through. A later version compares as greater."""

    round: int = 0
    commits: int = 0
    """How many commits that round had made. The step would not do, because a script can go back to a checkpoint."""
    token: int = 0
    """Tells two rounds with one number apart. Numbers can repeat after the job's store was lost."""
    step: int = 0


FRESH = Version()
"""The state that a process has built for itself. It may differ from process to process."""


class Mark(NamedTuple):
    """How far a worker has come since its last commit. The first three fields are those of ``trust.Progress``."""

    position: int
    is_between_loops: int = False
    has_ended_block: int = False
    round: int = 0
    token: int = 0
    """These two name the round that has confirmed the last call of ``after_step``.

    A worker may be away while another round repeats its call, and the repetition can have another result.
    """


class Claim(NamedTuple):
    version: Version
    round: int
    """The round's number, as the worker's agent has told it. It is 0 under another agent."""
    nonce: int


class HandoverPlan(NamedTuple):
    source: int
    """The rank whose state wins."""
    version: Version
    receivers: frozenset[int]
    """The ranks that need a copy of it."""
    round: int
    token: int
    """``round`` and ``token`` go into the versions that this round commits."""


def plan_handover(claims: Sequence[Claim]) -> HandoverPlan:
    """Choose the newest version of the state, the rank that sends it, and the ranks that receive it.

    ``claims`` are in the order of the ranks. A later round wins even against an earlier one with more steps.
    """
    versions = [claim.version for claim in claims]
    newest = max(versions)
    source = versions.index(newest)
    holders = {source} if newest == FRESH else {rank for rank, version in enumerate(versions) if version == newest}
    number = max(newest.round + 1, *(claim.round for claim in claims))
    return HandoverPlan(source, newest, frozenset(range(len(claims))) - holders, number, claims[0].nonce)


def loads_in_place(version: Version) -> bool:
    """Return whether a receiver overwrites its state as the copy arrives. Any other keeps it until the copy is whole.

    If the source is lost halfway, the mixture never wins: a holder overwrites it, or ``must_build_again`` applies.
    """
    return version == FRESH


def has_room_for_copy(copy_bytes: int, free_bytes: int) -> bool:
    """Return whether a receiver may keep its older state. A host that runs out of memory might kill a holder."""
    return copy_bytes <= COPY_SHARE * free_bytes


def is_fault_of_receivers(differing_ranks: Sequence[int], handover: HandoverPlan) -> bool:
    """Return whether the holders of a committed state agree, so that only the ranks that differ have to fail."""
    return handover.version != FRESH and handover.receivers.issuperset(differing_ranks)


def must_build_again(*, was_started_before_round: bool, does_anybody_hold_state: bool) -> bool:
    """Return whether a process that was started in advance must build its state again.

    Without a holder, a fresh state wins, and it may come from a checkpoint. While a process waited for this round,
    others may have trained and written a newer one. Nothing can rule that out: the store may have lost their rounds,
    and another job may have used the same checkpoints.

    The process runs its script again from the top. It keeps its process id, and the children of a kept worker go on.
    """
    return was_started_before_round and not does_anybody_hold_state


def keeps_requests_to_save(version: Version, handover: HandoverPlan) -> bool:
    """Return whether the signals that came while a worker waited still count.

    Such a signal was meant for the worker's own state, so it lapses unless that state wins. It may be days old, and a
    handler that saves and exits would then end a healthy round.
    """
    return version == handover.version != FRESH


def commit(version: Version, handover: HandoverPlan, step: int) -> Version:
    """Return the version of a state after one more commit in the round that began with this handover.

    A round that commits nothing leaves the version as it is, so it overrides no state of a worker that was away.
    """
    commits = version.commits if version.round == handover.round else 0
    return Version(handover.round, commits + 1, handover.token, step)


def number_vote(token: int, earlier_votes: int, world_size: int) -> int:
    """Return the number that each rank adds to a vote. The vote is valid if the sum has this number from every rank.

    An aborted kernel of NCCL passes on what its buffer held before, and its neighbour gets no error. So each vote has
    another number than those before it, and the round's ``token`` keeps the votes of different rounds apart.
    """
    return 1 + (token + earlier_votes) % (MAX_VOTE_SUM // world_size)


def is_training_step(before: Version, after: Version, *, has_set_step: bool) -> bool:
    """Return whether a commit is a step of the training.

    A commit that sets the step may only have loaded something. It counts if it advances after such commits.
    """
    return not has_set_step or (after.commits > LOADING_COMMITS and after.step > before.step)
