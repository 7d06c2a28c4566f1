"""Translates between PyTorch's pickled rendezvous state and the model's document.

A node is ``ADDRESS_PID_NUMBER`` in the model, with ``/plain`` behind it if it runs PyTorch's handler: ours have numbers
from FIRST_RALLYPOINT_ID on. *Marks* are what only ours know: nodes without a heartbeat, which PyTorch's handler carries
along unread.
"""

from __future__ import annotations

import pickle
import time
from copy import copy
from datetime import datetime, timedelta, timezone

from torch.distributed.elastic.rendezvous.dynamic_rendezvous import _NodeDesc, _RendezvousState

from rallypoint.impl.dynamic.safe_pickle import unpickle_state
from rallypoint.impl.dynamic.trace import INDEXES_PER_STATE
from rallypoint.model.core.refusal import NOTICE
from rallypoint.model.core.run import FAILED, SUCCEEDED
from rallypoint.model.dynamic.document import NOTHING, PYTORCH_SUFFIX, Document

FIRST_RALLYPOINT_ID = 1_000_000
# From this id on, a node has a key for its heartbeat, and notifies the others when it changes the document.
FIRST_FOLLOWER_ID = 1 << 49
SIZE = "rallypoint/size"  # with the size of a round in the place of the process, and its number
BOUNDS = "rallypoint/nnodes"  # with the lowest and the highest number of nodes
INDEX = "rallypoint/index"  # counts the changes of the document: it orders the records of all nodes
OUTCOMES = {_NodeDesc(outcome, 0, 0): outcome for outcome in (SUCCEEDED, FAILED)}
REFUSAL = _NodeDesc("rallypoint/refusal", 0, 0)  # A state with this mark is stored behind the notice.
PICKLED_NOTICE = pickle.GLOBAL + NOTICE.encode() + b"refusal\n"  # No module has this name, and the error quotes it.


def name_of(node: _NodeDesc) -> str:
    return f"{node.addr}_{node.pid}_{node.local_id}" + ("" if node.local_id >= FIRST_RALLYPOINT_ID else PYTORCH_SUFFIX)


def node_of(name: str) -> _NodeDesc:
    address, process, number = name.removesuffix(PYTORCH_SUFFIX).rsplit("_", 2)
    return _NodeDesc(address, int(process), int(number))


def number_of(name: str) -> int:
    return int(name.removesuffix(PYTORCH_SUFFIX).rpartition("_")[2])


def is_follower_name(text: str) -> bool:
    try:
        return name_of(node := node_of(text)) == text and node.local_id >= FIRST_FOLLOWER_ID
    except ValueError:
        return False


def pytorch_nodes(state: _RendezvousState) -> frozenset[str]:
    """Return the nodes that follow PyTorch's rules: their only heartbeat is the one in the state."""
    return frozenset(name_of(node) for node in state.last_heartbeats if node.local_id < FIRST_FOLLOWER_ID)


def _is_mark(node: _NodeDesc) -> bool:
    return node in OUTCOMES or node.addr.startswith("rallypoint/")


def _names(nodes: set[_NodeDesc]) -> tuple[str, ...]:
    return tuple(sorted(name_of(node) for node in nodes if not _is_mark(node)))


def document_of(state: _RendezvousState) -> Document:
    marks = [node for node in state.wait_list | state.redundancy_list if _is_mark(node)]
    sizes = [node.pid for node in marks if node.addr == SIZE and node.local_id == state.round]
    return Document(
        round=state.round,
        complete=state.complete,
        last_call=state.deadline is not None,
        closed=state.closed,
        participants=tuple(sorted((name_of(node), rank) for node, rank in state.participants.items())),
        waiting=_names(state.wait_list),
        spares=_names(state.redundancy_list),
        beating=tuple(sorted(map(name_of, state.last_heartbeats))),
        size=max(sizes, default=0) if state.complete else 0,
        outcome=min((OUTCOMES[node] for node in marks if node in OUTCOMES), default="") if state.closed else "",
        bounds=bounds_of(state) or (),
    )


def bounds_of(state: _RendezvousState) -> tuple[int, int] | None:
    """Return the --nnodes of the run, or None if no node has written them."""
    return next(((node.pid, node.local_id) for node in state.redundancy_list if node.addr == BOUNDS), None)


def index_of(state: _RendezvousState) -> int:
    return next((node.pid for node in state.redundancy_list if node.addr == INDEX), 0)


def state_of(document: Document, before: _RendezvousState, me: str, last_call: float) -> _RendezvousState:
    """Return the state that replaces ``before``, with a new heartbeat of ``me``. ``last_call`` is in seconds."""
    now, state = datetime.now(timezone.utc), _RendezvousState()
    state.round, state.complete, state.closed = document.round, document.complete, document.closed
    if document.last_call:
        state.deadline = before.deadline or now + timedelta(seconds=last_call)
    known = {name_of(node): (node, beat) for node, beat in before.last_heartbeats.items()}
    known[me] = node_of(me), now

    def entry(name: str) -> tuple[_NodeDesc, datetime]:
        """One object for each node is pickled once, and so every reader has to build it only once."""
        if name not in known:
            known[name] = node_of(name), now
        return known[name]

    state.participants = {entry(name)[0]: rank for name, rank in document.participants}
    state.wait_list = {entry(name)[0] for name in document.waiting}
    state.redundancy_list = {entry(name)[0] for name in document.spares}
    state.last_heartbeats = dict(map(entry, document.beating))
    state.redundancy_list.add(
        _NodeDesc(INDEX, (index_of(before) or time.time_ns() // 10**6 * INDEXES_PER_STATE) + 1, 0)
    )
    if document.bounds:
        state.redundancy_list.add(_NodeDesc(BOUNDS, *document.bounds))
    if document.size:
        state.redundancy_list.add(_NodeDesc(SIZE, document.size, document.round))
    if has_refusal(before) and document.round == before.round and not document.closed:
        state.redundancy_list.add(REFUSAL)
    if document.outcome:  # in the wait list it calls all members back, PyTorch's too, and they find the run closed
        (state.wait_list if document.outcome == FAILED else state.redundancy_list).add(
            _NodeDesc(document.outcome, 0, 0)
        )
    return state


def has_refusal(state: _RendezvousState) -> bool:
    return REFUSAL in state.redundancy_list


def with_refusal(state: _RendezvousState) -> _RendezvousState:
    after = copy(state)
    after.redundancy_list = state.redundancy_list | {REFUSAL}
    return after


def with_heartbeat(state: _RendezvousState, me: str) -> _RendezvousState:
    """Return the state with a new heartbeat of ``me``."""
    after = copy(state)
    after.last_heartbeats = {**state.last_heartbeats, node_of(me): datetime.now(timezone.utc)}
    return after


def with_heartbeats(state: _RendezvousState, times: dict[str, datetime]) -> _RendezvousState:
    """Return the state with these heartbeats, as far as it names their nodes."""
    after = copy(state)
    after.last_heartbeats = {node: times.get(name_of(node), old) for node, old in state.last_heartbeats.items()}
    return after


def load_state(text: bytes | None) -> _RendezvousState:
    """Return the state in an untrusted pickle, or an empty one for None. Raises RendezvousStateError."""
    return _RendezvousState() if text is None else unpickle_state(text.removeprefix(PICKLED_NOTICE))


def dump_state(state: _RendezvousState) -> bytes:
    notice = PICKLED_NOTICE if has_refusal(state) else b""
    return notice + pickle.dumps(state)


assert document_of(_RendezvousState()) == NOTHING
