"""How a job ends, who may exit with 0, and the seam to PyTorch's launcher."""

import os
from functools import partial, wraps
from unittest import mock

import pytest
from torch.distributed.elastic.agent.server import api
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.elastic.rendezvous import RendezvousClosedError
from torch.distributed.launcher import api as launcher
from whole_jobs import Job

from rallypoint.impl.agent import elastic_agent, selection
from rallypoint.impl.agent.launch import describe_launch
from rallypoint.impl.agent.selection import install_agent
from rallypoint.testing.agent.jobs.torchrun_job import BACKENDS, C10D
from rallypoint.testing.processes.child import wait_until
from rallypoint.testing.processes.network import isolated

pytestmark = pytest.mark.ci


def saving(job, node):
    """All other nodes finish, while this one saves the model."""
    job.touch(f"saving-{node}")
    job.touch("finish")
    job.until(lambda: job.events("finished"))
    return job


def short_barrier():
    os.environ["TORCH_ELASTIC_EXIT_BARRIER_TIMEOUT"] = "1"  # A launcher that reads this overrides the argument below.
    launcher.LocalElasticAgent = partial(LocalElasticAgent, exit_barrier_timeout=1)


@isolated(300)
def test_the_next_launch_on_a_finished_node_is_no_standby_of_the_last_job(backend):
    nodes = "A", "B", "B1"
    job = Job(backend, str(len(nodes)))
    for node in nodes:
        job.start(node, prepare=short_barrier)
    job.until(job.training_nodes)
    saving(job, "A").ends(**dict.fromkeys(nodes[1:], 0))
    job.add_standby("B2")
    (job.path / "saving-A").unlink()
    job.ends(A=0, B2=1)
    job.says("B2", "this node had finished its part")


@isolated(300)
def test_the_next_command_of_a_script_does_not_join_the_running_job(backend):
    job = Job(backend, "2", "--max-restarts=1").started("AB")
    job.kill("B")
    job.command.append("--evaluate")
    job.start("B2")
    job.ends(B2=1)
    job.says("B2", "a job with another command is running")
    job.says("B2", "(--evaluate)")
    job.start("C")  # On a host of its own, a node may have its own arguments.
    job.trains("AC").finishes("AC")


@isolated(300)
def test_another_program_or_slurm_step_disturbs_no_running_job_and_does_not_exit_with_0():
    os.environ.update(SLURM_JOB_ID="7", SLURM_STEP_ID="0")
    job = Job("rallypoint-etcd3", "1").started("A")
    os.environ.update(SLURM_STEP_ID="1")
    job.add_standby("B")
    job.command = ["true"]
    job.start("C")
    job.ends(C=1)
    job.says("C", "a job with another command is running")
    job.finishes("A")
    job.ends(B=1)
    job.says("B", "it ran in another Slurm job")


@isolated(300)
def test_jobs_of_one_node_without_an_endpoint_are_apart():
    job = Job(C10D, "1", "--rdzv-id=1")
    for port, node in enumerate("AB", 29501):
        job.launch(node, [f"--master-port={port}"], None)
    job.until(lambda: len(job.events("connected")) == 2)
    job.touch("finish")
    job.ends(A=0, B=0)


@pytest.mark.parametrize("backend", BACKENDS[1:])
@isolated(300)
def test_a_launch_after_the_end_runs_or_fails(backend):
    os.environ.update(SLURM_JOB_ID="7", SLURM_STEP_ID="0")
    job = Job(backend, "1").started("A")
    job.finishes("A")
    job.start("B")
    job.start("C", prepare=lambda: os.environ.update(SLURM_STEP_ID="1"))
    job.start("D", prepare=lambda: os.environ.update(SLURM_RESTART_COUNT="1"))
    job.start("E", prepare=lambda: os.environ.update(SLURM_JOB_ID="8"))
    job.ends(B=1, C=0, D=0, E=1)
    assert {event.node for event in job.events("finished")} == set("ACD")
    for node in "BE":
        job.says(node, "it had ended before this node came. Give this job its own --rdzv-id")


@pytest.mark.parametrize("backend", ["rallypoint-etcd", "rallypoint-etcd3"])
@isolated(300)
def test_an_id_that_is_free_again_runs_a_new_job(backend):
    job = Job(backend, "1", conf="closed_ttl=2").started("A")
    job.finishes("A")
    for node in "BCDEFGHIJK":
        job.start(node)
        job.until(lambda node=node: len(job.events("finished")) == 2 or "its own --rdzv-id" in job.log(node))
        if wait_until(lambda: len(job.events("finished")) == 2, 1):
            job.ends(**{node: 0})
            return
    pytest.fail(job.logs())


@pytest.mark.parametrize("prefix", [("python", "-u"), ()], ids=["script", "no python"])
def test_a_program_is_known_by_its_name_and_its_folder(prefix):
    def digests(path):
        program, *args = (*prefix, path)
        return describe_launch("", program, args).command

    assert digests("train/run") == digests(os.path.abspath("train/run")) != digests("eval/run")
    assert digests("train/run")[0] == digests("eval/run")[0] != digests("train/eval")[0]


def own_rank():
    return int(os.environ["RANK"])


