"""The copy of a state is exact and needs little memory, and nothing that a receiver does costs a holder its state."""

import os
import re
import signal
import socket
import time
from datetime import timedelta
from pathlib import Path

import pytest
import torch
from composed_training import Values, note
from forked_workers import ForkedJob

from rallypoint.impl.training.rounds import chain, meeting, memory, stream
from rallypoint.model.agent.workers.parking import Fate
from rallypoint.testing.processes.network import isolated
from rallypoint.worker import rounds

pytestmark = pytest.mark.ci
MIB = 1 << 20
ONE_PIECE, EIGHT_PIECES = MIB // 2, 8 * MIB
"""So many weights are copied in so many pieces. Both are more than a savepoint could restore."""


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def is_at(round, *ranks):
    return int(os.environ["RALLYPOINT_ROUND"]) == round and int(os.environ["RANK"]) in ranks


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def train(more=(), change=id, *, lost=(1,), behind=(), weights=ONE_PIECE, **options):
    """Four steps. After two, the ``lost`` ranks are killed. The ranks that stay ``behind`` miss the second commit."""
    model = torch.nn.ParameterList([torch.zeros(weights)])
    state = {"model": model, **dict(more)}
    for round in rounds(state, backend="gloo", **options):
        with round:
            note("begins", round.step)
            for step in round.steps(4):
                if step == 2 and is_at(1, *lost):
                    time.sleep(0.2), die()
                if step == 1 and is_at(1, *behind):
                    lose_next_vote()
                with round.commit():
                    model[0].data += 1
                    change(state)
                note(f"committed-{step}", "")
                while is_at(1, round.rank) and count(f"committed-{step}") < round.world_size - len(behind):
                    time.sleep(0.01)
            assert (model[0] == 4).all()
    return state


def count(file):
    return len(Path(file).read_text().splitlines()) if Path(file).exists() else 0


def lose_next_vote(original=torch.distributed.all_reduce):
    def all_reduce(votes):
        torch.distributed.all_reduce = original
        original(votes)
        while not count("committed-1"):
            time.sleep(0.01)
        raise torch.distributed.DistNetworkError("a fault of the test")

    torch.distributed.all_reduce = all_reduce


def during_copy(action, *ranks, piece=3):
    """In the second round, these ranks act in the middle of the weights, or at each piece."""
    original, buffers = chain.Chain.pass_on, []

    def pass_on(self, buffer):
        original(self, buffer)
        buffers.append(len(buffer))
        if is_at(2, *ranks) and piece in (None, len(buffers)):
            note("acted", ""), action()

    chain.Chain.pass_on = pass_on


@isolated(200)
def run(worker, size=2):
    """Return the steps at which the later rounds have begun, or None if the job has failed, and the log."""
    has_succeeded = ForkedJob(worker, size).run()
    begins = set(map(int, Path("begins").read_text().split()[size:]))
    return begins if has_succeeded else None, Path("log").read_text()


class JobWithAbsence(ForkedJob):
    """The second worker stays parked during the second round."""

    def _await_end_of_round(self):
        super()._await_end_of_round()
        if len(self.ports) == 1:
            self._tell(Fate.KEEP)
            self.size, self._absent = 1, (self.channels.pop(), self.pids.pop(1))
        elif len(self.ports) == 2:
            self.size, (channel, self.pids[1]) = 2, self._absent
            self.channels.append(channel)


@isolated(200)
def test_a_worker_that_returns_gets_the_result_of_an_after_step_that_was_repeated_without_it():
    def worker():
        state = {"model": torch.nn.Linear(1, 1), "calls": []}

        def after_step(_):
            state["calls"].append(int(os.environ["RALLYPOINT_ROUND"]))
            if is_at(1, 0):
                lose_next_vote()

        for round in rounds(state, backend="gloo"):
            with round:
                for step in round.steps(2, after_step=after_step):
                    if step == 1 and (is_at(1, 1) or is_at(2, 0)):
                        note("committed-1", "")
                        raise torch.distributed.DistNetworkError("a fault of the test")
                    with round.commit():
                        state["model"].weight.data += 1
        note("calls", state["calls"])

    assert JobWithAbsence(worker, 2).run(), Path("log").read_text()
    assert Path("calls").read_text().splitlines() == ["[2, 3]"] * 2, Path("log").read_text()


