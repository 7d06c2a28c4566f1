"""The agent's threads, the exchange of ranks, and the trace."""

from __future__ import annotations

import os
import select
import socket
from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import groupby
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from isolated_tests import in_own_process, read_log, write_file
from torch.distributed import DistStoreError, HashStore

from rallypoint.impl.agent.job.exchange import RankExchange
from rallypoint.impl.agent.job.liveness import LivenessWatcher
from rallypoint.impl.agent.job.trace import JobTrace, encode_event
from rallypoint.impl.agent.patches import replaced
from rallypoint.impl.core.trace import TRACE_VARIABLE
from rallypoint.model.agent.job.assignments import Address
from rallypoint.model.agent.job.events import Sent, Written
from rallypoint.model.agent.job.fencing import Sign
from rallypoint.model.agent.job.machine import recording
from rallypoint.model.agent.job.record import Record


def _is_refused(read: Callable[[], object]) -> bool:
    try:
        read()
    except DistStoreError:
        return True
    return False


@pytest.mark.parametrize("origin", ["this round", "another round", ""])
@pytest.mark.parametrize("is_over", [False, True])
@pytest.mark.parametrize("is_mixed", [False, True])
def test_a_node_that_was_held_up_takes_no_value_of_another_round(origin, is_over, is_mixed):
    """For a value that names no origin, such as ``mixed``, the store says whether the round is over."""
    store = HashStore()
    infos: list[Any] = [SimpleNamespace(store=store, rank=rank, world_size=2) for rank in range(2)]
    first, second = (RankExchange(info, f"ticket{info.rank}", lambda: is_over) for info in infos)
    first.publish_address(Address("host", 1), (), origin)
    assert _is_refused(partial(second.wait_for_address, "this round")) == ("another" in origin if origin else is_over)
    for exchange, proposal in (first, is_mixed), (second, not is_mixed), (second, None):
        if is_mixed and is_over:
            assert _is_refused(partial(exchange.is_mixed, proposal))
        else:
            assert exchange.is_mixed(proposal) == is_mixed


@pytest.mark.parametrize("ending", ["last word", "another word", "silence"])
@pytest.mark.parametrize("had_hiccup", [False, True])
@in_own_process
def test_a_closed_liveness_connection_proves_a_stop_only_after_the_guards_message(ending, had_hiccup):
    """The watched node listens on the loopback address."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        watcher = LivenessWatcher("127.0.0.1", listener.getsockname()[1], "node1")
        if had_hiccup:
            listener.accept()[0].close()
        connection = listener.accept()[0]
        alarm = watcher.descriptor()
        assert alarm is not None
        assert not watcher.refused.is_set()
    with connection, closing(watcher):
        connection.sendall({"last word": b"node1", "another word": b"node2", "silence": b""}[ending])
        connection.close()
        select.select([alarm], [], [])
        assert watcher.refused.is_set()
        assert watcher.sign is (Sign.GUARD_WORD if ending == "last word" else Sign.REFUSED)
        assert watcher.descriptor() is None


EVENTS = (Sent(Record(), Record(round=1)), Written(Record(), Record(round=1)), Written(Record(), Record(round=2)))


@pytest.mark.ci
@pytest.mark.parametrize("events", [EVENTS, (EVENTS[1], EVENTS[1], EVENTS[0])])
@pytest.mark.parametrize("folder", ["", "traces", "file"])
@in_own_process
def test_a_trace_has_each_new_event_and_never_ends_the_job(events, folder):
    write_file("file", "")
    os.environ[TRACE_VARIABLE] = folder
    setup: Any = SimpleNamespace(run_id="run", rules=SimpleNamespace(min_nodes=1, max_nodes=2, node_unit=1))
    with replaced(recording, "to_json", lambda _: "{}"):
        trace = JobTrace(setup)
    for event in events:
        trace.record(event)
    files = list(Path().rglob("*.trace"))
    assert (len(files), len(read_log().splitlines())) == (folder == "traces", folder == "file")
    for file in files:
        opened, began, *lines = file.read_bytes().splitlines(keepends=True)
        assert (opened.split()[0], began.split()[0]) == (b"Opened", b"Began")
        assert lines == [line for line, _ in groupby(map(encode_event, events))]
