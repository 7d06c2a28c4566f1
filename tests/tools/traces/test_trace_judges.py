"""The model and TLC accept the trace of a recorded job, and reject each change to it and each planted fault."""

from __future__ import annotations

import io
import json
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from generated_traces import traces
from rich.console import Console
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.cli.main import main
from rallypoint.impl.core.trace import TRACE_VARIABLE
from rallypoint.impl.etcd_rendezvous import create_rdzv_handler
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.connections import ConnectionPool, Reply
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd.rules import active_version_key
from rallypoint.model.verdicts import HOLDS
from rallypoint.testing.traces.files import Run, read_runs
from rallypoint.testing.traces.record import Attempt, Met
from rallypoint.testing.traces.validation import judge_runs
from rallypoint.tla.tools import trace as tlc_trace
from rallypoint.tla.tools.toolchain import Java
from rallypoint.tla.tools.trace import Item, Trace, validate
from rallypoint.tla.tools.trace_etcd import ETCD
from tools.mutants import kills
from tools.mutants.faults import FAULTS
from tools.mutants.kills import MutantResult
from tools.mutants.trace_mutants import TRACE_MUTANTS

pytestmark = pytest.mark.ci

CHEAP = ("never_renewed", "told_for_nothing", "rank_always_zero", "world_too_large")


@pytest.fixture(scope="module")
def killed(job: Run) -> dict[str, MutantResult]:
    return {kill.name: kill for kill in kills.trace_kills(job)}


def test_there_are_enough_mutants() -> None:
    assert len(TRACE_MUTANTS) >= 20
    assert len(FAULTS) >= 10


@pytest.mark.parametrize("name", TRACE_MUTANTS)
def test_a_changed_trace_is_refused_by_the_model_and_by_tlc(name: str, killed: dict[str, MutantResult]) -> None:
    kill = killed[name]
    assert not kill.unjudged
    assert kill.model
    assert kill.tlc


@pytest.mark.slow
def test_random_runs_of_the_model_are_accepted() -> None:
    validated = validate(traces(80, 30, seed=7), ETCD)
    assert validated.failure == ""
    assert validated.refusals == (None,) * 80
    assert validated.states > 1_500


def with_a_read_by_a_node_that_has_left() -> Trace:
    [one] = traces(1, 10, seed=7)
    look = Item(7, "look", etcd.Get(active_version_key(one.rules)), etcd.Failed(etcd.NOT_FOUND))
    return replace(one, items=[look, *one.items])


def with_a_long_outage() -> Trace:
    [one] = traces(1, 30, seed=7)
    first = next(at for at, item in enumerate(one.items) if isinstance(item.request, etcd.Cas))
    outage = [Item(one.items[first].slot, "lost", one.items[first].request)] * (tlc_trace.GENEROUS + 1)
    return replace(one, items=[*one.items[:first], *outage, *one.items[first:]])


def test_a_node_that_has_left_may_still_read_and_a_write_may_go_unanswered_any_number_of_times() -> None:
    validated = validate([with_a_read_by_a_node_that_has_left(), with_a_long_outage()], ETCD)
    assert (validated.failure, validated.refusals) == ("", (None, None))


@pytest.mark.slow
def test_one_jvm_validates_a_thousand_runs(capsys: pytest.CaptureFixture[str]) -> None:
    drawn = traces(1_000, 30, seed=5)
    validated = validate(drawn, ETCD, workers=2)
    with capsys.disabled():
        events = sum(len(one.items) for one in drawn)
        print(f"\n1000 traces, {events} events, {validated.states} states: {validated.seconds:.1f} s")
    assert validated.failure == ""
    assert validated.refusals == (None,) * 1_000


@pytest.mark.slow
def test_faults_of_the_implementation_are_refused(etcd_server: EtcdServer, tmp_path: Path) -> None:
    found, _ = kills.implementation_kills(etcd_server, tmp_path, CHEAP)
    assert [kill.name for kill in found if not kill.killed] == []


@pytest.mark.slow
def test_the_remaining_planted_faults_are_all_killed() -> None:
    out = io.StringIO()
    names = [name for name in FAULTS if name not in CHEAP]
    assert kills.play_faults(names, Console(file=out, width=140)) == HOLDS
    assert re.search(r"^(\d+) of \1 mutants killed$", out.getvalue(), re.M)


