"""The model and TLC accept a recorded job on etcd's v3 API, and reject it if a line is changed."""

from __future__ import annotations

import json
import re
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from samples import slow_except
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.impl.core.trace import TRACE_VARIABLE
from rallypoint.impl.etcd3.client import EtcdV3, lease_id
from rallypoint.impl.etcd_rendezvous import create_etcd3_handler
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.impl.transport.etcd_endpoints import EtcdUnavailable
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd3.store import Await, Grant
from rallypoint.model.verdicts import HOLDS
from rallypoint.testing.traces.files import Run, read, read_runs
from rallypoint.testing.traces.replay import RejectedError, Replayed, replay
from rallypoint.testing.traces.timeline import timeline
from rallypoint.testing.traces.validation import Judgement, judge_by_tlc

pytestmark = pytest.mark.v3

LONG = 60  # seconds: no lease, last call or timeout of this length ends, however slow the machine is


@pytest.fixture(scope="session")
def recorded(etcd3_server: EtcdServer, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return play(etcd3_server, tmp_path_factory.mktemp("traces3"), "traced")


def make_handlers(etcd3_server: EtcdServer, run_id: str, count: int) -> list[Any]:
    """Return the handlers of a job with at least two nodes, and at most ``count``."""
    options: dict[str, Any] = {"last_call_timeout": LONG, "timeout": LONG, "keep_alive_ttl": LONG}
    parameters = RendezvousParameters("rallypoint-etcd3", etcd3_server.get_endpoint(), run_id, 2, count, **options)
    return [create_etcd3_handler(parameters) for _ in range(count)]


def play(etcd3_server: EtcdServer, place: Path, run_id: str) -> Path:
    """Two nodes join, and a third is admitted. One is lost, the others form a new round, and the run is closed."""
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(3) as pool:
        patch.setenv(TRACE_VARIABLE, str(place))
        handlers = make_handlers(etcd3_server, run_id, 3)

        def meet(members: list[Any], last_call: float) -> list[Any]:
            for member in members:
                member._rdzv_impl._last_call_timeout = last_call
            return list(pool.map(lambda member: member.next_rendezvous(), members))

        assert sorted(info.rank for info in meet(handlers[:2], 0.2)) == [0, 1]
        late = pool.submit(handlers[2].next_rendezvous)
        while 0 in [handler.num_nodes_waiting() for handler in handlers[:2]]:  # rank 0 tells when it is asked
            time.sleep(0.01)
        again = [*meet(handlers[:2], LONG), late.result()]
        assert sorted(info.rank for info in again) == [0, 1, 2]
        lost = next(handler for handler, info in zip(handlers, again, strict=True) if info.rank == 2)
        lost._rdzv_impl._driver.release()
        lease = {"ID": lease_id(lost._rdzv_impl._worker.id)}
        lost._rdzv_impl._http.call("/lease/revoke", lease, time.monotonic() + LONG)  # No trace shows this expiry.
        handlers.remove(lost)
        while 0 in [handler.num_nodes_waiting() for handler in handlers]:
            time.sleep(0.05)
        assert {info.world_size for info in meet(handlers, 0.2)} == {2}
        assert [handler.shutdown() for handler in (*handlers, lost)] == [True] * 3
    return place


def meet_twice(etcd3_server: EtcdServer, place: Path, run_id: str) -> Path:
    """Two nodes form a round, leave it for a second one, and close the run."""
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(2) as pool:
        patch.setenv(TRACE_VARIABLE, str(place))
        handlers = make_handlers(etcd3_server, run_id, 2)
        for _ in range(2):
            assert sorted(pool.map(lambda handler: handler.next_rendezvous().rank, handlers)) == [0, 1]
        assert [handler.shutdown() for handler in handlers] == [True] * 2
    return place


def run_of(place: Path) -> Run:
    [run] = read_runs([place])
    return run


def replayed(place: Path) -> Replayed:
    run = run_of(place)
    return replay(run.rules, run.histories)


def test_a_run_on_etcd_v3_is_a_run_of_the_model(recorded: Path) -> None:
    assert len(run_of(recorded).sources) == 3
    assert replayed(recorded).requests > 40
    assert replayed(recorded).expiries >= 1


@pytest.mark.ci
@pytest.mark.parametrize("grants_too", slow_except([False, True], True))
def test_a_run_holds_when_each_write_loses_its_first_reply(grants_too, etcd3_server, tmp_path, monkeypatch) -> None:
    """A repeated revoke or grant gets no revision, so TLC has to find its place.

    TLC tries each order in which the lost writes can arrive, so it gets the smaller of the two jobs.
    """
    perform, sent = EtcdV3.perform, set()

    def lossy(self, request, deadline):
        reply = perform(self, request, deadline)
        if isinstance(request, Await if grants_too else Await | Grant) or request in sent:
            return reply
        sent.add(request)
        raise EtcdUnavailable("the reply was lost", maybe_applied=True)

    monkeypatch.setattr(EtcdV3, "perform", lossy)
    assert replayed(play(etcd3_server, tmp_path / "three", f"lossy-{grants_too}")).lost > 10
    run = run_of(meet_twice(etcd3_server, tmp_path / "two", f"lossy-pair-{grants_too}"))
    assert replay(run.rules, run.histories).lost > 10
    assert judge_by_tlc([timeline(run.rules, run.histories)]) == [Judgement(HOLDS)]


def tampered(place: Path, change: Callable[[dict[str, Any]], bool]) -> None:
    """Change the first line for which ``change`` does something."""
    for file in sorted(place.glob("*.jsonl")):
        lines = [json.loads(line) for line in file.read_text().splitlines()]
        for line in lines:
            if change(line):
                file.write_text("".join(json.dumps(one) + "\n" for one in lines))
                return
    raise AssertionError("nothing was changed")


def refused_join(line: dict[str, Any]) -> bool:
    """Etcd says that no version was there when one was."""
    reply = line.get("reply")
    if not reply or reply["is"] != "Done" or reply["held"] or "joinable" not in str(reply["view"]):
        return False
    reply["held"] = True
    return True


def other_rank(line: dict[str, Any]) -> bool:
    return line["event"] == "met" and bool(line.update(rank=line["rank"] + 1) or True)


def other_value(line: dict[str, Any]) -> bool:
    """A node has seen a document that nobody wrote."""
    reply = line.get("reply")
    nodes = [node for node in (reply or {}).get("view", ()) if "frozen" in node["value"]]
    for node in nodes:
        node["value"] = node["value"].replace("frozen", "final")
    return bool(nodes)


def other_request(line: dict[str, Any]) -> bool:
    """The leader does not compare with what it has seen."""
    return line.get("action") == "Freeze" and bool(line["request"].update(compare=[]) or True)


CHANGES = (
    (refused_join, "found Done", "outcome"),
    (other_rank, "next_rendezvous returned", "returned rank"),
    (other_value, "expected to be at", "view"),
    (other_request, "expected (freeze)", "request"),
)


@pytest.mark.ci
def test_tlc_accepts_the_run_and_refuses_each_that_was_tampered_with(recorded: Path, tmp_path: Path) -> None:
    runs = [run_of(recorded)]
    for change, _, _ in CHANGES:
        shutil.copytree(recorded, tmp_path / change.__name__)
        tampered(tmp_path / change.__name__, change)
        runs.append(run_of(tmp_path / change.__name__))
    first, *others = judge_by_tlc([timeline(run.rules, run.histories) for run in runs])
    assert first == Judgement(HOLDS)
    for (change, _, guard), judgement in zip(CHANGES, others, strict=True):
        assert judgement.rejection is not None, change.__name__
        assert guard in judgement.rejection.guard


@pytest.mark.parametrize(("change", "said"), [(change, said) for change, said, _ in CHANGES])
def test_a_run_that_was_tampered_with_is_rejected(
    recorded: Path, tmp_path: Path, change: Callable[[dict[str, Any]], bool], said: str
) -> None:
    shutil.copytree(recorded, tmp_path / "copy")
    tampered(tmp_path / "copy", change)
    with pytest.raises(RejectedError, match=re.escape(said)):
        replayed(tmp_path / "copy")


@pytest.mark.parametrize(
    ("event", "field", "value"),
    [
        ("attempt", "worker", {"id": []}),
        ("step", "by", "nobody"),
        ("reply", "to", -1),
    ],
)
def test_an_invalid_event_is_named_with_its_line(
    recorded: Path, tmp_path: Path, event: str, field: str, value: Any
) -> None:
    file = sorted(recorded.glob("*.jsonl"))[0]
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    at = next(number for number, line in enumerate(lines) if line["event"] == event)
    lines[at][field] = {**lines[at][field], **value} if isinstance(value, dict) else value
    wrong = tmp_path / "wrong.jsonl"
    wrong.write_text("".join(json.dumps(line) + "\n" for line in lines))
    with pytest.raises(UnusableError, match=rf"wrong\.jsonl, line {at + 1}: "):
        read(wrong)


def test_a_node_without_a_trace_is_noticed(recorded: Path, tmp_path: Path) -> None:
    shutil.copytree(recorded, tmp_path / "copy")
    sorted((tmp_path / "copy").iterdir())[0].unlink()
    with pytest.raises(RejectedError, match="etcd index"):
        replayed(tmp_path / "copy")


def test_a_lease_may_end_unseen_and_be_granted_again_without_a_reply() -> None:
    assert replayed(Path(__file__).parent / "regranted").lost >= 1
