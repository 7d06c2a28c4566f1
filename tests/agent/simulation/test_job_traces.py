"""TLC validates the traces of simulated jobs against Job.tla, and rejects those of a faulty agent."""

import pytest
from operator_calls import Call, program_with_commands
from samples import sized
from scripted_jobs import ETCD3, catch_signals, punctual_cluster, seconds_until_training, start
from test_checkpoints import join_during_save
from test_commands import assert_exits

from rallypoint.model.agent.job.events import Planned, Sent, Stepped, Written
from rallypoint.model.agent.job.machine.recording import VERSION
from rallypoint.model.agent.job.record import Record
from rallypoint.model.errors import UnusableError
from rallypoint.testing.agent.campaign import Batch, play_batch
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec, Outcome
from rallypoint.testing.simulation import BACKENDS, Program
from rallypoint.testing.simulation.loader import PACKAGE
from rallypoint.tla.tools.agent.trace_job import parse_trace, validate_jobs

BUGS = {
    "makes another step": (
        "model/agent/job/machine/common.py",
        "LimitLifetime(node.kill_time)",
        "LimitLifetime(node.kill_time + 1)",
    ),
    "decides otherwise": ("model/agent/job/node.py", "restarts=record.restarts + 1", "restarts=record.restarts"),
    "makes another plan": ("model/agent/job/planning.py", "restarts=last.restarts,", "restarts=0,"),
    "gave this node these ranks": (
        "model/agent/job/assignments.py",
        "ranks=ranks,",
        "ranks=ranks._replace(first_rank=0),",
    ),
}


def trace_random_jobs(backends, jobs, program=None):
    batches = [play_batch(Batch(backend, jobs, seed=1, is_traced=True), program) for backend in backends]
    return [job for batch in batches for job in batch.traces]


def trace_a_save_a_signal_and_a_fatal_exit():
    with punctual_cluster(JobSpec(ETCD3, 2, 3, 1, conf={"fatal_exit_codes": "42"})) as cluster:
        texts = cluster.record_traces()
        join_during_save(cluster)
        catch_signals(cluster, "AB")
        cluster.inject(Fault(FaultKind.TERMINATE, "B"))
        seconds_until_training(cluster, "AC")
        cluster.agents["C"].workers[0].end(Outcome.FAILED, 42)
        assert cluster.wait_until(lambda: len(cluster.exit_codes()) == 3, 10)
    return [parse_trace(node, bytes(text)) for node, text in texts.items()]


def trace_commands():
    with punctual_cluster(JobSpec(ETCD3, 2, 3, 0, {"last_call_timeout": "2"}), program_with_commands()) as cluster:
        texts = cluster.record_traces()
        start(cluster, "ABC", "ST")
        catch_signals(cluster, "ABC")
        for kind, node in ("drain", "T"), ("drain", "B"), ("restart", ""), ("drain", "A"), ("stop", ""):
            Call(cluster, kind, node).succeeds()
        assert_exits(cluster, "ABCST")
    return [parse_trace(node, bytes(text)) for node, text in texts.items()]


@pytest.mark.ci
def test_random_and_scripted_jobs_follow_the_specification():
    jobs = trace_random_jobs(sized(ci=BACKENDS[:2], slow=BACKENDS), sized(ci=2, slow=8))
    validation = validate_jobs([*jobs, trace_a_save_a_signal_and_a_fatal_exit(), trace_commands()])
    assert (validation.verdict, validation.problems) == ("holds", ())
    assert min(validation.checked[kind] for kind in ("decision", "plan", "write", "start", "step")) > sized(
        ci=3, slow=30
    ), validation.size


@pytest.mark.slow
@pytest.mark.parametrize("problem", BUGS)
def test_a_planted_bug_is_rejected(problem):
    file, right, wrong = BUGS[problem]
    source = (PACKAGE / file).read_text()
    assert source.count(right) == 1
    program = Program(sources={file: source.replace(right, wrong)})
    validation = validate_jobs(trace_random_jobs(BACKENDS[:1], 12, program))
    assert validation.verdict == "violated"
    assert any(problem in line for line in validation.problems), validation.problems


