"""Gives all workers of a round the same state. Every rank calls the same methods of the script's objects."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from rallypoint.impl.training.rounds import link, memory, stream, transfer
from rallypoint.impl.training.rounds.chain import Chain
from rallypoint.impl.training.rounds.comparison import list_distant_ranks, list_unequal
from rallypoint.impl.training.rounds.digests import (
    PIECE_BYTES,
    Path,
    digest_leaf,
    digest_leaves,
    is_dense,
    list_leaves,
    list_tensors,
    split_tensor,
    take_window,
)
from rallypoint.impl.training.rounds.groups import Groups
from rallypoint.impl.training.rounds.loop import Held
from rallypoint.impl.training.rounds.meeting import Attendance, Meeting
from rallypoint.impl.training.rounds.state import Settings, State, StateError, name_roots
from rallypoint.impl.training.rounds.tracker import CarryOver, StateDiscardedError, Tracker
from rallypoint.model.training.handover.plan import (
    FRESH,
    HandoverPlan,
    has_room_for_copy,
    is_fault_of_receivers,
    loads_in_place,
)
from rallypoint.model.training.handover.trust import Doubt, must_end_job_for_drift

UNEQUAL = (
    "the state's {name!r} differs between ranks {source} and {rank} after the hand-over, at {key}. Either its "
    "load_state_dict does not restore all that its state_dict returns, or the ranks had drifted apart before"
)
UNSENT = "{}. But its weights differ between the ranks: build it with the same seed on all of them"
UNLOADABLE = "rank {} cannot load it, although it has built its own like the sender ({}: {})"
SPOILED = (
    "the state's {name!r} has changed the tensor {key} while loading it. Its load_state_dict may get the tensors that "
    "its state_dict has returned, so it must not reset or scale them"
)
BROADCASTS = (
    "{}, so the state is broadcast in the process group. That needs memory for a second state, and a fault during the "
    "copy can cost the state. Let the workers reach each other on all TCP ports"
)
NO_ROOM = "rank {} gives up its older state, because its host has no room for a copy beside it"
DEVICE_GENERATOR_BYTES = 16


@dataclass
class Handover:
    """The start of one round. All ranks call ``copy`` and then ``compare``, and ``held`` is right at every moment."""

    state: State
    held: Held
    plan: HandoverPlan
    groups: Groups
    meeting: Meeting
    attendance: Attendance
    is_checked: bool
    _first_entries: Sequence[str] = ()
    """The entries that rank 0 sends if nobody holds a state. The others were found equal, or may differ."""
    _has_nothing_to_send: bool = False
    _is_drift_fatal: bool = False
    _is_built_alike: bool = False
    """Whether this worker has built its state as the source of a kept state once did."""

    def copy(self, carried: CarryOver | None, last: Tracker | None) -> tuple[CarryOver | None, Tracker]:
        """Load the source's state. Take what this worker has from its last round, and return that for this round."""
        state, settings = self.state, None
        state.survey()
        names = state.list_names()
        self._is_drift_fatal = last is not None and must_end_job_for_drift(last.began_with)
        if self.meeting.rank == self.plan.source and self.plan.version != FRESH:
            self.meeting.publish("build", state.build)
        self.meeting.await_all("surveyed")
        self.is_checked = all(row[0] for row in self.groups.gather([self.is_checked]))
        self._is_built_alike = self.meeting.look_up("build") == state.build
        partial = self._compare_names()
        if self.plan.version == FRESH:
            carried, names = None, self._choose_first_entries(partial)
            self._first_entries = names
        else:
            carried, settings = self.groups.share((carried, state.read_settings()), self.plan.source)
        values = None
        if self.meeting.rank not in self.plan.receivers:
            values = last.savepoint.read_entries() if last and settings else {name: state.read(name) for name in names}
        copy = self._copy_entries(values, names)
        self.held.is_torn = True
        try:
            loaders = self._load(copy, settings)
        except Exception as error:
            self._discard_if_built_alike(error)
            raise
        tracker = Tracker(state, self.plan.version, carried, loaders, is_checked=self.is_checked)
        self.held.is_torn = False
        if self.held.version != FRESH:  # A new worker's state counts only once it has been compared.
            self.held.version = self.plan.version
        return carried, tracker

    def compare(self, carried: CarryOver | None) -> None:
        """Compare every value that was handed over. The loaders are compared at the first commit."""
        is_fresh = self.plan.version == FRESH
        is_compared = self.is_checked and not self._has_nothing_to_send
        pieces = self._list_compared(carried) if is_compared else {}
        digests = {key: digest_leaf(piece) for key, piece in pieces.items()}
        self.meeting.await_all("loaded")
        if is_compared and is_fresh:  # An entry that some rank cannot read is not kept, and ends no training.
            excluded = set().union(*self.groups.gather_objects(set(self.state.excluded)))
            digests = {key: digest for key, digest in digests.items() if key[0] not in excluded}
        for key in list_unequal(digests, self.groups, self.plan.source) if is_compared else ():
            if ranks := list_distant_ranks(pieces.get(key), self.groups, self.plan.version.step, self.plan.source):
                name, *keys = key[:-1]
                problem = UNEQUAL.format(name=name, source=self.plan.source, rank=ranks[0], key=keys or "its top level")
                self._refuse(ranks, problem, StateError if is_fresh or self._is_drift_fatal else StateDiscardedError)
        self.held.version = self.plan.version

    def _compare_names(self) -> set[str]:
        """Return the entries that only some ranks have. With a kept state, there must be none."""
        unequal = list_unequal(dict.fromkeys(self.state.objects, 0), self.groups, self.plan.source)
        if self.plan.version == FRESH:
            self.state.exclude(unequal, Doubt.PARTIAL)
        elif unequal:
            problem = f"the ranks have passed different states to rounds: only some have {list(unequal)}"
            self._refuse([rank for ranks in unequal.values() for rank in ranks], problem, ValueError)
        return set(unequal)

    def _discard_if_built_alike(self, error: Exception) -> None:
        """Send the job back if the next receiver would fail like this one. One with another script only fails."""
        if self.meeting.rank in self.plan.receivers and self._is_built_alike:
            raise StateDiscardedError(UNLOADABLE.format(self.meeting.rank, type(error).__name__, error)) from None

    def _refuse(self, ranks: Sequence[int], problem: str, kind: type[Exception]) -> NoReturn:
        """Raise an error because these ranks differ from the source.

        If all of them are receivers, only they fail, and the others may park.
        """
        if not is_fault_of_receivers(ranks, self.plan):
            raise kind(problem)
        self.held.is_torn = self.meeting.rank in ranks
        with suppress(RuntimeError):  # The first worker that gets past this point ends the round for the others.
            self.meeting.await_all("refused")
        if self.held.is_torn:
            self._discard_if_built_alike(error := ValueError(problem))
            raise error
        raise dist.DistNetworkError(f"rank {ranks[0]} cannot take the state: {problem}")

    def _choose_first_entries(self, partial: set[str]) -> list[str]:
        """Return the entries that rank 0 must send if nobody holds a state.

        As in plain DDP, nothing is loaded without need, and each rank keeps its own loaders and random generators.
        """
        digests = {}
        for name, value in self.state.read_all_but_loaders().items():
            with self.state.inspecting(name):
                if not _is_generator(value):
                    digests[name] = digest_leaves(self._split(dict(list_leaves(transfer.take_snapshot(value)))))
        weights = self.state.list_weights()
        unsent = name_roots(weights).intersection(self.state.excluded) - partial
        for name in unsent:
            digests[name] = digest_leaves((path, each) for path, each in weights.items() if path[0] == name)
        self.meeting.await_all("digested")
        unequal = list_unequal(digests, self.groups)
        if names := unsent.intersection(unequal):  # The script relies on rounds for equal weights.
            raise ValueError(UNSENT.format(self.state.excluded[min(names)]))
        self._has_nothing_to_send = not unequal
        return [name for name in unequal if name in self.state.list_names()]

    def _copy_entries(self, values: Mapping[str, Any] | None, names: list[str]) -> transfer.Snapshot | stream.Receiver:
        """Copy the source's entries, and return what this rank must load. A holder passes its ``values``."""
        own = None if values is None else transfer.take_snapshot(values)
        if own and not self.plan.receivers:
            return own
        if not self.attendance.can_all_stream:
            return self._broadcast(own)
        if self._has_nothing_to_send:
            return transfer.take_snapshot({})
        with closing(Chain([self.plan.source, *sorted(self.plan.receivers)], self.meeting)) as chain:
            copy = own or stream.Receiver(chain, self.state, names)
            if problem := chain.connect():
                if self.meeting.rank == 0:
                    link.tell(BROADCASTS.format(problem))
                return self._broadcast(own)
            if isinstance(copy, stream.Receiver):
                self._receive(copy)
            elif self.meeting.rank == self.plan.source:
                stream.send(chain, copy, values or {}, self.state)
        self.meeting.await_progress_of_all("copied")
        return copy

    def _receive(self, receiver: stream.Receiver) -> None:
        size = receiver.receive_header()
        if not (loads_in_place(self.held.version) or has_room_for_copy(size, memory.find_free_bytes())):
            link.tell(NO_ROOM.format(self.meeting.rank))
            self.held.version = FRESH
        receiver.receive_tensors(is_in_place=loads_in_place(self.held.version))

    def _broadcast(self, own: transfer.Snapshot | None) -> transfer.Snapshot:
        if own and self.meeting.rank == self.plan.source:
            transfer.send(copy := own, self.groups.device)
        else:
            copy = transfer.receive(self.plan.source, self.groups.device, is_needed=own is None)
        self.groups.vote(wants_to_leave=False)
        return own or copy

    def _load(
        self, copy: transfer.Snapshot | stream.Receiver, settings: Settings | None
    ) -> dict[str, transfer.Snapshot]:
        """Load the copy into the state, and return what the loaders have got."""
        state, values = self.state, copy.unpack()
        loaders = {name: transfer.take_snapshot(values[name]).copy() for name in state.loaders & values.keys()}
        tensors = list_tensors(values) if self.is_checked else {}
        trained = state.find_trained(tensors)
        digests = self._digest_own(tensors, trained)
        spare = _copy_tensors(values, digests.keys() - trained) if self.plan.version == FRESH else None
        if settings:
            state.apply_settings(settings)
            state.drop_values(but=values)
        state.load(values)
        spoiled = [path for path, digest in self._digest_own(tensors, trained).items() if digest != digests[path]]
        if spoiled and spare and trained.isdisjoint(spoiled):
            state.load(spare.unpack())
        elif spoiled:
            raise ValueError(SPOILED.format(name=spoiled[0][0], key=list(spoiled[0][1:])))
        return loaders

    def _digest_own(self, tensors: Mapping[Path, torch.Tensor], trained: set[Path]) -> dict[Path, int]:
        """Digest the tensors that an entry both owns and loads, and so could spoil.

        The comparison would not do: either all ranks spoil them alike, or it blames the receiver that has not.
        """
        digests = {}
        for path, each in tensors.items():
            if path in trained:
                digests[path] = digest_leaf(take_window(each))
            elif self.state.is_surveyed(each) and path[0] not in self.state.may_differ:
                digests[path] = digest_leaves(enumerate(split_tensor(each, PIECE_BYTES)))
        return digests

    def _list_compared(self, carried: CarryOver | None) -> dict[Path, Any]:
        """Return the pieces of the state that the ranks compare.

        A single rank could not know which of its numbers differ from rank to rank, so then only tensors count.
        """
        differing, was_alone = (carried.progress.differing, carried.world_size == 1) if carried else ((), True)
        state, is_fresh = self.state, self.plan.version == FRESH
        values = state.read_each(self._first_entries) if is_fresh else state.read_all_but_loaders()
        leaves = state.list_compared(values).items()
        kept = {path: leaf for path, leaf in leaves if path[0] not in differing and (is_dense(leaf) or not was_alone)}
        return dict(self._split(kept))

    def _split(self, leaves: Mapping[Path, Any]) -> Iterator[tuple[Path, Any]]:
        """Yield pieces of a bounded size, each with its number after its path."""
        for path, leaf in leaves.items():
            pieces = split_tensor(leaf.detach(), PIECE_BYTES) if is_dense(leaf) else [leaf]
            yield from (((*path, number), piece) for number, piece in enumerate(pieces))


def _copy_tensors(values: Mapping[str, Any], paths: set[Path]) -> transfer.Snapshot:
    """Return the entries that these paths lead into, with copies of the tensors at these paths."""
    names = {path[0] for path in paths}
    snapshot = transfer.take_snapshot({name: value for name, value in values.items() if name in names})
    addresses = {each.data_ptr() for path, each in list_tensors(values).items() if path in paths}
    return snapshot._replace(tensors=[it.clone() if it.data_ptr() in addresses else it for it in snapshot.tensors])


def _is_generator(value: object) -> bool:
    """Is this the state of a random generator of PyTorch, Python or NumPy, with no weights beside it?"""
    leaves = [leaf for _, leaf in list_leaves(value)]
    tensors = list(filter(is_dense, leaves))
    sizes = torch.get_rng_state().numel(), DEVICE_GENERATOR_BYTES
    return not any(each.is_floating_point() for each in tensors) and (
        any(each.dtype == torch.uint8 and each.numel() in sizes for each in tensors)
        or any(isinstance(leaf, list) and len(leaf) == len(random.getstate()[1]) for leaf in leaves)
        or any(isinstance(leaf, str) and leaf in ("MT19937", "PCG64") for leaf in leaves)
    )
