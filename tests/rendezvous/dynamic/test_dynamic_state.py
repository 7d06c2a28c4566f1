"""The reader of PyTorch's pickled state trusts no input (defect D-L), and gives the model the right document."""

from __future__ import annotations

import pickle
import pickletools
import tracemalloc
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from torch.distributed.elastic.rendezvous import RendezvousStateError
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import _NodeDesc, _RendezvousState

from rallypoint.impl.dynamic import wire
from rallypoint.impl.dynamic.safe_pickle import _SHORT_STEPS, unpickle_state
from rallypoint.model.dynamic.document import Document


def a_state() -> _RendezvousState:
    one = _RendezvousState()
    nodes = [_NodeDesc(f"host{number}", 100 + number, number) for number in range(3)]
    one.round, one.complete, one.deadline = 3, True, datetime.now(timezone.utc)
    one.participants = {nodes[0]: 0, nodes[1]: 1}
    one.wait_list, one.redundancy_list = {nodes[2]}, {nodes[1]}
    one.last_heartbeats = dict.fromkeys(nodes, datetime.now(timezone.utc))
    return one


@pytest.mark.covers("D-L")
@pytest.mark.parametrize("protocol", range(4, pickle.HIGHEST_PROTOCOL + 1))  # 4: Python's default from 3.8 on
def test_a_state_that_pytorch_has_pickled_is_read_unchanged(protocol: int) -> None:
    for one in (_RendezvousState(), a_state()):
        assert vars(unpickle_state(pickle.dumps(one, protocol))) == vars(one)


def damaged(**fields: Any) -> bytes:
    one = a_state()
    vars(one).update(fields)
    return pickle.dumps(one)


NO_DATE = datetime(bytes([7, 234, 1, 64, 0, 0, 0, 0, 0, 0]), timezone.utc)  # The 64th of January, as pickle builds it.
# A pickle that sets an attribute of the class itself: ``_RendezvousState.closed = True``.
DEFACED = (
    b"\x80\x04\x8c\x37torch.distributed.elastic.rendezvous.dynamic_rendezvous\x8c\x10_RendezvousState\x93"
    b"N}\x8c\x07defaced\x88s\x86b."
)


@pytest.mark.covers("D-L")
@pytest.mark.parametrize(
    ("state", "complaint"),
    [
        (b"", "pickle exhausted before seeing STOP"),
        (b"\x80\x04N.", "it is no rendezvous state"),
        (pickle.dumps(a_state())[:-9], "pickle data was truncated|is not one"),
        (pickle.dumps(a_state().participants), "it is no rendezvous state"),
        (damaged(participants=[]), "it holds a list"),
        (damaged(round=None), "its round is missing or of the wrong kind"),
        (damaged(extra=1), "unknown field 'extra'"),
        (damaged(participants={_NodeDesc("a", "1", 2): 0}), "a node is not an address with two numbers"),  # type: ignore[arg-type]
        (damaged(wait_list={1}), "its wait_list has something else than nodes"),
        (damaged(participants=a_state().last_heartbeats), "a participant's rank is no number"),
        (damaged(closed=Path("/")), "it asks for pathlib"),
        (damaged(last_heartbeats=a_state().participants), "its last_heartbeats are no times with a time zone"),
        (damaged(deadline=NO_DATE), "day .* range"),
        (damaged(last_heartbeats={_NodeDesc("a", 1, 2): NO_DATE}), "day .* range"),
        (DEFACED, "it is no rendezvous state"),
    ],
)
def test_any_other_pickle_is_a_state_error(state: bytes, complaint: str) -> None:
    with pytest.raises(RendezvousStateError, match=complaint):
        unpickle_state(state)
    assert not hasattr(_RendezvousState, "defaced")


@pytest.mark.covers("D-L")
@pytest.mark.parametrize(
    "step", [b"r\xff\xff\xff\x0f", b"p268435455\n", b"B\xff\xff\xff\x7f", b"\x96" + b"\xff" * 4 + b"\0" * 4]
)
def test_a_small_pickle_cannot_allocate_gigabytes(step: bytes) -> None:
    """The opcodes store a value at memo index 268,435,455, or announce two or four gigabytes of data."""
    tracemalloc.start()
    try:
        with pytest.raises(RendezvousStateError):
            unpickle_state(b"\x80\x05]" + step + b".")
        assert tracemalloc.get_traced_memory()[1] < 50_000_000  # What other threads allocate counts, too.
    finally:
        tracemalloc.stop()


@pytest.mark.covers("D-L")
@given(st.data())
def test_the_fast_check_accepts_no_opcode_that_the_full_check_refuses(data: st.DataObject) -> None:
    state = bytearray(pickle.dumps(a_state()))
    assert _SHORT_STEPS.fullmatch(state)
    at = data.draw(st.sampled_from([at for _, _, at in pickletools.genops(bytes(state))]))
    step = data.draw(
        st.sampled_from([b"q\x01", b"r\xff\xff\xff\x0f", b"p9\n", b"B\xff\xff\xff\x7f", b"\x96" + bytes(8)])
    )
    state[at:at] = step
    assert not _SHORT_STEPS.fullmatch(state)


OURS, PLAIN = f"host0_100_{wire.FIRST_RALLYPOINT_ID}", "host_1_101_1/plain"


@pytest.mark.parametrize(
    "document",
    [
        Document(),
        Document(bounds=(1, 2)),
        Document(last_call=True, participants=((OURS, 0), (PLAIN, 0)), beating=(OURS, PLAIN)),
        Document(3, True, participants=((OURS, 1), (PLAIN, 0)), spares=("c_1_9/plain",), beating=(OURS, PLAIN), size=2),
        Document(closed=True, waiting=(PLAIN,), outcome="failed"),
        Document(4, True, closed=True, participants=((PLAIN, 0),), outcome="succeeded"),
    ],
)
def test_a_document_is_read_as_it_was_written(document: Document) -> None:
    """The round trip uses PyTorch's own classes, to which our markers look like idle nodes."""
    state = pickle.loads(wire.dump_state(wire.state_of(document, _RendezvousState(), OURS, 30)))
    assert wire.document_of(state) == document
    assert set(state.last_heartbeats) == {wire.node_of(name) for name in document.beating}


def test_a_heartbeat_changes_nothing_else() -> None:
    before = a_state()
    me = wire.name_of(next(iter(before.participants)))
    after = wire.with_heartbeat(before, me)
    assert vars(after) | {"last_heartbeats": before.last_heartbeats} == vars(before)
    changed = {node for node, beat in after.last_heartbeats.items() if before.last_heartbeats[node] != beat}
    assert changed == {wire.node_of(me)}


def test_the_mark_of_another_round_is_ignored() -> None:
    """A node of PyTorch leaves the marks as they are when it begins a new round."""
    state = wire.state_of(Document(3, True, participants=((OURS, 0),), size=1), _RendezvousState(), OURS, 30)
    state.round = 4
    assert wire.document_of(state).size == 0
