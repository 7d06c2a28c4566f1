"""The shared state as the store holds it: PyTorch's pickle, and a *summary* behind it.

Every node reads the state after each change, but most need only its document. The summary holds that in a form that is
much quicker to read than the pickle. It follows the end of the pickle, where ``pickle.loads`` does not look. A writer
that knows no summaries drops it, so there is never an outdated one.

    PICKLE  zlib(JSON)  the length of that, in 4 bytes  END_OF_SUMMARY
"""

from __future__ import annotations

import json
import zlib
from datetime import datetime
from functools import cached_property
from itertools import compress

from torch.distributed.elastic.rendezvous import RendezvousStateError
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import _RendezvousState

from rallypoint.impl.dynamic import wire
from rallypoint.impl.dynamic.safe_pickle import MAX_STATE_BYTES
from rallypoint.model.dynamic.document import Document

END_OF_SUMMARY = b"rallypoint/1"  # A pickle ends with a full stop.
LENGTH_BYTES = 4
WAITING, SPARE, UNPLACED = -1, -2, -3  # The place of a participant is its rank.


class SharedState:
    """One value of the state's key, or None for no state. The pickle is parsed only when it is needed.

    ``parsed`` is the pickle's content, if that is known. The document of ``before`` is shared if it is the same.
    The constructor and the properties raise RendezvousStateError.
    """

    document: Document
    index: int
    names: frozenset[str]
    """The nodes that have a heartbeat."""
    pytorch_nodes: frozenset[str]

    def __init__(
        self, text: bytes | None, parsed: _RendezvousState | None = None, before: SharedState | None = None
    ) -> None:
        self.text = text
        self._pickle, self._summary = _split(text)
        self._parsed = parsed
        self.pytorch_nodes = frozenset()
        if before is not None and self._summary and self._summary == before._summary:
            self.document, self.index, self.names = before.document, before.index, before.names
            return
        if self._summary:
            self.document, self.index = _decode(self._summary)
        else:
            state = self.parsed
            self.document, self.index = wire.document_of(state), wire.index_of(state)
            self.pytorch_nodes = wire.pytorch_nodes(state)
        self.names = frozenset(self.document.beating)

    @property
    def parsed(self) -> _RendezvousState:
        if self._parsed is None:
            state = wire.load_state(self._pickle)
            if self._summary and (wire.document_of(state), wire.index_of(state)) != (self.document, self.index):
                raise _damaged("does not say what its pickle says")
            self._parsed = state
        return self._parsed

    @cached_property
    def heartbeats(self) -> dict[str, datetime]:
        return {wire.name_of(node): written for node, written in self.parsed.last_heartbeats.items()}


def dump_with_summary(state: _RendezvousState) -> bytes:
    """Return the value to store. It has no summary beside PyTorch's nodes, as all read the pickle then."""
    text, document, index = wire.dump_state(state), wire.document_of(state), wire.index_of(state)
    summary = _encode(document, index)
    if wire.pytorch_nodes(state) or _decode(summary) != (document, index):  # Its form has one place for each name.
        return text
    return text + summary + len(summary).to_bytes(LENGTH_BYTES, "big") + END_OF_SUMMARY


def _split(text: bytes | None) -> tuple[bytes | None, bytes]:
    if text is None or not text.endswith(END_OF_SUMMARY):
        return text, b""
    end = len(text) - len(END_OF_SUMMARY) - LENGTH_BYTES
    start = max(0, end - int.from_bytes(text[end : end + LENGTH_BYTES], "big"))
    return text[:start], text[start:end]


def _encode(document: Document, index: int) -> bytes:
    places = dict.fromkeys(document.waiting, WAITING) | dict.fromkeys(document.spares, SPARE)
    places |= document.participants
    fields = [
        *(index, document.round, document.complete, document.last_call, document.closed),
        *(document.size, document.outcome, document.bounds, document.beating),
        [places.get(name, UNPLACED) for name in document.beating],
    ]
    return zlib.compress(json.dumps(fields, separators=(",", ":")).encode(), 1)


def _decode(summary: bytes) -> tuple[Document, int]:
    try:
        reader = zlib.decompressobj()
        fields = json.loads(reader.decompress(summary, MAX_STATE_BYTES))
        if not reader.eof or list(map(type, fields)) != [int, int, bool, bool, bool, int, str, list, list, list]:
            raise ValueError("its fields are not the usual ones")
        index, number, complete, last_call, closed, size, outcome, bounds, names, places = fields
        if set(map(type, names)) - {str} or set(map(type, (*bounds, *places))) - {int} or len(bounds) not in (0, 2):
            raise ValueError("a name or a number is of the wrong kind")
        participants = tuple(pair for pair in zip(names, places, strict=True) if pair[1] >= 0)
    except (zlib.error, ValueError, TypeError, RecursionError) as error:
        raise _damaged(f"cannot be read: {error}") from error
    waiting, spares = (tuple(compress(names, map(place.__eq__, places))) for place in (WAITING, SPARE))
    lists = participants, waiting, spares, tuple(names)
    return Document(number, complete, last_call, closed, *lists, size, outcome, tuple(bounds)), index


def _damaged(problem: str) -> RendezvousStateError:
    return RendezvousStateError(f"The shared state of the rendezvous is not one: its summary {problem}")
