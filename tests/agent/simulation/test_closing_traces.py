"""A trace may show that a node closes the run without its round only if it also shows that the node has left."""

from pathlib import Path

import pytest
from scripted_jobs import C10D, ETCD, ETCD3, log_of, punctual_cluster, start

from rallypoint.testing.agent.simulation.cluster import installed_program
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec
from rallypoint.testing.traces.files import Run, parse
from rallypoint.testing.traces.record import Attempt
from rallypoint.testing.traces.replay import RejectedError, replay
from rallypoint.testing.traces.timeline import timeline
from rallypoint.testing.traces.validation import judge_by_tlc

PROTOCOLS = [C10D, ETCD3, ETCD]


def leave(rendezvous):
    rendezvous.leave()


def forget_round(rendezvous):
    """This is the planted bug: a member without a round can never be overruled."""
    rendezvous._driver.worker = rendezvous._driver._idle_state


def record_job(backend, before_closing):
    """Return the run of a job that succeeds, and whose nodes call this function before they close the run."""
    rendezvous_class = installed_program().module("rallypoint.impl.core.rendezvous").Rendezvous
    close_run = rendezvous_class.close_run

    def close_afterwards(rendezvous, outcome):
        before_closing(rendezvous)
        return close_run(rendezvous, outcome)

    with pytest.MonkeyPatch.context() as patch, punctual_cluster(JobSpec(backend, 2, 2)) as cluster:
        patch.setattr(rendezvous_class, "close_run", close_afterwards)
        traces = cluster.record_requests()
        start(cluster, "AB")
        cluster.finish_training()
        assert cluster.wait_until(lambda: len(cluster.exit_codes()) == 2, 60)
        sources = [parse(Path(name), "\n".join(lines).encode()) for name, lines in traces]
    starts = [item.worker for source in sources for item in source.history if isinstance(item, Attempt)]
    assert any(worker.outcome and worker.version is None for worker in starts)
    return Run(sources[0].rules, sources)


@pytest.mark.parametrize("backend", PROTOCOLS)
def test_the_model_accepts_a_node_that_closes_the_run_after_it_has_left(backend):
    run = record_job(backend, leave)
    assert replay(run.rules, run.histories).requests > 0


@pytest.mark.ci
@pytest.mark.parametrize("backend", PROTOCOLS)
def test_the_model_rejects_a_member_that_forgets_its_round_when_it_closes_the_run(backend):
    run = record_job(backend, forget_round)
    with pytest.raises(RejectedError, match="expected the attempt to start as"):
        replay(run.rules, run.histories)


def record_a_member_that_could_not_delete_its_lease():
    with punctual_cluster(JobSpec(ETCD, 2, 2, 3, {"last_call_timeout": "1"})) as cluster:
        traces = cluster.record_requests()
        start(cluster, "AB", standbys="C")
        cluster.inject(Fault(FaultKind.REJECT, "B", 2, at_request=1, within="Leave"))
        for round_count in (2, 3):
            cluster.inject(Fault(FaultKind.FAIL_WORKER, "B"))
            assert cluster.wait_until(lambda count=round_count: len(cluster.workers()) == 2 * count, 60)
            cluster.advance(4)
        assert "TTL" in log_of(cluster, "B")
        cluster.finish_training()
        assert cluster.wait_until(lambda: len(cluster.exit_codes()) == 3, 60)
        sources = [parse(Path(name), "\n".join(lines).encode()) for name, lines in traces]
    return Run(sources[0].rules, sources)


@pytest.mark.ci
def test_tlc_accepts_a_node_that_has_left_or_lost_its_lease_but_none_that_forgets_its_round():
    runs = [record_job(backend, leave) for backend in PROTOCOLS]
    runs += [record_a_member_that_could_not_delete_its_lease(), record_job(C10D, forget_round)]
    assert replay(runs[3].rules, runs[3].histories).requests > 0
    judgements = judge_by_tlc([timeline(run.rules, run.histories) for run in runs])
    assert [judgement.verdict for judgement in judgements] == ["holds"] * 4 + ["violated"], judgements
