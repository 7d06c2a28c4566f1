"""The model and TLC accept real and generated runs of the dynamic rendezvous, and reject changed and faulty ones."""

import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from unittest import mock

import pytest
from dynamic_job import BEAT, node, play
from dynamic_walks import walk

from rallypoint.cli.main import main
from rallypoint.impl import dynamic_rendezvous
from rallypoint.impl.dynamic.client import StateClient
from rallypoint.impl.dynamic.trace import INDEXES_PER_STATE, Told
from rallypoint.impl.etcd_rendezvous_backend import STATE_PREFIX
from rallypoint.impl.transport.tcpstore_server import serve
from rallypoint.model.dynamic import batch, variants
from rallypoint.model.dynamic.document import NOTHING
from rallypoint.model.dynamic.store import Find, Swap, View
from rallypoint.testing.processes.network import isolated
from rallypoint.testing.traces.files import read_runs
from rallypoint.testing.traces.record import Attempt, Met, Record
from rallypoint.testing.traces.replay import RejectedError, replay
from rallypoint.testing.traces.timeline import timeline
from rallypoint.testing.traces.validation import judge_by_tlc

PORT = 29400
C10D = "rallypoint-c10d", f"127.0.0.1:{PORT}"


@pytest.fixture(scope="module")
def recorded(tmp_path_factory):
    place = tmp_path_factory.mktemp("dynamic")

    @isolated(300)
    def job():
        server = [serve(PORT)]
        play(*C10D, place, lambda: server.clear() or server.append(serve(PORT)))

    job()
    return place


def run_of(place):
    [run] = read_runs([place])
    return run.rules, run.histories


def by_model(run):
    try:
        replay(*run)
    except RejectedError as error:
        return error.guard
    return "holds"


def by_both(runs):
    """Return, for the name of each run, why the model and why TLC rejects it."""
    by_tlc = judge_by_tlc([timeline(*run) for run in runs.values()])
    assert {it.reason for it in by_tlc} == {""}
    guards = (it.rejection.guard if it.rejection else it.verdict for it in by_tlc)
    return {name: (by_model(run), guard) for (name, run), guard in zip(runs.items(), guards, strict=True)}


@pytest.mark.ci
def test_a_job_with_each_fault_holds_on_both_stores_whatever_the_clocks_say(recorded, etcd_server, tmp_path):
    client = etcd_server.get_client()
    play("rallypoint-etcd-v2", etcd_server.get_endpoint(), tmp_path, lambda: client.delete(f"{STATE_PREFIX}/traced"))
    rules, histories = run_of(recorded)
    lives = {
        item.index // INDEXES_PER_STATE for history in histories for item in history if isinstance(item, Record)
    } - {0}
    assert len(lives) == 2

    def set_back(item):
        later = isinstance(item, Record) and item.index // INDEXES_PER_STATE == max(lives)
        return replace(item, index=item.index - 3_600_000 * INDEXES_PER_STATE) if later else item

    skewed = rules, [list(map(set_back, history)) for history in histories]
    runs = {"c10d": (rules, histories), "etcd": run_of(tmp_path), "skewed": skewed}
    assert by_both(runs) == dict.fromkeys(runs, ("holds", "holds"))
    assert replay(rules, histories).expiries >= 1


def returns(item):
    return isinstance(item, Met)


def writes(item):
    swaps = isinstance(item, Record) and isinstance(item.request, Swap) and item.reply is not None
    return swaps and item.action == "Leave" and item.reply.document == item.request.document


def tends(item):
    swaps = isinstance(item, Record) and isinstance(item.request, Swap)
    return swaps and not item.action and not item.request.seen.closed


def is_told(item):
    return isinstance(item, Record) and isinstance(item.reply, Told) and item.reply.waiting


def finds(item):
    return isinstance(item, Record) and isinstance(item.request, Find) and item.reply and item.reply.value


def goes_back(item):
    return isinstance(item, Attempt) and item.worker.expected


def with_document(item, **fields):
    return {"request": replace(item.request, document=item.request.document._replace(**fields))}


def with_view(item, **fields):
    return {"reply": item.reply._replace(view=item.reply.view._replace(**fields))}


CHANGES = {
    "rank": (returns, lambda it: {"rank": it.rank + 1}, "return", "returned rank"),
    "world": (returns, lambda it: {"world": it.world + 1}, "return", "returned world size"),
    "round": (returns, lambda it: {"version": it.version + 1}, "return", "returned version"),
    "address": (returns, lambda it: {"address": "localhost:1"}, "return", "returned address"),
    "unpublished": (finds, lambda it: {"reply": it.reply._replace(value="localhost:1")}, "return", "value"),
    "itself lost": (finds, lambda it: with_view(it, lost=(it.by,)), "outcome", "view"),
    "uncompared": (writes, lambda it: {"request": replace(it.request, seen=NOTHING)}, "request", ""),
    "unwritten": (writes, lambda it: {"reply": View(it.request.seen)}, "state after it", ""),
    "uncounted": (writes, lambda it: {"index": it.index - 1}, "outcome", "index"),
    "upkeep closes": (tends, lambda it: with_document(it, closed=True), "request", ""),
    "untold": (is_told, lambda it: {"reply": it.reply._replace(waiting=0)}, "request", "number of waiting nodes"),
    "invented": (is_told, lambda it: with_view(it, document=it.reply.view.document._replace(size=9)), "outcome", ""),
    "forgetful": (goes_back, lambda it: {"worker": replace(it.worker, version=None)}, "start", "start"),
}
"""Which item, its new fields, and what refuses it in the model and in TLC ("": whoever notices first)."""