def build_tensors(seed):
    torch.manual_seed(seed)
    tied, image = torch.randn(30, 40), torch.randn(2, 3, 40, 50).to(memory_format=torch.channels_last)
    views = [tied, tied.detach(), tied.t(), tied[:, ::2], torch.randn(1).expand(100)]
    return [image, *views, torch.tensor(seed), torch.empty(0, 2), tied > 0, tied.bfloat16(), tied.to_sparse()]


def block_ports(*, original=socket.create_connection):
    def connect(address, timeout):
        return original(address if address[1] == int(os.environ["MASTER_PORT"]) else ("127.0.0.1", 1), timeout)

    socket.create_connection = connect


@pytest.mark.parametrize("has_firewall", [False, True])
def test_each_receiver_gets_the_values_types_and_memory_formats_of_the_source(has_firewall):
    def worker():
        stream.PIECE_BYTES = 100
        if has_firewall and is_at(1, 2):
            block_ports()
        box = Values(tensors=build_tensors(int(os.environ["RANK"])))
        for round in rounds({"box": box}, backend="gloo"):
            with round:
                note("begins", 0)
        torch.testing.assert_close(box["tensors"], build_tensors(0), rtol=0, atol=0)
        assert box["tensors"][0].is_contiguous(memory_format=torch.channels_last)
        assert box["tensors"][1] is box["tensors"][2]

    begins, log = run(worker, 3)
    assert begins == set(), log
    assert ("rank 2 cannot reach" in log) == has_firewall


def test_no_rank_needs_memory_for_a_second_state():
    def read_mib(name):
        return int(re.search(rf"{name}:\s*(\d+)", Path("/proc/self/status").read_text())[1]) >> 10

    def worker():
        frozen, average = torch.nn.ParameterList([torch.ones(32 * MIB)]), Values(shadow=torch.ones(32 * MIB))
        frozen[0].data += int(os.environ["RANK"])
        before = read_mib("VmRSS")
        train({"frozen": frozen, "average": average}, lambda _: average["shadow"].add_(1), weights=EIGHT_PIECES)
        assert read_mib("VmHWM") - before < 128
        assert (frozen[0].max(), average["shadow"].min()) == (1, 5)

    begins, log = run(worker)
    assert begins == {2}, log


def test_only_the_ranks_that_need_the_state_receive_it():
    assert run(lambda: (during_copy(time.time, 0, 1, 2, 3), train(lost=[2], weights=EIGHT_PIECES)), 4)[0] == {2}
    assert count("acted") == 2


def freeze():
    """The worker stands still for longer than the source waits."""
    while not count("timed-out"):
        time.sleep(0.01)
    die()


@pytest.mark.parametrize("fault", [die, freeze, lambda: 1 / 0], ids=["dies", "freezes", "raises"])
def test_the_only_holder_outlives_a_receiver(fault):
    def close(self, original=chain.Chain.close, usual_s=chain.PROGRESS_TIMEOUT_S):
        original(self), note("timed-out", "")
        chain.PROGRESS_TIMEOUT_S = usual_s

    def worker():
        if fault is freeze and is_at(1, 0):
            chain.PROGRESS_TIMEOUT_S, chain.Chain.close = 3, close
        during_copy(fault, 1), train(weights=EIGHT_PIECES)

    begins, log = run(worker)
    assert (begins, count("acted")) == ({2}, 1), log


@pytest.mark.parametrize("other", ["name", "shape"])
def test_the_only_holder_outlives_a_receiver_with_another_script(other):
    def await_all(self, name, original=meeting.Meeting.await_all):
        """The holder is quicker, so the round ends before the receiver has said what is wrong."""
        self.pass_point(name)
        original(self, "never" if name == "refused" and is_at(2, 0) else name)

    def worker():
        meeting.Meeting.await_all = await_all
        odd = other if is_at(2, 0) else ""
        head = torch.nn.Linear(2, 3 if odd == "shape" else 2)
        train({"tail" if odd == "name" else "head": head}, lost=[0])

    begins, log = run(worker)
    assert begins == {2}, log
    assert re.search("Error: .*(different states|state_dict)", log)


@pytest.mark.parametrize(
    ("who", "has_room", "step"),
    [({}, True, 0), ({"lost": (), "behind": [1]}, True, 1), ({"lost": (), "behind": [1]}, False, 0)],
    ids=["new", "behind", "behind without room"],
)
def test_half_a_copy_is_never_trained_with(who, has_room, step):
    def worker():
        if not has_room:
            memory.find_free_bytes = lambda: MIB
        during_copy(die, 0, piece=5), train(weights=EIGHT_PIECES, **who)

    begins, log = run(worker)
    assert (begins, count("acted")) == ({step}, 1), log


