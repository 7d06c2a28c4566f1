"""The machine for real: PyTorch's defects shown and named, step by step, every time; ours without any of them."""

from __future__ import annotations

import json
import math
import re
import socket
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from rallypoint.cli.main import main
from rallypoint.cli.shared.diagrams import run_events
from rallypoint.live.machine import player
from rallypoint.live.machine import script as scripts
from rallypoint.live.machine.draw import JobSpace
from rallypoint.live.machine.etcd import Etcd
from rallypoint.live.machine.find import BREAKING, LEAST, find_pytorch_defects
from rallypoint.live.machine.judge import Finding
from rallypoint.live.machine.run import in_session
from rallypoint.live.machine.script import OURS, UPSTREAM, Script
from rallypoint.live.machine.servers import LiveEtcd
from rallypoint.live.machine.session import Session
from rallypoint.live.processes.fork_server import ForkServer
from rallypoint.live.traces.record import Record
from rallypoint.live.traces.replay import RejectedError, replay

pytestmark = pytest.mark.ci

Play = Callable[[Script], "tuple[Finding | None, Counter[str]]"]


def script(size: tuple[int, int], steps: str, **more) -> Script:
    text = {"min_workers": size[0], "max_workers": size[1], **more}
    return scripts.loads(json.dumps({**text, "steps": [step.strip() for step in steps.split(",")]}))


def played(session: Session, one: Script) -> tuple[Finding | None, Counter[str]]:
    """What was found, and what has happened."""
    session.jobs, before = session.jobs._replace(kinds=tuple(one.kinds)), +session.counts
    return session.play(one)[0], session.counts - before


@pytest.fixture(scope="module")
def session() -> Iterator[Session]:
    with closing(ForkServer()) as nursery, closing(LiveEtcd(1, nursery)) as etcd:
        yield Session(etcd, nursery, JobSpace())


