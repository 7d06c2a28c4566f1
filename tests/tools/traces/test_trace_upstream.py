"""The traces of unmodified nodes of PyTorch are valid under PyTorch's rules, and invalid under ours."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from unittest import mock

import pytest
import upstream_scenes
from torch.distributed.elastic.rendezvous import etcd_rendezvous as pytorch

from rallypoint.defects.stage import CONSTANTS
from rallypoint.impl.etcd_server import EtcdServer
from rallypoint.model.etcd.rules import HARDENING, Rules
from rallypoint.testing.traces.record import MEET, History, Met, Record
from rallypoint.testing.traces.replay import RejectedError, replay
from rallypoint.testing.traces.timeline import timeline
from rallypoint.tla.tools.trace import Validated, validate
from rallypoint.tla.tools.trace_etcd import ETCD

# PyTorch's thread for the run's directory dies at once on etcd 3.5 (defect L-A).
pytestmark = [pytest.mark.ci, pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")]

JOBS = (upstream_scenes.two_with_a_lost_join, upstream_scenes.three_meet_again)
Recorded = tuple[Rules, list[History]]


@pytest.fixture(scope="module")
def recorded(etcd_server: EtcdServer) -> list[Recorded]:
    """Run both jobs side by side, because they wait most of the time."""
    usual_ttls = {name: getattr(pytorch, name) for name in CONSTANTS.values()}  # The jobs overwrite them.
    with mock.patch.multiple(pytorch, **usual_ttls), ThreadPoolExecutor(2) as pool:
        played = [pool.submit(job, etcd_server, f"/upstream-{number}") for number, job in enumerate(JOBS)]
        return [one.result() for one in played]


def _ours(rules: Rules) -> Rules:
    return replace(rules, reread=False, **dict.fromkeys(HARDENING, True))  # type: ignore[arg-type]


@pytest.fixture(scope="module")
def validated(recorded: list[Recorded]) -> Validated:
    """Validate the jobs under PyTorch's rules, and then under ours."""
    lines = [timeline(rules, histories).trace for rules, histories in recorded]
    return validate([*lines, *(replace(line, rules=_ours(line.rules)) for line in lines)], ETCD)


def test_the_recorded_runs_contain_the_intended_events(recorded: list[Recorded]) -> None:
    (_, two), (_, three) = recorded
    lost = [item for history in two for item in history if isinstance(item, Record) and item.reply is None]
    assert any(item.kind == MEET for item in lost)
    assert [sum(isinstance(item, Met) for item in history) for history in three] == [2, 2, 1]


def test_the_model_accepts_pytorchs_runs(recorded: list[Recorded]) -> None:
    replayed = [replay(rules, histories) for rules, histories in recorded]
    assert replayed[0].lost >= 1
    assert replayed[1].expiries >= 1  # of a keep-alive that a member left behind (L-P)
    assert all(one.requests > 40 for one in replayed)


def test_tlc_accepts_pytorchs_runs(validated: Validated) -> None:
    assert validated.failure == ""
    assert validated.refusals[:2] == (None, None)


def test_under_our_rules_the_model_and_tlc_reject_pytorchs_runs(recorded: list[Recorded], validated: Validated) -> None:
    for rules, histories in recorded:
        with pytest.raises(RejectedError, match="expected the attempt to start as"):
            replay(_ours(rules), histories)
    assert all(refusal is not None and refusal.wrong == ("request",) for refusal in validated.refusals[2:])


def test_a_changed_trace_of_pytorchs_nodes_is_rejected(recorded: list[Recorded]) -> None:
    rules, histories = recorded[1]
    changed = [list(history) for history in histories]
    place, met = next((place, item) for place, item in enumerate(changed[0]) if isinstance(item, Met))
    changed[0][place] = replace(met, rank=met.rank + 1)
    with pytest.raises(RejectedError, match="found that next_rendezvous returned"):
        replay(rules, changed)