def test_a_worker_that_is_a_step_behind_catches_up():
    begins, log = run(lambda: train(lost=(), behind=[1]))
    assert begins == {2}, log


def test_a_copy_may_take_longer_than_any_timeout_while_it_makes_progress():
    def worker():
        meeting.default_pg_timeout = timeout = timedelta(seconds=8)
        chain.PROGRESS_TIMEOUT_S = timeout.total_seconds()
        during_copy(lambda: time.sleep(1), 1, piece=None), train(weights=EIGHT_PIECES, timeout=timeout)
        assert is_at(2, 0, 1, 2)

    begins, log = run(worker, 3)
    assert begins == {2}, log
    assert count("acted") > 8


def test_a_stranger_who_connects_first_gets_nothing():
    strangers = []

    def create_server(*arguments, original=socket.create_server, **options):
        listener = original(*arguments, **options)
        strangers.append(socket.create_connection(("127.0.0.1", listener.getsockname()[1])))
        strangers[-1].sendall(bytes(32))
        return listener

    def worker():
        socket.create_server = create_server
        train()
        for stranger in strangers:
            note("received", len(stranger.recv(1)))

    begins, log = run(worker)
    assert (begins, Path("received").read_text()) == ({2}, "0\n"), log


def test_a_small_entry_decides_itself_what_it_loads():
    class Cursor(Values):
        def load_state_dict(self, saved):
            self["position"] = saved["position"]

    def worker():
        rows = torch.arange(int(os.environ["RANK"]), 1000, 2)
        state = train({"cursor": Cursor(position=0, rows=rows.clone())}, lost=[0], may_differ=["cursor"])
        assert state["cursor"]["rows"].equal(rows)

    begins, log = run(worker)
    assert begins == {2}, log


class Total(Values):
    def load_state_dict(self, saved):
        self["total"].zero_().add_(saved["total"])


@pytest.mark.parametrize(
    "change",
    [lambda state: state["box"]["total"][0].add_(1), lambda state: state["box"].update(total=torch.ones(MIB))],
    ids=["one value", "replaced"],
)
def test_an_entry_that_resets_itself_before_it_loads_sends_the_job_back(change):
    begins, log = run(lambda: train({"box": Total(total=torch.zeros(MIB))}, change))
    assert begins == {0}, log
    assert "'box' has changed the tensor ['total']" in log


def test_an_entry_that_resets_itself_before_it_loads_begins_with_the_values_of_rank_0():
    def worker():
        box = Total(total=torch.full([MIB], 1.0 + int(os.environ["RANK"])))
        train({"box": box}, lost=())
        assert (box["total"] == 1).all()

    begins, log = run(worker)
    assert begins == set(), log


@pytest.mark.parametrize("kind", [Values, dict])
def test_an_average_may_begin_as_a_view_of_its_weight(kind):
    def worker():
        head = torch.nn.ParameterList([torch.zeros(2, 2)])
        average = kind(weight=head[0].detach())

        def change(_):
            head[0].data += 1
            average["weight"] = (average["weight"] + head[0].detach()) / 2

        train({"head": head, "average": average}, change)
        assert (head[0].max(), average["weight"].max()) == (4, 3.125)

    begins, log = run(worker)
    assert begins == {2}, log


def test_the_only_holder_outlives_a_receiver_that_spoils_its_copy():
    begins, log = run(lambda: train({"box": (Total if is_at(2, 1) else Values)(total=torch.ones(MIB))}))
    assert begins == {2}, log
    assert "'box' has changed the tensor ['total']" in log


def test_the_free_memory_respects_the_limit_of_a_container(tmp_path, monkeypatch):
    for folder, limit, prefix in (tmp_path, "max", "anon"), (tmp_path / "memory", "limit_in_bytes", "total_rss"):
        folder.mkdir(exist_ok=True)
        (folder / f"memory.{limit}").write_text("9000\n")
        (folder / "memory.stat").write_text(f"{prefix} 1000\nfile 5000\n")
    monkeypatch.setattr(memory, "CGROUPS", tmp_path)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    assert memory.find_free_bytes() == 1000
