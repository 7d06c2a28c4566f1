"""Invariants count what they check, a campaign notices one that has gone quiet, and planted bugs break them."""

import json
import re
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest
from planted_bugs import BUGS
from samples import slow_except
from scripted_jobs import C10D, ETCD, ETCD3

from rallypoint.cli.agent.check.simulation import check_floors, report_jobs
from rallypoint.cli.main import main
from rallypoint.testing.agent.campaign import simulate
from rallypoint.testing.agent.invariants.catalog import POLICIES
from rallypoint.testing.agent.invariants.floors import FIXED_JOBS
from rallypoint.testing.agent.run import replay
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec
from rallypoint.testing.invariants.definition import Ledger, Promises, Tally, excuse
from rallypoint.testing.results import Result
from rallypoint.testing.schedule import Schedule, Start, Wait
from rallypoint.testing.simulation import Program, SimulatedCluster
from rallypoint.testing.simulation.loader import PACKAGE

JOBS = {name: job for job in FIXED_JOBS for name in job.invariants}
PAUSE_BEFORE_SWAP = Fault(FaultKind.PAUSE, "A", seconds=19, at_request=1, within="_send")
OVERTAKEN_WRITE = Start("A"), Wait(2), PAUSE_BEFORE_SWAP, Start("B"), Wait(1), Start("C")
"""A is about to admit B by a compare-and-set. It sends that only after B and C have formed a round without it."""


@excuse("page.md#section")
def number_is_odd(history, number):
    return number % 2 == 1


@pytest.mark.parametrize(("once", "expected"), [(True, [2, 10, 10]), (False, [2, 2, 10, 2, 10])])
def test_each_situation_is_counted_once_as_checked_or_by_its_exception(once, expected):
    history, looked_at = SimpleNamespace(ledger=Ledger(), numbers=[11]), []

    @Promises().add("Small", lambda history: history.numbers, unless=[number_is_odd], once=once)
    def is_small(history, number):
        looked_at.append(number)
        if number > 9:
            yield f"{number} is large"

    tally = history.ledger.tally
    assert list(is_small(history)) == []
    assert str(tally) == "0 of 1 invariants checked; not checked: Small"
    history.numbers.append(2)
    assert list(is_small(history)) == []
    history.numbers.append(10)
    assert list(is_small(history)) == ["10 is large"]
    assert (tally + tally).as_json() == {"Small": {"checked": 4, "excused": {"number_is_odd": 2}}}
    assert list(is_small(history)) == ["10 is large"]
    assert looked_at == expected


@pytest.fixture
def jobs_seem_costly(monkeypatch):
    """Every job that reaches its end violates the regression check ``NobodySpins``."""
    monkeypatch.setattr("rallypoint.testing.agent.invariants.regressions.costs.MAX_BUSY_LOOP_S", -1)


@pytest.mark.usefixtures("jobs_seem_costly")
def test_check_does_not_report_a_regression_as_a_broken_promise():
    schedule = Schedule(JobSpec(ETCD3, 1, 1), (Start("A"),))
    run, violation = replay(schedule, SimulatedCluster(schedule.job))
    assert "not a promise" in violation.summary
    assert re.match(r"\d+ of \d+ promises and \d+ of \d+ regression checks", str(run.result().tally))
    promises, regression_checks = report_jobs(ETCD3, run.result())
    assert (promises.verdict, regression_checks.verdict) == ("holds", "violated")
    assert regression_checks.detail.startswith("NobodySpins: ")


@pytest.mark.ci
@pytest.mark.usefixtures("jobs_seem_costly")
def test_simulate_gives_a_verdict_for_each_kind_and_fails_for_either(tmp_path, capsys):
    options = ["--jobs=1", "--seed=7", f"--backend={ETCD3}", f"--save={tmp_path}", f"--json={tmp_path / 'report'}"]
    assert main(["simulate", *options]) == 1
    printed = capsys.readouterr().out
    assert "\npromises: holds, " in printed
    assert "\nregression checks: violated (NobodySpins), " in printed
    report = json.loads((tmp_path / "report").read_text())
    promises, regression_checks = report["kinds"]["promise"], report["kinds"]["regression check"]
    assert (report["verdict"], promises["verdict"], regression_checks["verdict"]) == ("violated", "holds", "violated")
    assert sorted(promises["invariants"] + regression_checks["invariants"]) == sorted(report["invariants"])


def test_what_needs_the_simulation_is_not_checked_on_another_cluster():
    schedule = JOBS["RepeatedFailureYields"].schedule(C10D)
    cluster = SimulatedCluster(schedule.job)
    cluster.is_simulated = False
    result = replay(schedule, cluster)[0].result()
    assert result.verdict_of("RanksStable") == "holds"
    assert {result.verdict_of(name) for name in ("RepeatedFailureYields", "NoCrash", "UnitsWhole")} == {"not checked"}


def test_check_fails_if_an_exception_swallows_an_invariant():
    counts = {name: Counter(checked=1) for name in POLICIES}
    assert check_floors(C10D, Result(Counter(jobs=1), tally=Tally(counts))).verdict == "holds"
    assert check_floors(C10D, Result(Counter(jobs=600), tally=Tally(counts))).verdict == "harness failed"
    row = check_floors(C10D, Result(Counter(jobs=1), tally=Tally({**counts, "HangIsNoticed": Counter(always=7)})))
    assert row.verdict == "harness failed"
    assert row.detail == "HangIsNoticed has checked 0 situations instead of 1, 7 excused by always"


def test_the_requests_of_a_job_that_fails_on_etcd_are_accepted():
    schedule = JOBS["FailureCauseIsTrue"].schedule(ETCD)
    schedule = replace(schedule, job=replace(schedule.job, max_restarts=0))
    run, violation = replay(schedule, SimulatedCluster(schedule.job))
    assert violation is None
    assert run.history.ledger.tally.checked("StoreFollowsModel") == 1


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except(BUGS, next(iter(BUGS))))
def test_a_planted_bug_breaks_its_invariant(name):
    file, old, new = BUGS[name]
    source = (PACKAGE / file).read_text()
    assert old in source
    job = JOBS.get("LeavingNodeStopsFirst" if name == "LeavingCostsNoRestart" else name, JOBS["RepeatedFailureYields"])
    backend = {"HostEndsTheJob": C10D, "StoreFollowsModel": ETCD}.get(name, ETCD3)
    schedule = replace(job.schedule(backend), only=(name,))
    if name == "StoreFollowsModel":
        schedule = replace(schedule, job=replace(schedule.job, min_nodes=2), steps=OVERTAKEN_WRITE)
    assert simulate(schedule, Program(sources={file: source.replace(old, new)})).invariant == name