@pytest.mark.ci
def test_the_steps_of_an_earlier_machine_count_until_it_decides_otherwise():
    edits = BUGS["makes another step"], ("model/agent/job/machine/recording.py", f"VERSION = {VERSION}", "VERSION = 1")
    sources = {file: (PACKAGE / file).read_text().replace(old, new) for file, old, new in edits}
    with punctual_cluster(JobSpec(ETCD3, 1, 1), Program(sources=sources)) as cluster:
        texts = cluster.record_traces()
        start(cluster, "A")
        trace = parse_trace("A", bytes(texts["A"]))
    earlier, steps = validate_jobs([[trace]]), sum(isinstance(event, Stepped) for _, event in trace.events)
    assert (earlier.verdict, earlier.problems) == ("holds", ())
    assert 0 < earlier.checked["step"] < steps - earlier.checked["mixed step"]


@pytest.mark.slow
def test_a_job_with_a_node_unit_is_validated_with_that_unit():
    with punctual_cluster(JobSpec(ETCD3, 2, 4, conf={"node_unit": "2", "last_call_timeout": "1"})) as cluster:
        texts = cluster.record_traces()
        start(cluster, "ABCD")
        cluster.inject(Fault(FaultKind.KILL, "D"))
        cluster.advance(15)
        job = [parse_trace(node, bytes(text)) for node, text in texts.items()]
    validation = validate_jobs([job])
    assert (validation.verdict, validation.outside) == ("holds", 0), validation.problems
    without_unit = [trace._replace(opened=trace.opened._replace(node_unit=1)) for trace in job]
    assert any("makes another plan" in problem for problem in validate_jobs([without_unit]).problems)


def trace_a_host_that_keeps_being_killed():
    with punctual_cluster(JobSpec(ETCD3, 2, 2, 1)) as cluster:
        texts = cluster.record_traces()
        start(cluster, "AB")
        for old, new in ("BC", "CD", "DE", "EF"):
            cluster.start_node(new, NodeSpec(host="B"))  # Without a standby, the last loss could end the job at once.
            cluster.advance(5)
            cluster.inject(Fault(FaultKind.KILL, old))
            cluster.advance(15)
        return [parse_trace(node, bytes(text)) for node, text in texts.items()]


@pytest.mark.slow
def test_the_plan_that_charges_a_lost_host_is_validated_as_it_is_written():
    job = trace_a_host_that_keeps_being_killed()
    events = [event for trace in job for _, event in trace.events]
    charged = [event.plan for event in events if isinstance(event, Planned) and event.returning]
    assert [(plan.action, plan.record.restarts) for plan in charged] == [("start", 1), ("exit", 1)]
    assert {plan.record for plan in charged} <= {event.after for event in events if isinstance(event, Sent)}
    validation = validate_jobs([job])
    assert (validation.verdict, validation.outside) == ("holds", 0), validation.problems

    def without_reason(trace):
        events = ((line, it._replace(returning=()) if isinstance(it, Planned) else it) for line, it in trace.events)
        return trace._replace(events=tuple(events))

    problems = validate_jobs([list(map(without_reason, job))]).problems
    assert sum("makes another plan" in problem for problem in problems) == 2


@pytest.mark.slow
def test_two_writes_that_have_won_the_same_comparison_are_rejected():
    running = Record("job", "job", 1, "running")
    forks = [Written(running, running._replace(phase="suspected", suspect=name)) for name in "ab"]
    [traces] = play_batch(Batch(BACKENDS[0], 1, seed=1, is_traced=True)).traces
    forked = traces[0]._replace(events=tuple(enumerate([Sent(Record(), running), *forks])))
    assert validate_jobs([[*traces, forked]]).problems[0].endswith("two different writes have replaced the same record")


@pytest.mark.parametrize("text", [b"", b"Opened [2]\n", b'Opened [1,"a",1,1,1]\nSent 5\n', b"\xff\n", b"Other []\n"])
def test_what_is_no_trace_is_an_error(text):
    with pytest.raises(UnusableError, match="file"):
        parse_trace("file", text)


def test_a_trace_without_workers_is_not_checked():
    assert validate_jobs([[parse_trace("file", b'\nOpened [1,"a",1,1,1]\nSent [')]]).verdict == "not checked"
