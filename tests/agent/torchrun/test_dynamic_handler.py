"""Our handler of the dynamic rendezvous, on c10d's TCPStore and on etcd: several nodes in one process."""

from __future__ import annotations

import gc
import os
import pickle
import socket
import subprocess
import sys
import time
import weakref
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest
from dynamic_stage import (
    BACKENDS,
    STEADY,
    WORKERS_FAILED,
    address_of,
    die,
    end,
    meet,
    overwrite,
    stage,
    wait_for_another,
)
from samples import slow_except
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousStateError,
    RendezvousTimeoutError,
)
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import _NodeDesc, _RendezvousState

from rallypoint.impl.core.errors import JobSucceededError
from rallypoint.impl.core.worker_store import WorkerStore
from rallypoint.impl.dynamic.kv import ABORT_CHECK_INTERVAL_S
from rallypoint.impl.dynamic.wire import unpickle_state
from rallypoint.model.agent.job import NODE_FAILED
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import isolated

SOON = 30  # seconds for what must happen; a STEADY node is lost only after twice as long
both = pytest.mark.parametrize("backend", [BACKENDS[0], pytest.param(BACKENDS[1], marks=pytest.mark.ci)])


@both
@isolated(200)
def test_the_agent_of_rank_0_holds_the_port_that_it_publishes(backend: str) -> None:
    with stage(backend) as run:
        (info,) = meet(run.make())
        port = int(address_of(info).rpartition(":")[2])
        with pytest.raises(OSError, match="in use"):
            socket.create_server(("", port))


@pytest.mark.covers("D-A", "D-C", "R31", "R32")
@both
@isolated(200)
def test_a_newcomer_that_gets_rank_0_publishes_the_new_address(backend: str) -> None:
    with stage(backend) as run:
        old, new = (run.make(address, keep_alive_max_attempt=60) for address in ("127.0.0.2", "127.0.0.1"))
        (alone,) = meet(old)
        wait_for_another(60, old, new)
        with ThreadPoolExecutor() as pool:
            entering = pool.submit(new.next_rendezvous)
            assert wait_until(lambda: old.num_nodes_waiting() == 1, SOON)
            meeting = [pool.submit(old.next_rendezvous), entering]
            for one in wait(meeting, return_when=FIRST_EXCEPTION).done:
                one.result()  # Raise the first error, which explains why the other node is left waiting.
            both = [one.result() for one in meeting]
        assert [info.rank for info in both] == [1, 0]
        assert address_of(both[0]) == address_of(both[1]) != address_of(alone)
        assert address_of(both[0]).startswith("127.0.0.1:")


@pytest.mark.covers("D-B", "D-K", "R30", "R31")
@pytest.mark.ci
@both
@isolated(200)
def test_the_loss_of_rank_0_is_reported_and_its_address_is_not_used_again(backend: str) -> None:
    with stage(backend) as run:
        first, second = run.make("127.0.0.1"), run.make("127.0.0.2")
        before = meet(first, second)
        before[1].store.set("of round 0", "v")
        assert second.num_nodes_waiting() == 0
        die(first)
        assert wait_until(lambda: second.num_nodes_waiting() == 1, SOON)
        (after,) = meet(second)
        assert (after.rank, after.world_size) == (0, 1)
        assert address_of(after).startswith("127.0.0.2:")
        assert address_of(before[1]).startswith("127.0.0.1:")
        assert not after.store.check(["of round 0"])  # each round has a store of its own


@pytest.mark.covers("D-F", "R24")
@pytest.mark.ci
@both
@isolated(200)
def test_an_unreadable_state_does_not_end_the_heartbeats(backend: str) -> None:
    with stage(backend) as run:
        handler = run.make(keep_alive_max_attempt=20)
        meet(handler)
        state = run.state()
        text = overwrite(state, b"@@@@")
        time.sleep(8)  # longer than the interval of heartbeats
        overwrite(state, text)
        before = unpickle_state(text).last_heartbeats

        def beats() -> bool:
            found = state.get_state()
            return found is not None and unpickle_state(found[0]).last_heartbeats != before

        assert wait_until(beats, SOON)
        assert handler.num_nodes_waiting() == 0


