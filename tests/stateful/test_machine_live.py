"""Bare handlers on etcd v2, step by step: PyTorch's show their defects, ours do not, and planted bugs are found."""

import json
import math
import re
import socket
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from handler_jobs import (
    ETCD,
    ETCD3,
    ETCD_V2,
    counts_below,
    outcome,
    play,
    play_all,
    schedule,
    with_ttl,
    with_warm_nodes,
)

from rallypoint.cli.main import main
from rallypoint.cli.shared.diagrams import run_events
from rallypoint.testing import Fault, FaultKind, validation
from rallypoint.testing.handlers import run
from rallypoint.testing.handlers.session import open_session
from rallypoint.testing.results import Result
from rallypoint.testing.schedule_reader import load_schedule
from rallypoint.testing.traces.record import Record
from rallypoint.testing.traces.replay import RejectedError, replay
from rallypoint.testing.traces.timeline import timeline

pytestmark = pytest.mark.ci

OLD_SCHEDULES = json.loads(Path(__file__).with_name("old_schedules.json").read_text())
"""One case for each kind of step, with the verdict and the faults that release ee20036 has reported."""


@pytest.fixture(scope="module")
def play_real():
    """Only on a real etcd can a run lose its whole directory."""
    with open_session(ETCD) as session, mock.patch.object(run, "SLOW_REQUEST_S", math.inf):
        yield session.play


@pytest.mark.parametrize("kind", OLD_SCHEDULES)
def test_an_old_schedule_has_its_old_verdict(play_real, kind):
    case = OLD_SCHEDULES[kind]
    converted = load_schedule(json.dumps(case["schedule"]))
    assert load_schedule(converted.dumps()) == converted
    players = {"expire": play_real, "kill_leader": lambda given: play_all({kind: given})[kind]}
    result = players.get(kind, play)(converted)
    is_planted = case["schedule"].get("fault")  # That release has named a defect of PyTorch for our own node, too.
    assert outcome(result) == (case["verdict"].split()[0] if is_planted else case["verdict"])
    assert {name: result.counts[name] for name in case["faults"]} == case["faults"]
    if case["verdict"] == "holds":  # Only the steps that had an effect are recorded.
        assert converted.steps[-1] in load_schedule(result.runs[0].schedule).steps


JOIN = "start K, advance 0 end"
BOTH = f"{JOIN}, start K, advance 1 end, advance 0 end, advance 1 end, advance 0 end, advance 1 end"
DEFECTS = {
    "L-L": ((1, 1), "start K, lose_reply 0 2, advance 0 end"),
    "L-J": ((2, 2), f"start K, {'advance 0 write, ' * 4}lose_reply 0 1, advance 0 end"),
    "L-K": ((2, 2), f"{JOIN}, start K, advance 1 write, advance 1 write, lose_reply 0 2, advance 0 end"),
    "L-M": ((1, 2), f"{JOIN}, start K, lose_reply 1 2, advance 1 end"),
    "L-W": ((1, 2), f"{JOIN}, start K, expire_lease 0, advance 1 end, look 0"),
    "L-A": ((1, 2), f"{JOIN}, expire directory, start K, advance 1 end"),
    "L-B": ((1, 2), f"{JOIN}, start K, advance 1 end, kill 1, wait"),
    "L-E": ((1, 1), f"{JOIN}, close 0, reuse"),
}


@pytest.mark.parametrize("defect", DEFECTS)
def test_pytorchs_handler_shows_each_defect_and_ours_does_not(play_real, defect):
    player = play_real if defect == "L-A" else play
    assert outcome(player(schedule(*DEFECTS[defect], "upstream"))).split()[-1] == defect
    result = player(schedule(*DEFECTS[defect]))
    assert outcome(result) == "holds"
    assert result.counts["groups"] >= 1


def test_the_diagram_of_a_run_shows_its_faults(play_real):
    [recorded] = play_real(schedule((1, 2), f"{JOIN}, lose_reply 0 1, start K, kill 0, kill 0, stop 7")).runs
    assert load_schedule(recorded.schedule).steps[-1] == Fault(FaultKind.KILL, "0")
    actions = [event.action for event in run_events(recorded) if event.worker == "node 0"]
    assert actions[:3] == ["Look", "Read", "Create"]
    assert actions.index("returns") < actions.index("kill") == len(actions) - 1
    assert not [event for event in run_events(recorded) if socket.gethostname() + "-" in "".join(map(str, event))]


@with_warm_nodes
def test_a_schedule_is_replayed_from_its_file(tmp_path, capsys):
    file, report = tmp_path / "schedule.json", tmp_path / "report.json"
    file.write_text(schedule(*DEFECTS["L-L"], "upstream").dumps())
    assert main(["replay", str(file), "--json", str(report)]) == 1
    assert re.search(r"worker needs to die.* \[L-L\]", capsys.readouterr().out)
    finding = json.loads(report.read_text())["finding"]
    assert "worker needs to die." in finding.pop("text")
    assert finding == {"judge": "NoFatalRace", "blame": "upstream", "defect": "L-L"}


OVERTAKEN = "start K, advance 0 write, advance 0 write, expire document, start K, advance 1 end, advance 0 end"
PLANTED = {
    "ranks_rotated": ("Model", replace(schedule((2, 2), BOTH), only=("Model",))),
    "compare_dropped": ("Model", schedule((2, 2), f"{OVERTAKEN}, advance 1 end")),
    "never_left": ("LeavingLeaves", with_ttl(schedule((1, 1), f"{JOIN}, leave 0, wait"), 3)),
    "always_closed": ("ClosedIsTold", schedule((1, 1), JOIN)),
    "confirm_skipped": ("EventuallyFinal", schedule((1, 1), JOIN)),
}


