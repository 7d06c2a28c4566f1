"""Telling a cause from its victims, and the summary's root cause."""

import pytest

from rallypoint.impl.agent.workers.failures import read_symptom
from rallypoint.model.agent.job.evidence import OWN, PEER, UNKNOWN, WAITED
from rallypoint.model.agent.workers.failures import classify_failure
from rallypoint.model.agent.workers.status import WorkerStatus

CLOSED = "RuntimeError: [gloo/transport/tcp/pair.cc:547] Connection closed by peer [10.0.0.2]:4711"


@pytest.mark.parametrize(
    ("exit_code", "errors", "kind"),
    [
        (-9, [], OWN),
        (137, [], OWN),
        (1, ["ValueError: sample 4711 is damaged"], OWN),
        (1, ["TimeoutError: the data server has timed out"], OWN),
        (1, [CLOSED], PEER),
        (-6, [CLOSED], PEER),
        (1, ["KeyError: 'loss'", CLOSED], PEER),
        (1, ["RuntimeError: [gloo/transport/tcp/unbound_buffer.cc:78] Timed out waiting 3000ms for recv"], WAITED),
        (1, ["DistBackendError: NCCL error: unhandled system error"], UNKNOWN),
        (1, ["RuntimeError: ACL stream synchronize failed, error code:507048"], WAITED),
        (-6, [], UNKNOWN),
        (3, [], UNKNOWN),
    ],
)
def test_only_a_worker_with_a_fault_of_its_own_is_a_cause(exit_code, errors, kind):
    assert classify_failure(exit_code, read_symptom(errors), WorkerStatus(), may_have_waited=False) == kind
