"""The contracts of the agent's threads, of the rank exchange, and of its trace."""

from __future__ import annotations

import os
import select
import socket
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from itertools import groupby, product
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from torch.distributed import DistError, DistStoreError

from rallypoint.impl.agent import preloading
from rallypoint.impl.agent.patches import replaced
from rallypoint.impl.core.trace import TRACE_VARIABLE
from rallypoint.impl.job import progress
from rallypoint.impl.job.announcer import Announcer
from rallypoint.impl.job.exchange import RankExchange
from rallypoint.impl.job.liveness import LivenessWatcher
from rallypoint.impl.job.trace import JobTrace, encode_event
from rallypoint.model.job.assignments import Address
from rallypoint.model.job.events import Sent, Written
from rallypoint.model.job.fencing import Sign
from rallypoint.model.job.identity import Launch
from rallypoint.model.job.machine import recording
from rallypoint.model.job.record import Record
from rallypoint.testing.contracts.contract import for_all
from rallypoint.testing.contracts.drivers.isolation import await_that, isolated, read_log, write_file
from rallypoint.testing.contracts.drivers.reports import create_store


def _is_refused(read: Callable[[], object]) -> bool:
    try:
        read()
    except DistStoreError:
        return True
    return False


@for_all(origin=["this round", "another round", ""])
def a_node_that_was_held_up_takes_no_value_of_another_round(origin: str, is_over: bool, is_mixed: bool) -> None:
    """An earlier release does not name the origin of an address, and no release names that of ``mixed``."""
    store = create_store()
    infos: list[Any] = [SimpleNamespace(store=store, rank=rank, world_size=2) for rank in range(2)]
    first, second = (RankExchange(info, f"ticket{info.rank}", lambda: is_over) for info in infos)
    first.publish_address(Address("host", 1), (), origin)
    assert _is_refused(partial(second.wait_for_address, "this round")) == ("another" in origin if origin else is_over)
    for exchange, proposal in (first, is_mixed), (second, not is_mixed), (second, None):
        if is_mixed and is_over:
            assert _is_refused(partial(exchange.is_mixed, proposal))
        else:
            assert exchange.is_mixed(proposal) == is_mixed


@isolated
@for_all(ending=["last word", "another word", "silence"])
def only_a_nodes_last_word_proves_its_end(ending: str, had_hiccup: bool) -> None:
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


@isolated
@for_all(relaunched=["same", "another command", "another script"])
def a_standby_learns_the_imports_of_the_first_rank_of_its_program(is_first: bool, relaunched: str) -> None:
    store = create_store()
    rendezvous: Any = SimpleNamespace(job_store=lambda: store)
    member = mock.Mock(is_learning=True, starts=1, has_first_rank=is_first, script_digest="a")
    standby = mock.Mock(is_learning=True, starts=0, has_first_rank=False)
    standby.script_digest = "b" if relaunched == "another script" else "a"
    member.learn.return_value = standby.learn.return_value = b"numpy /lib\n"
    launches = [Launch("role", (), stable=(it,)) for it in ("a", "b" if relaunched == "another command" else "a")]
    with replaced(preloading, "LEARN_INTERVAL_S", 0.001), replaced(preloading, "SHARE_INTERVAL_S", 0.001):
        for spares, launch in zip((member, standby), launches, strict=True):
            with preloading.learning_imports(spares, rendezvous, launch):
                await_that(partial(_was_called_twice, spares.learn))
    assert {call.args for call in member.learn.call_args_list} == {(b"",)}
    assert standby.learn.call_args_list[0].args == (b"numpy /lib\n" if is_first and relaunched == "same" else b"",)


def _was_called_twice(function: mock.Mock) -> bool:
    return len(function.call_args_list) >= 2


@isolated
@for_all(changes_at_s=[10, 100])
def a_waiting_node_logs_each_change_and_reminds_at_growing_intervals(changes_at_s: int) -> None:
    os.truncate(".log", 0)
    clock = SimpleNamespace(now=1000)
    clock.monotonic = lambda: clock.now

    def describe_wait() -> str:
        clock.now = min(clock.now + 10, 1150)
        return "early" if clock.now <= 1000 + changes_at_s else "late"

    with replaced(progress, "time", clock), replaced(progress, "PROGRESS_INTERVAL_S", 0.001):
        with progress.progress_logged(describe_wait):
            await_that(lambda: clock.now == 1150)
        await_that(lambda: threading.active_count() == 1)
    lines = ["early (10", "late (20", "late (40", "late (80"]
    if changes_at_s == 100:
        lines = ["early (10", "early (30", "early (60", "late (110"]
    assert read_log().splitlines() == [f"rallypoint: {line} s)" for line in lines]


@isolated
@for_all()
def a_silent_store_delays_the_announcement_of_a_signal_but_not_the_workers(is_silent: bool, fails: bool) -> None:
    answers, moments = threading.Event(), []

    def update_record(change: Any) -> Record:
        moments.append(change.moment)
        answers.wait()
        if fails:
            raise DistError("the store is gone")
        return Record(signal_time=7)

    job: Any = SimpleNamespace(update_record=update_record)
    action: Any = SimpleNamespace(round_id="a", number=15, lead_s=1000, limit_s=0 if is_silent else 3600)
    if not is_silent:
        answers.set()
    announcer = Announcer(job)
    announcer.finish()
    assert announcer.announce(action).moment == (0 if is_silent or fails else 7)
    join = threading.Thread.join

    def answer_and_join(thread: threading.Thread) -> None:
        answers.set()
        join(thread)

    has_raised = False
    with replaced(threading.Thread, "join", answer_and_join):
        try:
            announcer.finish()
        except DistError:
            has_raised = True
    assert has_raised == (is_silent and fails)
    assert moments[0] > time.time()


EVENTS = (Sent(Record(), Record(round=1)), Written(Record(), Record(round=1)), Written(Record(), Record(round=2)))


@isolated
@for_all(events=list(product(EVENTS, repeat=2)), folder=["", "traces", "file"])
def a_trace_has_each_new_event_and_never_ends_the_job(events: Sequence[Sent | Written], folder: str) -> None:
    os.truncate(".log", 0)
    write_file("file", "")
    os.environ[TRACE_VARIABLE] = folder
    setup: Any = SimpleNamespace(run_id="run", rules=SimpleNamespace(min_nodes=1, max_nodes=2, node_unit=1))
    with replaced(recording, "to_json", lambda _: "{}"):
        trace = JobTrace(setup)
    for event in events:
        trace.record(event)
    files = list(Path().rglob("*.trace"))
    assert (len(files), read_log().count("trace ends here")) == (folder == "traces", folder == "file")
    for file in files:
        opened, began, *lines = file.read_bytes().splitlines(keepends=True)
        assert (opened.split()[0], began.split()[0]) == (b"Opened", b"Began")
        assert lines == [line for line, _ in groupby(map(encode_event, events))]
        file.unlink()