@pytest.mark.parametrize("bug", PLANTED)
def test_a_bug_planted_in_ours_is_found(bug):
    invariant, given = PLANTED[bug]
    assert outcome(play(replace(given, job=replace(given.job, bug=bug)))) == invariant


def test_a_node_leaves_joins_again_and_closes():
    result = play(schedule((1, 1), f"{JOIN}, leave 0, wait, meet 0, advance 0 end, close 0"))
    assert (outcome(result), result.counts["groups"]) == ("holds", 2)
    assert {"LeavingLeaves", "ClosingCloses", "ClosedIsTold", "Model"}.isdisjoint(result.tally.not_checked)
    assert "ClosedExpires" in result.tally.not_checked


def test_tlc_accepts_a_run_and_rejects_a_forged_rank(monkeypatch):
    honest = play(schedule((2, 2), BOTH))
    rejoined = play(schedule((1, 1), f"{JOIN}, close 0, meet 0, advance 0 end"))
    forged = Result(replayed_runs=honest.replayed_runs)
    timelines = [timeline(it.runs[0].rules, it.runs[0].histories) for it in (honest, rejoined)]
    trace = timelines[0].trace
    items = [replace(item, met=(item.met[0], 0, 2)) if item.kind == "met" else item for item in trace.items]
    timelines.append(replace(timelines[0], trace=replace(trace, items=items)))
    monkeypatch.setattr(validation, "timeline", lambda *_: timelines.pop(0))
    validation.validate_requests([honest, rejoined, forged])
    assert outcome(honest) == outcome(rejoined) == "holds"
    assert honest.counts["events validated"] == len(items) >= 20
    assert re.match(r"TLC: .* refuses the returned rank", forged.failure)


EVERYTHING = (
    "start ours, start upstream, start ours, advance 0 end, advance 1 end, advance 2 end, advance 0 end, "
    "advance 1 end, advance 2 end, look 0, delay 2, cut 2, expire_lease 0, look 2, meet 2, "
    "advance 2 request, lose_reply 2 1, advance 2 end, stop 0, wait, resume 0, restart, "
    "clear_history, isolate 2, kill 1, reconnect 2, advance 2 end, leave 0, meet 0, lose_request 0, advance 0 end, "
    "advance 2 end"
)


def test_a_real_mixed_run_with_every_kind_of_fault_keeps_the_invariants(play_real):
    result = play_real(with_ttl(schedule((1, 3), EVERYTHING), 3))
    assert (outcome(result), result.counts["kills"]) == ("holds", 1)
    faults = ("stops", "cuts", "replies lost", "requests lost", "expiries", "restarts", "cleared", "delays")
    assert counts_below(result, {**dict.fromkeys(faults, 1), "groups": 2}) == {}


def test_a_closed_run_ends_all_calls_and_its_id_is_free_again():
    steps = f"{JOIN}, start K, advance 1 end, shutdown 0, advance 1 end, reuse, start K, advance 2 end"
    result = play(with_ttl(schedule((1, 1), steps), 3))
    assert (outcome(result), result.counts["reuses"], result.counts["groups"]) == ("holds", 1, 2)


@pytest.mark.covers("L-E")
def test_it_is_no_violation_that_our_nodes_find_a_run_closed_that_pytorch_has_closed():
    steps = "start ours, start upstream, kill 0, advance 1 end, close 1, reuse, start ours, advance 2 end"
    result = play(schedule((1, 1), steps))
    assert outcome(result) == "holds"
    assert result.tally.excused("ClosedExpires") == {"pytorch_node_is_responsible": 1}


@pytest.mark.covers("L-A")
def test_a_node_that_has_closed_a_run_need_not_restore_a_marker_that_expires_with_the_directory(play_real):
    steps = "start upstream, start ours, advance 1 end, close 1, expire directory"
    assert outcome(play_real(schedule((1, 1), steps))) == "holds"


@pytest.mark.covers("L-A")
def test_our_nodes_reuse_no_round_number_after_pytorch_has_reset_the_counter(play_real):
    steps = "start upstream, advance 0 end, expire directory, start upstream, stop 1, start ours, advance 2 end"
    assert outcome(play_real(schedule((1, 1), steps))) == "holds"


def test_a_write_whose_reply_was_lost_is_replayed_where_etcd_performed_it():
    result = play(schedule((1, 1), "start ours, lose_reply 0 2, advance 0 end"))
    assert result.counts["replies lost"] == 1
    [recorded] = result.replayed_runs
    [history] = recorded.histories
    later = [replace(it, index=it.index + 100) if isinstance(it, Record) and it.reply is None else it for it in history]
    with pytest.raises(RejectedError):
        replay(recorded.rules, [later])


@pytest.mark.slow
@pytest.mark.parametrize("backend", [ETCD, ETCD3, ETCD_V2])
def test_a_run_keeps_the_invariants_when_the_etcd_cluster_loses_its_leader(backend):
    steps = "start K, start K, run, kill_leader, look 0, look 1, restart, kill 0, start K, kill_leader"
    result = play_all({backend: schedule((2, 2), steps, members=3, backend=backend)})[backend]
    assert (outcome(result), result.counts["restarts"], result.counts["groups"]) == ("holds", 3, 2)