@pytest.fixture
def play(session: Session) -> Play:
    return lambda one: played(session, one)


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A step of these scripts is carried out to its end, however long a request takes."""
    monkeypatch.setattr(player, "PAUSE", math.inf)


@pytest.fixture
def steady(monkeypatch: pytest.MonkeyPatch) -> None:
    """Our nodes keep their leases if they stall for a second."""
    monkeypatch.setitem(Etcd.options, "keep_alive_ttl", 3)
    monkeypatch.setattr(Etcd, "ttl", 3)


MEET = "start K, advance 0 end"
BOTH = f"{MEET}, start K, advance 1 end, advance 0 end, advance 1 end, advance 0 end, advance 1 end"
DEFECTS = {
    "L-L": ((1, 1), "start K, lose_reply 0 2, advance 0 end"),
    "L-J": ((2, 2), "start K, advance 0 write, advance 0 write, advance 0 write, advance 0 write, lose_reply 0 1, "
            "advance 0 end"),
    "L-K": ((2, 2), f"{MEET}, start K, advance 1 write, advance 1 write, lose_reply 0 2, advance 0 end"),
    "L-M": ((1, 2), f"{MEET}, start K, lose_reply 1 2, advance 1 end"),
    "L-W": ((1, 2), f"{MEET}, start K, expire_lease 0, advance 1 end, look 0"),
    "L-A": ((1, 2), f"{MEET}, expire directory, start K, advance 1 end"),
    "L-B": ((1, 2), f"{MEET}, start K, advance 1 end, kill 1, wait"),
    "L-E": ((1, 1), f"{MEET}, close 0, reuse"),
}  # fmt: skip
QUICK = ("L-L", "L-J", "L-K", "L-M", "L-W", "L-A")


@pytest.mark.parametrize("defect", [*QUICK, *(pytest.param(name, marks=pytest.mark.slow) for name in ("L-B", "L-E"))])
def test_upstream_shows_it_and_ours_does_not(play: Play, defect: str) -> None:
    size, steps = DEFECTS[defect]
    finding, _ = play(script(size, steps.replace("K", UPSTREAM)))
    assert finding is not None
    assert finding.defect == defect
    finding, counts = play(script(size, steps.replace("K", OURS)))
    assert finding is None, finding
    assert counts["groups"] >= 1  # it has healed


def test_a_run_is_drawn_with_what_was_done_to_it(session: Session, play: Play) -> None:
    play(script((1, 2), f"{MEET}, lose_reply 0 1, start K, kill 0".replace("K", OURS)))
    run = session.runs[-1]
    assert scripts.loads(run.schedule).steps[-1] == scripts.Step("kill", 0)
    told = [(event.worker, event.action) for event in run_events(run) if event.worker == "node 0"]
    assert told[:3] == [("node 0", "Look"), ("node 0", "Read"), ("node 0", "Create")]
    assert told.index(("node 0", "returns")) < told.index(("node 0", "kill")) == len(told) - 1
    assert not [event for event in run_events(run) if socket.gethostname() + "-" in "".join(map(str, event))]


def test_the_same_script_is_the_same_failure_each_time(play: Play) -> None:
    size, steps = DEFECTS["L-K"]
    found = [play(script(size, steps.replace("K", UPSTREAM)))[0] for _ in range(3)]
    assert found[0] is not None
    assert found[0].defect == "L-K"
    assert found[0] == found[1] == found[2]


def test_a_script_is_played_again_from_its_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    size, steps = DEFECTS["L-L"]
    file, report = tmp_path / "script.json", tmp_path / "report.json"
    file.write_text(scripts.dumps(script(size, steps.replace("K", UPSTREAM))))
    assert main(["replay", str(file), "--json", str(report)]) == 1
    assert "worker needs to die. [L-L]" in capsys.readouterr().out
    assert json.loads(report.read_text())["finding"]["defect"] == "L-L"


FAULTY = {
    "rank_always_zero": ("RankUnique", (2, 2), BOTH),
    "ranks_rotated": ("Model", (2, 2), BOTH),
    "never_told": ("Told", (1, 2), f"{MEET}, start K, expire_lease 0, advance 1 end, look 0"),
    "compare_dropped": ("Model", (2, 2), "start K, advance 0 write, advance 0 write, expire document, start K, "
                        "advance 1 end, advance 0 end, advance 1 end"),
    "never_left": ("LeavingLeaves", (1, 1), f"{MEET}, leave 0, wait"),
    "always_closed": ("ClosedIsTold", (1, 1), MEET),
    "never_closed": ("ClosedIsTold", (1, 1), f"{MEET}, close 0"),
}  # fmt: skip


@pytest.mark.parametrize("fault", FAULTY)
def test_a_fault_planted_in_ours_is_found(play: Play, fault: str, request: pytest.FixtureRequest) -> None:
    if fault == "never_left":  # It shows only in a lease that stays.
        request.getfixturevalue("steady")
    name, size, steps = FAULTY[fault]
    finding, _ = play(script(size, steps.replace("K", OURS), fault=fault))
    assert finding is not None
    assert finding.blame == OURS
    assert name in ("", finding.judge)


def test_who_leaves_and_who_asks_whether_the_run_is_closed_without_a_fault(play: Play) -> None:
    steps = f"{MEET}, leave 0, wait, meet 0, advance 0 end, close 0"
    finding, counts = play(script((1, 1), steps.replace("K", OURS)))
    assert finding is None, finding
    assert counts["groups"] == 2


def test_a_job_that_does_not_heal_is_found(play: Play, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(player, "HEALING", 5.0)
    finding, _ = play(script((1, 1), MEET.replace("K", OURS), fault="confirm_skipped"))
    assert finding is not None
    assert finding.judge == "EventuallyFinal"


def test_tlc_judges_what_was_played(session: Session, play: Play) -> None:
    one = script((2, 2), BOTH.replace("K", OURS))
    assert play(one)[0] is None
    recorded, line = session.unjudged[-1]
    assert recorded.steps[:4] == one.steps[:4]
    items = [replace(item, met=(item.met[0], 0, 2)) if item.kind == "met" else item for item in line.trace.items]
    judged = Session(None, session.nursery, JobSpace(), unjudged=[(one, line)])
    judged.validate()
    assert judged.counts["events validated"] == len(items) >= 20
    judged.unjudged = [(one, line), (one, replace(line, trace=replace(line.trace, items=items)))]
    assert not judged.failures
    judged.validate()
    assert re.match(r"TLC: .* refuses the returned rank", str(judged.smallest()[0]))


EVERYTHING = (
    "start ours, start upstream, start ours, advance 0 end, advance 1 end, advance 2 end, advance 0 end, "
    "advance 1 end, advance 2 end, look 0, delay 2, cut 2, expire_lease 0, look 2, meet 2, "
    "advance 2 request, lose_reply 2 1, advance 2 end, stop 0, wait, resume 0, restart, "
    "clear_history, isolate 2, kill 1, reconnect 2, advance 2 end, leave 0, meet 0, lose_request 0, advance 0 end, "
    "advance 2 end"
)


def test_every_kind_of_fault_in_one_mixed_run(play: Play) -> None:
    finding, counts = play(script((1, 3), EVERYTHING))
    assert finding is None, finding
    for name in ("stops", "cuts", "replies lost", "requests lost", "expiries", "restarts", "cleared", "delays"):
        assert counts[name] >= 1, (name, counts)
    assert counts["kills"] == 1
    assert counts["groups"] >= 2


@pytest.mark.usefixtures("steady")
def test_a_closed_run_ends_all_calls_and_its_id_is_free_again(play: Play) -> None:
    steps = f"{MEET}, start K, advance 1 end, shutdown 0, advance 1 end, reuse, start K, advance 2 end"
    finding, counts = play(script((1, 1), steps.replace("K", OURS)))
    assert finding is None, finding
    assert counts["reuses"] == 1
    assert counts["groups"] == 2


def test_L_E_what_upstream_has_closed_is_closed_for_ours_too_and_that_is_no_finding(play: Play) -> None:
    steps = "start ours, start upstream, kill 0, advance 1 end, close 1, reuse, start ours, advance 2 end"
    finding, counts = play(script((1, 1), steps))
    assert finding is None, finding
    assert counts["reuses"] == 1


def test_L_A_who_has_closed_a_run_need_not_heal_it_when_the_mark_goes_with_the_directory(play: Play) -> None:
    finding, _ = play(script((1, 1), "start upstream, start ours, advance 1 end, close 1, expire directory"))
    assert finding is None, finding


def test_L_A_ours_uses_no_number_again_after_upstream_has_set_the_counter_back(play: Play) -> None:
    steps = "start upstream, advance 0 end, expire directory, start upstream, stop 1, start ours, advance 2 end"
    finding, _ = play(script((1, 1), steps))
    assert finding is None, finding


def test_who_closes_a_run_and_meets_again_is_the_same_worker_to_the_judges(session: Session, play: Play) -> None:
    finding, _ = play(script((1, 1), f"{MEET}, close 0, meet 0, advance 0 end".replace("K", OURS)))
    assert finding is None, finding
    assert session.validate() is None
    assert not session.failures


def test_a_write_whose_reply_was_lost_is_replayed_where_etcd_carried_it_out(session: Session, play: Play) -> None:
    _, counts = play(script((1, 1), "start ours, lose_reply 0 2, advance 0 end"))
    assert counts["replies lost"] == 1
    run = session.runs[-1]
    [history] = run.histories
    replay(run.rules, [history])
    later = [
        replace(one, index=one.index + 100) if isinstance(one, Record) and one.reply is None else one for one in history
    ]
    with pytest.raises(RejectedError):
        replay(run.rules, [later])


@pytest.mark.slow
def test_a_failure_is_made_smaller_and_can_be_played_again(session: Session, play: Play) -> None:
    one = Session(session.server, session.nursery, JobSpace(fault="rank_always_zero"), shrinking=40.0)
    one.counts["examples"] = 1000  # run ids of its own
    one.explore(2, 20, lambda: one.counts["examples"] > 1060)
    finding, smallest = one.smallest()
    assert finding.judge == "RankUnique"
    assert len(smallest.steps) <= 12
    again, _ = play(smallest)
    assert again is not None
    assert (again.judge, again.blame) == (finding.judge, finding.blame)


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["rallypoint-etcd", "rallypoint-etcd3", "rallypoint-etcd-v2"])
def test_a_cluster_that_loses_its_leader(backend: str) -> None:
    steps = "start K, start K, run, kill_leader, look 0, look 1, restart, kill 0, start K, kill_leader"
    one = script((2, 2), steps.replace("K", OURS), members=3, backend=backend)
    finding, counts = in_session(JobSpace(backend, members=3), lambda session: played(session, one))
    assert finding is None, finding
    assert (counts["restarts"], counts["groups"]) == (3, 2)


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["rallypoint-etcd", "rallypoint-etcd-v2"])
def test_the_machine_finds_what_breaks_jobs_upstream(backend: str) -> None:
    breaking, account = find_pytorch_defects(backend, 600.0, seed=0, enough=LEAST[backend])
    print(*account, sep="\n")
    assert len(breaking) >= LEAST[backend]
    assert set(breaking) <= set(BREAKING)