@pytest.mark.ci
def test_the_model_and_tlc_reject_each_changed_run(recorded):
    runs = {}
    for name, (wanted, fields, *_) in CHANGES.items():
        _, histories = runs[name] = run_of(recorded)
        history, at = next((one, at) for one in histories for at, item in enumerate(one) if wanted(item))
        history[at] = replace(history[at], **fields(history[at]))
    rules, histories = run_of(recorded)
    found = by_both({**runs, "untraced": (rules, histories[1:])})
    assert not [name for name, guards in found.items() if "holds" in guards]
    for name, (*_, model, tlc) in CHANGES.items():
        assert (found[name][0], tlc in found[name][1]) == (model, True), (name, found[name])


@isolated(120)
def alone(place, idle=0):
    """One node joins twice, idles, and closes the run. Return the size of its trace before and after it has idled."""
    _server = serve(PORT)
    handler, sizes = node(*C10D, place, 1, 1), []
    handler.next_rendezvous()
    handler.next_rendezvous()
    for pause in (0, idle, idle, idle):
        time.sleep(pause)
        handler.num_nodes_waiting()
        sizes += [file.stat().st_size for file in place.iterdir()]
    handler.shutdown()
    return sizes[0], sizes[-1]


@pytest.mark.ci
def test_heartbeats_and_questions_add_nothing(tmp_path):
    before, after = alone(tmp_path, BEAT)
    assert before == after


@pytest.mark.slow
def test_the_model_and_tlc_reject_faults_planted_in_the_handler(tmp_path):
    perform = StateClient.perform

    def never_closes(self, request, deadline):
        closes = isinstance(request, Swap) and request.document.closed
        return View(request.document) if closes else perform(self, request, deadline)

    def misreads(self, request, deadline):
        reply = perform(self, request, deadline)
        return reply._replace(value="localhost:1") if isinstance(request, Find) else reply

    faults = {
        "none": mock.patch.object(StateClient, "perform", perform),
        "never closes": mock.patch.object(StateClient, "perform", never_closes),
        "misreads": mock.patch.object(StateClient, "perform", misreads),
        "old address": mock.patch.object(dynamic_rendezvous, "Rules", variants.without("address_per_round")),
    }
    for name, fault in faults.items():
        with fault:
            alone(tmp_path / name)
    assert by_both({name: run_of(tmp_path / name) for name in faults}) == {
        "none": ("holds", "holds"),
        "never closes": ("outcome", "index"),
        "misreads": ("outcome", "value"),
        "old address": ("start", "start"),
    }


def test_the_model_accepts_its_own_walks():
    assert {by_model(walk(seed)) for seed in range(4)} == {"holds"}


@pytest.mark.slow
def test_the_model_and_tlc_accept_walks_of_the_model():
    runs = {seed: walk(seed) for seed in range(60)}
    assert by_both(runs) == dict.fromkeys(runs, ("holds", "holds"))
    assert sum(replay(*run).lost for run in runs.values()) > 5


@pytest.mark.slow
def test_the_model_and_tlc_reject_walks_of_nodes_that_lack_a_rule():
    runs = {}
    for name in ("roster", "confirmed", "address_per_round", "watch", "tell_loss", "all_expected"):
        walks = (walk(seed, variants.without(name)) for seed in range(200))
        runs[name] = next(run for run in walks if by_model(run) != "holds")
    assert not [name for name, guards in by_both(runs).items() if "holds" in guards]


@pytest.mark.ci
def test_the_command_names_the_line_and_draws_the_run(recorded, tmp_path):
    wrong = shutil.copytree(recorded, tmp_path / "wrong")
    for file in wrong.iterdir():
        file.write_text(file.read_text().replace('"rank":2,"world":3', '"rank":1,"world":3'))
    assert main(["trace", str(wrong), "--svg", str(tmp_path / "run.svg"), "--json", str(tmp_path / "run.json")]) == 1
    [run] = json.loads((tmp_path / "run.json").read_text())["runs"]
    for rejection in (run["model"]["rejection"], run["tlc"]["rejection"]):
        assert '"event":"met"' in (wrong / rejection["file"]).read_text().splitlines()[rejection["line"] - 1]
    drawn = (tmp_path / "run.svg").read_text()
    assert all(words in drawn for words in ("refused by return", "Confirm", "round 1 complete"))


@pytest.mark.ci
def test_a_run_with_batches_holds_and_a_wrong_batch_does_not(tmp_path):
    @isolated(300)
    def job():
        server = serve(PORT)
        batch.QUIET_S_PER_NODE = batch.WINDOW_S_PER_NODE = 0.1  # A busy machine must not end a batch early.
        nodes = [node(*C10D, tmp_path, low=3, high=batch.MIN_NODES) for _ in range(3)]
        with ThreadPoolExecutor(3) as pool:
            for _ in range(2):
                assert sorted(pool.map(lambda handler: handler.next_rendezvous().rank, nodes)) == [0, 1, 2]
        del server

    def admits_several(item):
        return tends(item) and len(item.request.document.beating) > len(item.request.seen.beating) + 1

    def without_last_call(item):
        return replace(item, **with_document(item, last_call=not item.request.document.last_call))

    job()
    rules, histories = run_of(tmp_path)
    assert any(admits_several(item) for history in histories for item in history)
    forged = [[without_last_call(item) if admits_several(item) else item for item in history] for history in histories]
    verdicts = by_both({"real": (rules, histories), "forged": (rules, forged)})
    assert verdicts["real"] == ("holds", "holds")
    assert "holds" not in verdicts["forged"]
