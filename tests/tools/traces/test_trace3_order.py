"""TLC finds the place of what etcd's v3 API gives no revision, and only where it can have been."""

from dataclasses import replace

import pytest
from etcd3_walks import Simulation, walk

from rallypoint.model.etcd3 import store as etcd
from rallypoint.model.etcd3 import worker as machine
from rallypoint.testing.traces.record import ASK, Attempt, Record
from rallypoint.testing.traces.replay import replay
from rallypoint.testing.traces.timeline import timeline
from rallypoint.testing.traces.validation import judge_by_tlc

pytestmark = pytest.mark.ci


def gathering():
    """Node 0 waits for five nodes. It sees node 1 after the last reply with a revision that node 1 has got."""
    job = Simulation(4, 5, 5)
    job.step(0, 0, 0, 1, 1, 2, 2, 0)
    return job


def rejoin(is_revoked=True):
    """Node 1 loses the replies to its revoke, its grant and its join, and node 0 sees that join."""
    job = gathering()
    job.move(1, machine.deadline(job.rules, job.workers[1]))
    before = job.store
    job.lose(1)
    job.step(1)
    job.store = job.store if is_revoked else before
    job.rejoin(1)
    job.lose(1)
    job.step(1)
    job.lose(1)
    job.step(0, 1)
    return job


def join_seen_before_it_was_sent():
    """An impossible run: node 1 gets a later revision before it rejoins than the one at which node 0 saw that join."""
    job = rejoin()
    last_seen = job.histories[0][-1].index
    job.histories[1].insert(3, Record(2, ASK, etcd.Grant("other", 1), etcd.Done(), last_seen + 1))
    return job


def farewell(is_revoked=True):
    """Node 1 retries a revoke whose reply was lost.

    Without ``is_revoked``, the run is impossible: node 0 still sees node 1's key after node 1's next request.
    """
    job = gathering()
    before, revoke = job.store, etcd.Revoke(job.workers[1].lease)
    job.ask(1, revoke, lost=True)
    job.ask(1, revoke)
    if not is_revoked:
        job.store = before
        job.ask(1, etcd.Txn((etcd.Modified("/job/run/version", 0),), (etcd.Delete("/job/run/version"),)))
    job.step(3, 3, 0)
    return job


def refused_confirmation():
    """Node 1 is refused after node 0 has seen its key, and before node 0 thaws the round."""
    job = Simulation(3, 2, 2)
    job.step(0, 0, 1, 1, 0, 0, 1, 2, 2, 0)
    job.expire(1)
    job.step(1, 0, 0, 1)
    return job


def join_that_arrives_twice():
    """etcd applies node 1's join twice: first it registers the node, and then it opens the next version."""
    job = Simulation(3, 4, 4)
    job.step(0, 0, 1)
    job.lose(1)
    job.step(0)
    job.expire(0)
    job.lose(1)
    job.step(2, 2)
    return job


def version_that_nobody_sees():
    """Only the order of the keys shows that node 0 had opened a version when the lost join of node 1 arrived."""
    job = Simulation(3, 4, 4)
    job.step(0, 1, 2)
    job.lose(0)
    job.lose(1)
    job.expire(0)
    job.step(2, 2)
    return job


def upkeep_that_fails_late():
    """Another thread of node 0 learns only after the node's revoke that its write has got no reply."""
    job = Simulation(2, 1, 2)
    job.step(0, 0, 0)
    job.move(0, machine.last_call_over(job.workers[0]))
    job.step(0, 0, 0, 0, 1, 1)
    job.ask(0, job.upkeep(0), lost=True)
    lost = job.histories[0].pop()
    job.step(1)
    job.rejoin(0)
    job.step(0)
    job.histories[0].append(replace(lost, overlap=2))
    return job


def refused_close():
    """The lease of the closed mark expires before the mark is written."""
    job = Simulation(1, 1, 1)
    job.workers[0] = machine.start_closing(job.workers[0])
    job.histories[0] = [Attempt(0, job.workers[0])]
    job.step(0, 0)
    job.store = etcd.expire(job.store, *job.store.leases)
    job.step(0, 0, 0)
    return job


def join_with_a_revived_lease(is_grant_late=True):
    """Node 1 has left. Then a grant without a reply brings its lease back, and a join without a reply uses that."""
    job = Simulation(3, 4, 4)
    job.step(0, 0)
    grant = job.want(1)
    if is_grant_late:
        job.lose(1, applied=False)
    job.step(1)
    join = job.want(1)
    job.lose(1, applied=False)
    job.move(1, machine.deadline(job.rules, job.workers[1]))
    job.step(1, 2, 2, 0)
    job.perform(grant)
    job.perform(join)
    job.step(0)
    return job


def test_the_model_gives_a_lost_write_no_revision_of_a_later_one():
    """Node 0 cannot tell whether its lost write or the end of its lease has made it fail. Then it joins again."""
    job = Simulation(3, 1, 2)
    job.step(2, 2, 1, 1)
    job.expire(1)
    job.expire(2)
    job.lose(0)
    job.step(0, 0, 0)
    job.move(0, machine.last_call_over(job.workers[0]))
    job.lose(0, applied=False)
    job.expire(0)
    job.step(0, 0)
    job.move(0, machine.lease_lost(job.rules, job.workers[0]))
    job.step(0, 0, 0)
    assert replay(*job.run).requests == 11


def refusals(runs):
    judgements = judge_by_tlc([timeline(*run) for run in runs.values()])
    return {name: it.rejection.guard if it.rejection else it.verdict for name, it in zip(runs, judgements, strict=True)}


def test_right_runs_hold_and_wrong_ones_are_refused():
    plays = [rejoin, farewell, refused_confirmation, refused_close, join_with_a_revived_lease]
    plays += [join_that_arrives_twice, version_that_nobody_sees, upkeep_that_fails_late]
    right = {play.__name__: play().run for play in plays}
    wrong = {
        "the old key is seen beside the new one": rejoin(is_revoked=False).run,
        "the key is seen after the next reply": farewell(is_revoked=False).run,
        "the join is seen before it was sent": join_seen_before_it_was_sent().run,
        "a lease comes back without a grant": join_with_a_revived_lease(is_grant_late=False).run,
    }
    assert refusals(right | wrong) == dict.fromkeys(right, "holds") | dict.fromkeys(wrong, "view")


@pytest.mark.slow
def test_random_runs_with_many_lost_replies_hold():
    runs = {seed: walk(seed) for seed in range(25)}
    assert refusals(runs) == dict.fromkeys(runs, "holds")
    assert sum(item.earliest is not None for run in runs.values() for item in timeline(*run).trace.items) > 50