def test_the_command_tells_a_rejected_run_from_one_that_holds(
    folder: Path, job: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    wrong = tmp_path / "wrong"
    wrong.mkdir()
    for source in job.sources:
        text = source.path.read_text().replace("-job/rdzv", "-changed/rdzv")
        (wrong / source.path.name).write_text(re.sub(r'"rank":1,"world":2', '"rank":0,"world":2', text))
    picture, report = tmp_path / "run.svg", tmp_path / "report.json"
    assert main(["trace", str(folder), str(wrong), "--svg", str(picture), "--json", str(report)]) == 1
    out = capsys.readouterr().out
    assert re.search(r"^holds: \S+-job/rdzv, 4 files, \d+ events", out, re.M)
    assert re.search(r"^violated: \S+-changed/rdzv", out, re.M)
    assert "possible instead: return (" in out
    found = {run["root"].rpartition("-")[2]: run for run in json.loads(report.read_text())["runs"]}
    assert [found[name]["verdict"] for name in ("job/rdzv", "alone/rdzv", "changed/rdzv")] == [
        "holds",
        "holds",
        "violated",
    ]
    for judge in ("model", "tlc"):
        rejection = found["changed/rdzv"][judge]["rejection"]
        line = Path(rejection["file"]).read_text().splitlines()[rejection["line"] - 1]
        assert json.loads(line)["event"] == "met"
        assert "H-RANKS" in rejection["clauses"]
    drawn = picture.read_text()
    assert drawn.startswith("<svg")
    assert "returns" in drawn
    assert "refused by return" in drawn


def test_a_worker_without_a_trace_is_named(
    job: Run, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tlc_trace, "_run", _no_java)
    first = next(source for source in job.sources if any(isinstance(item, Met) for item in source.history))
    assert main(["trace", *(str(source.path) for source in job.sources if source is not first)]) == 1
    out = capsys.readouterr().out
    [started] = [item.worker.id for item in first.history if isinstance(item, Attempt)][:1]
    assert re.search(rf"^  nodes of this run without a trace: .*{started}", out, re.M)
    assert "violated" not in out


def test_the_same_run_on_another_etcd_is_named(
    job: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tlc_trace, "_run", _no_java)
    again = []
    for source in job.sources:
        again.append(tmp_path / source.path.name)
        again[-1].write_text(re.sub(r'"wall":', '"wall":1', source.path.read_text()))  # long after
    assert main(["trace", *(str(source.path) for source in job.sources), *map(str, again)]) == 1
    assert re.search(rf"^  {tmp_path}/\S+: begun on another etcd", capsys.readouterr().out, re.M)


def test_without_a_rejected_run_there_is_nothing_to_draw(
    job: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tlc_trace, "_run", _no_java)
    assert main(["trace", *(str(source.path) for source in job.sources), "--svg", str(tmp_path / "a.svg")]) == 2
    assert "nothing to draw" in capsys.readouterr().err


def _no_java(*_: object) -> Java:
    from rallypoint.model.errors import UnusableError

    raise UnusableError("no Java", "nowhere", "install one")


def test_without_java_the_model_validates_and_the_run_is_not_checked(job: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tlc_trace, "_run", _no_java)
    [judged] = judge_runs([job])
    assert (judged.model.verdict, judged.tlc.verdict, judged.verdict) == ("holds", "not checked", "not checked")
    assert "no Java" in judged.tlc.reason


@pytest.mark.parametrize("nth", [1, 3])
def test_a_run_that_ctrl_c_ended_amid_a_request_holds(
    etcd_server: EtcdServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nth: int
) -> None:
    monkeypatch.setattr(tlc_trace, "_run", _no_java)
    monkeypatch.setenv(TRACE_VARIABLE, str(tmp_path))
    handler = create_rdzv_handler(
        RendezvousParameters("etcd", etcd_server.get_endpoint(), tmp_path.name, 2, 2, timeout=300)
    )
    replies = iter([*[None] * (nth - 1), KeyboardInterrupt()])
    usual = ConnectionPool.ask

    def ask(*arguments: Any) -> Reply:
        reply = usual(*arguments)
        if (signal := next(replies, None)) is not None:
            raise signal
        return reply

    monkeypatch.setattr(ConnectionPool, "ask", ask)
    with pytest.raises(KeyboardInterrupt):
        handler.next_rendezvous()
    [judged] = judge_runs(read_runs([tmp_path]))
    assert judged.model.verdict == "holds", judged.model.reason


def test_a_run_in_which_nothing_happened_is_no_pass(job: Run) -> None:
    empty = Run(job.rules, [replace(source, history=[], lines=[]) for source in job.sources])
    [judged] = judge_runs([empty])
    assert judged.verdict == "not checked"
    assert validate([], ETCD).failure == "no trace to validate"


@pytest.mark.slow
def test_a_run_of_48_nodes_holds(etcd_server: EtcdServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(TRACE_VARIABLE, str(tmp_path))
    endpoint, options = etcd_server.get_endpoint(), {"timeout": 60, "etcd_prefix": f"/{tmp_path.name}"}
    handlers = [
        create_rdzv_handler(RendezvousParameters("etcd", endpoint, "job", 48, 48, "127.0.0.1", **options))
        for _ in range(48)
    ]
    with ThreadPoolExecutor(48) as pool:
        infos = pool.map(lambda handler: handler.next_rendezvous(), handlers)
        assert sorted(info.rank for info in infos) == [*range(48)]
    for handler in handlers:
        handler._rdzv_impl.leave()
    assert main(["trace", str(tmp_path)]) == 0
