"""Drawn jobs on every backend; that the model rejects mutants of a recorded run; the workers' nursery."""

from __future__ import annotations

import os
import re
import signal
from contextlib import closing
from dataclasses import replace

import pytest
from hypothesis import Phase, settings
from hypothesis.database import InMemoryExampleDatabase
from real_settings import real_settings

from rallypoint.live.machine import worker
from rallypoint.live.machine.draw import HARMS_SERVER, JobSpace, explore
from rallypoint.live.machine.registry import backends
from rallypoint.live.machine.run import in_session, run_property
from rallypoint.live.machine.script import KINDS, OURS, Script, arrival
from rallypoint.live.processes.fork_server import ForkServer
from rallypoint.live.traces.record import LEASE, MEET, History, Met, Record
from rallypoint.live.traces.recorded import RecordedRun
from rallypoint.live.traces.replay import RejectedError, replay
from rallypoint.model.etcd import store as etcd
from rallypoint.model.verdicts import HOLDS

pytestmark = pytest.mark.ci

SOME_JOB = Script(2, 3, (*arrival(0, 0, ""), *arrival(1, 3, ""), *arrival(2, 8, "grouped 1")), last_call=1)


@pytest.fixture(scope="module")
def played() -> RecordedRun:
    """One run that is as it should be."""
    run = in_session(JobSpace(), lambda session: session.check(SOME_JOB) or session.runs[0])
    assert run.failure is None
    return run


@pytest.mark.parametrize("backend", [pytest.param(it, marks=[pytest.mark.v3] * it.endswith("3")) for it in backends()])
@pytest.mark.timeout(0)
def test_random_jobs_hold(backend: str) -> None:
    chosen = real_settings(examples=16 if backend == JobSpace().backend else 10, steps=20)
    result = run_property(JobSpace(backend), chosen)
    print(f"{result.size()}; {result.seconds:.0f} s")
    assert (result.verdict, result.failure) == (HOLDS, None)
    assert result.counts["examples"] >= chosen.max_examples
    assert result.counts["events validated"] >= 5 * (chosen.max_examples - 1)