@pytest.mark.covers("D-E")
@pytest.mark.ci
@both
@isolated(200)
def test_a_member_learns_that_the_state_was_lost(backend: str) -> None:
    """Meanwhile, a newcomer has started the run anew, with a round of the same number and size."""
    with stage(backend) as run:
        old, new = run.make("127.0.0.1"), run.make("127.0.0.2")
        meet(old)
        assert old.num_nodes_waiting() == 0
        overwrite(run.state(), pickle.dumps(_RendezvousState()))
        meet(new)
        assert wait_until(lambda: old.num_nodes_waiting() == 1, SOON)


@pytest.mark.covers("L-S")
@pytest.mark.ci
@both
@isolated(200)
def test_the_others_go_on_if_rank_0_is_lost_before_it_publishes_its_address(
    backend: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with stage(backend) as run:
        first, second = run.make("127.0.0.1"), run.make("127.0.0.2")
        wait_for_another(60, first, second)
        address = WorkerStore.address

        def lost(store: WorkerStore) -> str:
            if store.host() == "127.0.0.2":
                return address(store)
            wait_for_another(1, second)
            monkeypatch.setattr(first._rdzv_impl, "leave", lambda: die(first))
            raise ConnectionAbortedError("lost")

        monkeypatch.setattr(WorkerStore, "address", lost)
        with ThreadPoolExecutor() as pool:
            doomed, survivor = pool.submit(first.next_rendezvous), pool.submit(second.next_rendezvous)
            assert isinstance(doomed.exception(SOON), ConnectionAbortedError)
            assert (survivor.result(SOON).rank, survivor.result().world_size) == (0, 1)


CLOCK = """
import sys, time
from datetime import datetime, timedelta
from rallypoint.impl.dynamic import client as dynamic_client
from rallypoint.impl.dynamic import wire as dynamic_wire
from torch.distributed.elastic.rendezvous import RendezvousParameters
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

class Clock(datetime):
    @classmethod
    def now(cls, tz=None):
        return datetime.now(tz) + timedelta(seconds=int(sys.argv[3]))

dynamic_client.datetime = dynamic_wire.datetime = Clock
options = {"keep_alive_interval": 1, "keep_alive_max_attempt": 4, "last_call_timeout": 60}
handler = get_rendezvous_handler(RendezvousParameters(sys.argv[1], sys.argv[2], "job", 1, 2, "127.0.0.2", **options))
print(handler.next_rendezvous().world_size, flush=True)
for _ in range(16):
    print(handler.num_nodes_waiting(), flush=True)
    time.sleep(0.5)
"""


@pytest.mark.covers("D-H")
@pytest.mark.ci
@pytest.mark.parametrize("backend", slow_except(["rallypoint-c10d", "rallypoint-etcd-v2"], "rallypoint-c10d"))
@isolated(200)
def test_clock_skew_does_not_cause_a_new_round(backend: str) -> None:
    """Each of the two nodes sees the other's clock differ by three heartbeat timeouts, one ahead and one behind."""
    with stage(backend) as run:
        here = run.make()
        command = [sys.executable, "-c", CLOCK, backend, run.endpoint, "12"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as other:
            assert other.stdout is not None
            assert [info.world_size for info in meet(here, others=1)] == [2]
            told = [(line, here.num_nodes_waiting()) for line in other.stdout]
        assert told == [("2\n", 0)] + [("0\n", 0)] * 16


@pytest.mark.covers("D-H")
@pytest.mark.ci
@both
@isolated(200)
def test_a_node_that_was_lost_long_ago_gets_no_place_in_a_new_round(backend: str) -> None:
    with stage(backend) as run:
        old, lost = _NodeDesc("old", 1, 0), _RendezvousState()
        lost.participants, lost.last_heartbeats = {old: 0}, {old: datetime.now(timezone.utc) - timedelta(seconds=9)}
        new = run.make()
        run.state().set_state(pickle.dumps(lost))
        assert [info.world_size for info in meet(new)] == [1]


@pytest.mark.covers("S-C")
@pytest.mark.ci
@both
@isolated(200)
def test_a_new_run_with_the_same_id_reads_nothing_of_the_old_one(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with stage(backend) as run:
        old = run.make("127.0.0.1"), run.make("127.0.0.2")
        before = meet(*old)
        for handler in old:
            die(handler)
        time.sleep(5)
        new = run.make("127.0.0.1"), run.make("127.0.0.2")
        address = WorkerStore.address

        def late(store: WorkerStore) -> str:
            time.sleep(1)  # rank 1 looks for the address long before rank 0 publishes it
            return address(store)

        monkeypatch.setattr(WorkerStore, "address", late)
        after = meet(*new)
        assert address_of(after[0]) == address_of(after[1]) != address_of(before[0])


@both
@isolated(200)
def test_a_handler_leaves_when_it_is_garbage_collected(backend: str) -> None:
    with stage(backend) as run:
        other, handler = run.make("127.0.0.1", **STEADY), run.make("127.0.0.2", **STEADY)
        info = meet(other, handler)[1]
        forgotten = weakref.ref(handler)
        run.made.remove(handler)
        del handler
        gc.collect()
        assert forgotten() is None
        info.store.set("k", "v")
        assert wait_until(lambda: other.num_nodes_waiting() == 1, SOON)


@pytest.mark.covers("R06")
@pytest.mark.ci
@both
@isolated(200)
def test_a_node_that_times_out_alone_does_not_close_the_run(backend: str) -> None:
    with stage(backend) as run:
        alone = run.make(nodes=(2, 2), join_timeout=2)
        with pytest.raises(
            RendezvousTimeoutError, match=r"rendezvous timed out after 2 s while .* 1 of 2 .*same --rdzv-id"
        ) as gone:
            alone.next_rendezvous()
        end(alone, gone.value)
        assert [info.world_size for info in meet(run.make(nodes=(2, 2)), run.make(nodes=(2, 2)))] == [2, 2]


@pytest.mark.covers("R06", "R63")
@pytest.mark.ci
@both
@isolated(200)
def test_a_node_with_another_nnodes_gets_an_error_and_disturbs_nobody(backend: str) -> None:
    with stage(backend) as run:
        members = run.make("127.0.0.1", **STEADY), run.make("127.0.0.2", **STEADY)
        meet(*members)
        wrong = run.make(nodes=(3, 3), join_timeout=3)
        with pytest.raises(
            RendezvousStateError, match="is for --nnodes=1:2, and this node has --nnodes=3:3: give"
        ) as told:
            wrong.next_rendezvous()
        end(wrong, told.value)
        assert not wait_until(lambda: any(member.num_nodes_waiting() or member.is_closed() for member in members), 2)


@pytest.mark.covers("R06")
@pytest.mark.ci
@both
@isolated(200)
def test_a_node_that_comes_after_the_success_learns_that_the_job_has_succeeded(backend: str) -> None:
    """So does a standby that has waited for a place."""
    with stage(backend) as run:
        members = run.make("127.0.0.1", **STEADY), run.make("127.0.0.2", **STEADY)
        meet(*members)
        with ThreadPoolExecutor() as pool:
            spare = pool.submit(run.make("127.0.0.3", join_timeout=2, **STEADY).next_rendezvous)
            time.sleep(6)  # A standby waits without a limit.
            assert not spare.done()
            assert members[1].num_nodes_waiting() == 0
            assert members[0].end_job("succeeded")
            assert isinstance(spare.exception(SOON), JobSucceededError)
        assert wait_until(members[1].is_closed, SOON)
        assert members[1].num_nodes_waiting() == 0
        with pytest.raises(JobSucceededError, match="the job has succeeded"):
            run.make().next_rendezvous()
        with pytest.raises(JobSucceededError) as failed:
            members[1].next_rendezvous()
        assert not isinstance(failed.value, SystemExit)


@pytest.mark.covers("R06")
@pytest.mark.ci
@pytest.mark.parametrize("error", [None, WORKERS_FAILED])
@both
@isolated(200)
def test_pytorchs_agents_learn_that_the_job_has_failed_and_finish_one_that_succeeds(
    backend: str, error: ChildFailedError | None
) -> None:
    with stage(backend) as run:
        members = run.make("127.0.0.1", (1, 3), **STEADY), run.make("127.0.0.2", (1, 3), **STEADY)
        plain = run.plain("127.0.0.3", (1, 3))
        wait_for_another(60, *members)
        with ThreadPoolExecutor() as pool:
            infos = list(pool.map(lambda handler: handler.next_rendezvous(), (*members, plain)))
        assert sorted((info.rank, info.world_size) for info in infos) == [(0, 3), (1, 3), (2, 3)]
        assert len({address_of(info) for info in infos}) == 1
        end(members[0], error)
        assert wait_until(lambda: members[1].is_closed() and plain.is_closed(), SOON)
        called = int(error is not None)
        assert (members[1].num_nodes_waiting(), plain.num_nodes_waiting()) == (called, called)
        if error:
            with pytest.raises(RendezvousClosedError, match=NODE_FAILED):
                members[1].next_rendezvous()
        with pytest.raises(RendezvousClosedError):
            plain.next_rendezvous()


@pytest.mark.ci
@both
@isolated(200)
def test_a_member_still_waits_for_a_living_peer_after_another_has_finished(backend: str) -> None:
    with stage(backend) as run:
        members = [run.make(f"127.0.0.{number}", (3, 3), **STEADY) for number in (1, 2, 3)]
        waiting, slow, _ = (info.store for info in meet(*members))
        end(members[2])
        assert wait_until(members[0].is_closed, SOON)
        with ThreadPoolExecutor() as pool:
            result = pool.submit(waiting.get, "result")
            time.sleep(3 * ABORT_CHECK_INTERVAL_S)
            slow.set("result", "1")
            assert result.result(SOON) == b"1"


@pytest.mark.ci
@both
@isolated(200)
def test_a_lost_node_that_fails_closes_the_run_if_the_others_cannot_go_on_without_it(backend: str) -> None:
    with stage(backend) as run:
        lost, other = (run.make(address, (2, 2)) for address in ("127.0.0.1", "127.0.0.2"))
        meet(lost, other)
        die(lost)
        assert wait_until(lambda: other.num_nodes_waiting() == 1, SOON)
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(other.next_rendezvous)
            assert wait_until(lambda: lost.num_nodes_waiting() == 1, SOON)
            end(lost, WORKERS_FAILED)
            with pytest.raises(RendezvousClosedError, match=NODE_FAILED):
                waiting.result(SOON)


@pytest.mark.ci
@both
@isolated(200)
def test_shutdown_closes_the_run_even_if_the_node_has_never_joined(backend: str) -> None:
    with stage(backend) as run:
        member = run.make(**STEADY)
        meet(member)
        assert run.make().shutdown()
        assert wait_until(member.is_closed, SOON)
        assert member.num_nodes_waiting() == 0


@pytest.mark.covers("R06")
@pytest.mark.ci
@both
@isolated(200)
def test_a_former_member_does_not_close_the_run(backend: str) -> None:
    with stage(backend) as run:
        other, lost = run.make("127.0.0.2"), run.make("127.0.0.1", is_host=False)  # A host would stay for the other.
        meet(lost, other)
        die(lost)
        assert wait_until(lambda: other.num_nodes_waiting() == 1, SOON)
        meet(other)
        end(lost, WORKERS_FAILED)
        time.sleep(1.1)
        assert not other.is_closed()


@both
@isolated(200)
def test_a_node_that_has_left_is_no_member_and_can_join_again(backend: str) -> None:
    with stage(backend) as run:
        handler = run.make(nodes=(1, 1))
        for _ in range(2):
            assert handler.next_rendezvous().world_size == 1
            handler._rdzv_impl.leave()
            assert not handler._rdzv_impl.is_member


class Evil:
    """Unpickling this makes a directory."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return os.mkdir, (str(self.path),)


@pytest.mark.covers("D-L")
@both
@isolated(200)
def test_a_foreign_pickle_is_never_executed(backend: str, tmp_path: Path) -> None:
    with stage(backend) as run:
        handler, state = run.make(), run.state()
        state.set_state(pickle.dumps(Evil(tmp_path / "made")), (state.get_state() or (b"", None))[1])
        with pytest.raises(
            RendezvousStateError, match=r"not one: it asks for .*\.mkdir, which no rendezvous state holds"
        ):
            handler.next_rendezvous()
        assert list(tmp_path.iterdir()) == []
        pickle.loads(pickle.dumps(Evil(tmp_path / "made")))
        assert [path.name for path in tmp_path.iterdir()] == ["made"]
