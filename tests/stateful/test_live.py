"""Random jobs of bare handlers on every backend, forged runs that the model must reject, and the fork server."""

from __future__ import annotations

import os
import re
import signal
from contextlib import closing
from dataclasses import replace

import pytest
from handler_jobs import outcome, play, schedule, with_warm_nodes
from planted_machines import find_failure, invariant_that_failed, with_bug
from samples import sized

from rallypoint.cli.check.devices import find_devices
from rallypoint.cli.check.stateful import validate_machine
from rallypoint.cli.main import main
from rallypoint.model.etcd import store as etcd
from rallypoint.model.verdicts import HOLDS
from rallypoint.testing.cluster import NodeKind
from rallypoint.testing.handlers.machines import MACHINES_FOR_TLC, C10dMachine, EtcdMachine
from rallypoint.testing.handlers.process import HandlerConfig, serve_calls
from rallypoint.testing.processes.fork_server import ForkServer
from rallypoint.testing.traces.record import LEASE, MEET, History, Met, Record
from rallypoint.testing.traces.recorded import RecordedRun
from rallypoint.testing.traces.replay import RejectedError, replay

pytestmark = pytest.mark.ci

SOME_JOB = f"start ours, {'advance 0 request, ' * 3}start ours, {'advance 1 request, ' * 8}start_doomed grouped 1"


@pytest.fixture(scope="module")
def played() -> RecordedRun:
    """One correct run."""
    result = play(schedule((2, 3), SOME_JOB, last_call=1))
    assert outcome(result) == HOLDS
    return result.runs[0]


@pytest.mark.parametrize(
    "backend",
    [
        pytest.param(it, marks=[pytest.mark.v3] * it.endswith("3") + [pytest.mark.slow] * (it != "rallypoint-c10d"))
        for it in MACHINES_FOR_TLC
    ],
)
@pytest.mark.timeout(0)
def test_random_jobs_hold(backend: str, pytestconfig) -> None:
    seed = pytestconfig.option.hypothesis_seed or 0
    [row] = validate_machine(backend, sized(ci=1, slow=3), seed, find_devices("cpu", None)).rows
    assert row.verdict == HOLDS, row.detail
    assert re.search(r"\d{3} events validated", row.size)


@pytest.mark.slow
@pytest.mark.parametrize("part", ["mixed-dynamic", "cluster"])
@pytest.mark.timeout(0)
def test_jobs_with_nodes_of_pytorch_or_three_members_of_etcd_hold(part: str) -> None:
    assert main(["live", part, "--examples", "2"]) == 0


def test_a_violation_on_a_tcpstore_comes_back_from_its_network_with_its_example() -> None:
    found = find_failure(with_bug(C10dMachine, "rank_always_zero"), "real")
    assert invariant_that_failed(found) == "ranks_are_unique"


@with_warm_nodes
def test_a_failure_on_the_users_etcd_leaves_no_key(own_etcd) -> None:
    assert find_failure(with_bug(EtcdMachine, "world_too_large"), "real", endpoint=own_etcd.get_endpoint())
    assert [leaf.key for leaf in own_etcd.get_client().read("/", recursive=True).leaves if leaf.key] == []


# --- mutants of a recorded run ------------------------------------------------------------------------------------


def _records(history: History) -> list[Record]:
    return [item for item in history if isinstance(item, Record)]


def _find(played: RecordedRun, text: str) -> tuple[int, Record]:
    """Return the first write of a node's machine whose new value matches, and that node."""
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
    """Return the machine's first request from this number on. A renewal may come before it."""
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


def test_the_fork_server_has_one_thread_and_leaves_no_process() -> None:
    job = HandlerConfig(NodeKind.HANDLER, {}, {})  # The process waits for its first call.
    with closing(ForkServer()) as fork_server:
        assert fork_server.threads == 1
        (pid, sock), (other, others) = (fork_server.start(serve_calls, job) for _ in range(2))
        assert os.getsid(pid) != os.getsid(0)  # or a shell that ends would hang up on stopped workers
        assert fork_server.end(other) == -signal.SIGKILL
    sock.close()
    others.close()
    for one in (pid, other):
        with pytest.raises(ProcessLookupError):
            os.kill(one, 0)