@pytest.mark.parametrize("backend", ["rallypoint-etcd", pytest.param("rallypoint-c10d", marks=pytest.mark.slow)])
@pytest.mark.timeout(0)
def test_random_jobs_with_upstream_among_them_hold(backend: str) -> None:
    chosen = real_settings(examples=8, steps=20)
    result = run_property(JobSpace(backend, KINDS), chosen)
    assert (result.verdict, result.failure) == (HOLDS, None)
    assert result.counts["groups"] >= min(2, chosen.max_examples // 4)


def test_a_failure_on_the_users_etcd_goes_to_the_example_database_and_leaves_no_key(own_etcd, pytestconfig) -> None:
    database = InMemoryExampleDatabase()
    chosen = settings(max_examples=50, derandomize=False, database=database, phases=[Phase.generate])
    result = run_property(JobSpace(fault="rank_always_zero", endpoint=own_etcd.get_endpoint()), chosen)
    assert result.verdict == "violated"
    assert any(database.data.values()) == (pytestconfig.option.hypothesis_seed is None)  # A seed switches it off.
    assert [leaf.key for leaf in own_etcd.get_client().read("/", recursive=True).leaves if leaf.key] == []


def test_no_job_on_the_users_etcd_harms_it() -> None:
    scripts: list[Script] = []
    explore(JobSpace(endpoint="host"), scripts.append, 1, 60, 20)
    assert not {step.do for script in scripts for step in script.steps} & set(HARMS_SERVER)


# --- mutants of a recorded run ------------------------------------------------------------------------------------


def _records(history: History) -> list[Record]:
    return [item for item in history if isinstance(item, Record)]


def _find(played: RecordedRun, text: str) -> tuple[int, Record]:
    """The first write of a worker's machine whose new value matches, and its worker."""
    for slot, history in enumerate(played.histories):
        for record in _records(history):
            done = record.kind == MEET and isinstance(record.reply, etcd.Done)
            if done and isinstance(record.request, etcd.Cas) and re.search(text, record.request.value):
                return slot, record
    raise AssertionError(f"no write of {text}")


def _changed(played: RecordedRun, slot: int, old: Record | Met, new: Record | Met | None) -> tuple[History, ...]:
    """The histories with one item replaced, or left out (and those behind it numbered anew)."""
    history: History = []
    for item in played.histories[slot]:
        if item is old:
            history.extend([] if new is None else [new])
        elif new is None and item.number > old.number:
            history.append(replace(item, number=item.number - 1))
        else:
            history.append(item)
    return tuple(history if number == slot else list(h) for number, h in enumerate(played.histories))


def _rejected(played: RecordedRun, histories: tuple[History, ...]) -> str:
    with pytest.raises(RejectedError) as error:
        replay(played.rules, histories)
    return str(error.value)


def _from(number: int) -> str:
    """The machine's first request from this number on: a renewal may stand before it."""
    return f"({number}|{number + 1})"


def test_the_recorded_run_is_accepted(played: RecordedRun) -> None:
    replayed = replay(played.rules, played.histories)
    assert replayed.requests == sum(one.reply is not None for history in played.histories for one in _records(history))
    assert replayed.expiries >= 1  # the killed member's lease
    assert replayed.lost == 0


def test_a_missing_confirmation_is_rejected(played: RecordedRun) -> None:
    slot, record = _find(played, '"keep_alives": \\["')
    message = _rejected(played, _changed(played, slot, record, None))
    assert re.match(rf"node {slot}, record {_from(record.number)}: expected \(?confirm.* found ", message)


def test_a_gap_in_the_numbers_is_rejected(played: RecordedRun) -> None:
    slot, record = _find(played, "joinable")
    histories = tuple([item for item in history if item is not record] for history in played.histories)
    assert f"node {slot}, record {record.number + 1}: expected record {record.number};" in _rejected(played, histories)


def test_swapped_ranks_are_rejected(played: RecordedRun) -> None:
    slot, met = next((s, i) for s, h in enumerate(played.histories) for i in h if isinstance(i, Met) and i.world > 1)
    message = _rejected(played, _changed(played, slot, met, replace(met, rank=(met.rank + 1) % met.world)))
    assert f"node {slot}, record {met.number}: expected member" in message


def test_another_reply_is_rejected(played: RecordedRun) -> None:
    slot, record = _find(played, "joinable")
    message = _rejected(played, _changed(played, slot, record, replace(record, reply=etcd.Failed(101))))
    assert message.startswith(f"node {slot}, record {record.number}: expected to be at ('leave', None, None) after")


def test_a_reply_that_only_etcd_knows_to_be_wrong_is_rejected(played: RecordedRun) -> None:
    slot, record = next(
        (slot, record)
        for slot, history in enumerate(played.histories)
        for record in _records(history)
        if record.kind == LEASE and isinstance(record.request, etcd.Refresh) and isinstance(record.reply, etcd.Done)
    )
    wrong = replace(record, reply=etcd.Done("somebody else"))
    message = _rejected(played, _changed(played, slot, record, wrong))
    assert message.startswith(f"node {slot}, record {record.number}, etcd index {record.index}: expected Done")


def test_writes_in_another_order_are_rejected(played: RecordedRun) -> None:
    slot, record = _find(played, "frozen")
    message = _rejected(played, _changed(played, slot, record, replace(record, index=1)))
    assert re.match(rf"node {slot}, record {record.number}: expected an index from", message)


def test_a_request_of_a_dead_worker_is_rejected(played: RecordedRun) -> None:
    slot = 2
    history = list(played.histories[slot])
    history.append(replace(_records(history)[-1], number=len(_records(history)), kind=MEET))
    histories = (*played.histories[:slot], history, *played.histories[slot + 1 :])
    assert "expected no request, the node is crashed; found" in _rejected(played, histories)


# --- the harness itself -------------------------------------------------------------------------------------------


def test_the_nursery_has_one_thread_and_leaves_no_process() -> None:
    job = {"kind": OURS, "fault": None, "environment": {}}  # it waits for its first order
    with closing(ForkServer()) as nursery:
        assert nursery.threads == 1
        (pid, sock), (other, others) = (nursery.start(worker.main, job) for _ in range(2))
        assert os.getsid(pid) != os.getsid(0)  # or a shell that ends would hang up on stopped workers
        assert nursery.end(other) == -signal.SIGKILL
    sock.close()
    others.close()
    for one in (pid, other):
        with pytest.raises(ProcessLookupError):
            os.kill(one, 0)
