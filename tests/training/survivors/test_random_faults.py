"""Real jobs with random faults: each round begins with the weights of an undisturbed run, and no step is repeated."""

import signal
import string
from functools import partial

import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st
from surviving_jobs import KILL_NODE, KILL_WORKER, RAISE, SILENCE_NODE, SurvivingJob

from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.slow
FAULTS = st.tuples(
    st.sampled_from(["copy", "step", "vote", "commit"]),
    st.sampled_from([KILL_NODE, SILENCE_NODE, KILL_WORKER, RAISE]),
    st.integers(0, 2),
)
SIGNALS = st.tuples(st.just("signal"), st.just(""), st.integers(0, 2))


@isolated(900)
def play(faults):
    """A fault hits one of at least two holders of the state, or the node that is getting it."""
    job = SurvivingJob("rallypoint-etcd3", "1:3", expects_silence=True)
    names, members = iter(string.ascii_uppercase), []
    for place, fault, choice in faults:
        while len(members) < 2:  # They come one by one, because a node that joins before the first commit builds twice.
            members.append(next(names))
            job.goes_on(members, partial(job.start, members[-1]))
        number, obeyed = job.last_round(), len(job.said("obeys"))
        if place == "copy" and len(members) == 3:
            job.goes_on(members[1:], partial(job.kill, members.pop(0)))
            number = job.last_round()
        if place == "copy":
            members.append(next(names))
        candidates = [members[0], members[-1]] if place == "copy" else members  # Only the first holder sends.
        victim = candidates[choice % len(candidates)]
        if place == "signal":
            job.send_signal(victim, signal.SIGTERM)
        else:
            job.order(victim, place, fault)
            if place == "copy":
                job.start(members[-1])
            job.hears("obeys", obeyed + 1)
        if fault not in (KILL_WORKER, RAISE):
            members.remove(victim)
        job.trains(members, after=number)
    job.finishes(members)
    replaced = sum(fault in (KILL_WORKER, RAISE) for _, fault, _ in faults)
    assert len(job.said("built")) == len(job.agents) + replaced, job.logs()


@settings(max_examples=max(1, settings().max_examples // 30), phases=[Phase.explicit, Phase.generate])
@example([("copy", KILL_WORKER, 0), ("commit", SILENCE_NODE, 1)])
@given(st.lists(FAULTS | SIGNALS, min_size=2, max_size=3))
def test_no_fault_costs_a_committed_step_or_a_survivors_process(faults):
    play(faults)