@isolated(300)
def test_a_second_launch_in_one_process_runs_or_raises(backend):
    job = Job(backend, "1")
    config = launcher.LaunchConfig(1, 1, 2, rdzv_backend=backend, rdzv_endpoint=job.endpoint, start_method="fork")
    launch = launcher.elastic_launch(config, own_rank)
    assert launch() == {0: 0, 1: 1}
    if backend == C10D:
        assert launch() == {0: 0, 1: 1}
    else:
        with pytest.raises(RendezvousClosedError, match=r"it had ended before this node came\. Give this job its own"):
            launch()


def own_agent():
    launcher.LocalElasticAgent = type("OwnAgent", (LocalElasticAgent,), {})


@isolated(300)
def test_without_our_agent_the_job_runs_and_no_success_is_guessed():
    launcher.LocalElasticAgent = LocalElasticAgent
    job = Job("rallypoint-etcd3", "1").started("A", prepare=own_agent)
    job.add_standby("B")
    job.finishes("A")
    job.says("A", "so a lost node may cost a restart")
    job.ends(B=1)


@pytest.mark.parametrize(
    ("owner", "name"), [(api.SimpleElasticAgent, "_invoke_run"), (LocalElasticAgent, "_monitor_workers")]
)
@isolated(120)
def test_a_patch_of_pytorchs_agent_runs_and_the_log_says_what_is_lost(owner, name):
    original, agents = getattr(owner, name), []

    @wraps(original)
    def patched(agent, *arguments):
        agents.append(agent)
        return original(agent, *arguments)

    config = launcher.LaunchConfig(1, 1, 1, run_id="job", rdzv_backend=C10D, rdzv_endpoint="127.0.0.1:0")
    with mock.patch.object(owner, name, patched), mock.patch.object(selection.logger, "warning") as warn:
        launcher.elastic_launch(config, "true")()
    assert agents
    assert not isinstance(agents[0], elastic_agent.RallypointAgent)
    template, reason = warn.call_args.args
    assert f"{owner.__name__}.{name}" in reason
    assert "hang_timeout" in template


@pytest.mark.parametrize("max_restarts", [0, 1])
@isolated(120)
def test_unhealthy_workers_count_as_a_failure(max_restarts):
    class Agent(elastic_agent.RallypointAgent):
        def _monitor_workers(self, group):
            if self._remaining_restarts == max_restarts:
                return api.RunResult(api.WorkerState.UNHEALTHY)
            return super()._monitor_workers(group)

    launcher.LocalElasticAgent = Agent
    config = launcher.LaunchConfig(1, 1, 1, rdzv_backend=C10D, rdzv_endpoint="127.0.0.1:0", max_restarts=max_restarts)
    launch = partial(launcher.elastic_launch(config, "sh"), "-c", '[ "$RALLYPOINT_FAILURE_COUNT" = 1 ] || sleep 999')
    if max_restarts:
        assert launch() == {0: None}
    else:
        with pytest.raises(ChildFailedError, match="UNHEALTHY"):
            launch()


def run_own_loop(agent, role):
    agent._initialize_workers(agent.get_worker_group())
    agent._restart_workers(agent.get_worker_group())


REPLACEMENTS = {
    "_start_workers": lambda agent, group: {},
    "_invoke_run": run_own_loop,
    "_rendezvous": lambda agent, group: None,
    "_setup_local_watchdog": lambda agent, envs: None,
    "run": LocalElasticAgent.run,
}


@isolated(120)
def test_a_derived_agent_runs_if_it_calls_super_and_is_told_if_it_does_not():
    def launch(methods):
        launcher.LocalElasticAgent = type("Own", (elastic_agent.RallypointAgent,), methods)
        config = launcher.LaunchConfig(1, 1, 1, run_id="none", rdzv_backend=C10D, rdzv_endpoint="127.0.0.1:0")
        launcher.elastic_launch(config, "true")()

    def wrap(name):
        return lambda agent, *args, **kwargs: getattr(super(type(agent), agent), name)(*args, **kwargs)

    launch({name: wrap(name) for name in REPLACEMENTS})
    for name, method in REPLACEMENTS.items():
        with pytest.raises(TypeError, match=rf"Own overrides {name} .* call super"):
            launch({name: method})


@isolated(60)
def test_other_backends_keep_pytorchs_agent():
    install_agent(elastic_agent.RallypointAgent)
    spec = api.WorkerSpec("default", 1, rdzv_handler=object(), entrypoint="true")
    agent = launcher.LocalElasticAgent(spec=spec, logs_specs=DefaultLogsSpecs())
    assert [
        name
        for name in dir(LocalElasticAgent)
        if getattr(type(agent), name) != getattr(LocalElasticAgent, name) and not name.startswith(("__", "_abc"))
    ] == []


@pytest.mark.parametrize("backend", ["c10d", C10D])
@isolated(60)
def test_a_patch_on_the_launchers_agent_class_is_used(backend):
    install_agent(elastic_agent.RallypointAgent)
    config = launcher.LaunchConfig(1, 1, 1, run_id="job", rdzv_backend=backend, rdzv_endpoint="127.0.0.1:0")
    with mock.patch.object(launcher.LocalElasticAgent, "run", side_effect=KeyError), pytest.raises(KeyError):
        launcher.elastic_launch(config, "true")()
