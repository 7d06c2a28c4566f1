"""The summary behind the pickle says what the pickle says, and a damaged one is an error."""

import json
import pickle
import tracemalloc
import zlib
from base64 import b64encode

import pytest
from hypothesis import given
from hypothesis import strategies as st
from torch.distributed.elastic.rendezvous import RendezvousStateError

from rallypoint.cli.protocols.dynamic import report_of
from rallypoint.impl.dynamic import wire
from rallypoint.impl.dynamic.shared_state import END_OF_SUMMARY, SharedState, dump_with_summary
from rallypoint.model.dynamic.document import Document

NAMES = tuple(sorted(f"{host}_1_{wire.FIRST_FOLLOWER_ID}" for host in ("a", "b_2", "::1", "höst", 'c"\n')))
ROUND = Document(3, True, participants=((NAMES[0], 0),), spares=NAMES[1:2], beating=NAMES[:2], size=1, bounds=(1, 1))
FIELDS = [1, 0, False, False, False, 0, "", [], [NAMES[0]], [0]]


def state_of(document):
    return wire.state_of(document, wire.load_state(None), NAMES[0], 30)


def with_summary(summary):
    return wire.dump_state(state_of(ROUND)) + summary + len(summary).to_bytes(4, "big") + END_OF_SUMMARY


def summary_of(fields):
    return zlib.compress(json.dumps(fields).encode())


@st.composite
def documents(draw):
    places = draw(st.dictionaries(st.sampled_from(NAMES), st.sampled_from([0, 1, 2, "waiting", "spare", "none"])))
    complete, last_call, closed = draw(st.tuples(*[st.booleans()] * 3))
    return Document(
        draw(st.integers(0, 99)),
        complete,
        last_call,
        closed,
        participants=tuple(sorted(pair for pair in places.items() if isinstance(pair[1], int))),
        waiting=tuple(name for name in NAMES if places.get(name) == "waiting"),
        spares=tuple(name for name in NAMES if places.get(name) == "spare"),
        beating=tuple(sorted(places)),
        size=draw(st.integers(0, 5)) * complete,
        outcome=draw(st.sampled_from(["", "failed", "succeeded"])) * closed,
        bounds=draw(st.sampled_from([(), (1, 5)])),
    )


@given(documents())
def test_the_summary_gives_the_document_without_the_pickle_and_no_other_reader_minds_it(document):
    text = dump_with_summary(state := state_of(document))
    shared = SharedState(text, before=SharedState(dump_with_summary(state_of(ROUND))))
    assert (shared.document, shared.index, shared._parsed) == (document, wire.index_of(state), None)
    assert vars(shared.parsed) == vars(pickle.loads(text)) == vars(wire.load_state(text)) == vars(state)


def test_new_heartbeats_leave_the_same_document():
    before = SharedState(dump_with_summary(state_of(ROUND)))
    after = SharedState(dump_with_summary(wire.with_heartbeat(before.parsed, NAMES[1])), before=before)
    assert after.document is before.document
    assert after.heartbeats[NAMES[1]] > before.heartbeats[NAMES[1]]


@pytest.mark.parametrize(
    "document",
    [
        ROUND._replace(beating=(*ROUND.beating, "z_1_1/plain")),
        ROUND._replace(beating=NAMES[:1]),
        ROUND._replace(waiting=NAMES[:1]),
    ],
    ids=["a node of PyTorch", "a node without a heartbeat", "a node in two places"],
)
def test_some_states_get_no_summary(document):
    text = dump_with_summary(state := state_of(document))
    assert text == wire.dump_state(state)
    assert SharedState(text).document == document


@pytest.mark.parametrize(
    "summary",
    [
        b"no zlib",
        summary_of(FIELDS)[:-1],
        zlib.compress(b"[" * 100_000),
        *map(summary_of, [1, FIELDS[1:], [*FIELDS[:-1], []], [*FIELDS[:-1], ["0"]], [*FIELDS[:-2], [1], [0]]]),
        summary_of([*FIELDS[:-3], [1], *FIELDS[-2:]]),
    ],
    ids=range(9),
)
def test_a_damaged_summary_is_a_state_error(summary):
    with pytest.raises(RendezvousStateError, match="its summary cannot be read"):
        SharedState(with_summary(summary))
    assert "its summary cannot be read" in report_of("job", b64encode(with_summary(summary)).decode(), 9).broken


def test_a_summary_that_contradicts_its_pickle_is_a_state_error():
    with pytest.raises(RendezvousStateError, match="does not say what its pickle says"):
        _ = SharedState(with_summary(summary_of(FIELDS))).parsed


def test_a_small_summary_does_not_unpack_to_a_large_one():
    text = with_summary(zlib.compress(bytes(50_000_000), 1))
    tracemalloc.start()
    try:
        with pytest.raises(RendezvousStateError):
            SharedState(text)
        assert tracemalloc.get_traced_memory()[1] < 10_000_000
    finally:
        tracemalloc.stop()
