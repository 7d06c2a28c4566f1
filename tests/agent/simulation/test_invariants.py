"""Every invariant can be violated, and a failure is shrunk, saved and repeated."""

import json
from dataclasses import replace

import pytest
from hypothesis import Phase, settings
from hypothesis.stateful import invariant, run_state_machine_as_test
from planted_bugs import BUGS
from scripted_jobs import C10D, ETCD3

from rallypoint.cli.main import main
from rallypoint.model.agent.job.events import Written
from rallypoint.model.agent.job.record import RUNNING
from rallypoint.testing import JobMachine
from rallypoint.testing.agent.campaign import plan_batches, shrink_simulated, simulate
from rallypoint.testing.agent.invariants.catalog import POLICIES
from rallypoint.testing.agent.invariants.history import Incident, Node
from rallypoint.testing.agent.invariants.promises.any_rendezvous import INVARIANTS
from rallypoint.testing.agent.moves import lose_machine_repeatedly
from rallypoint.testing.agent.run import JobRun
from rallypoint.testing.agent.simulation.training import Activity, Habit
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, LogLine, NodeSpec, Outcome
from rallypoint.testing.invariants.definition import Ledger
from rallypoint.testing.results import Violation
from rallypoint.testing.schedule import Schedule, Settle, Start, Wait
from rallypoint.testing.schedule_reader import load_schedule
from rallypoint.testing.simulation import BACKENDS, Program, SimulatedCluster
from rallypoint.testing.simulation.loader import PACKAGE

STEPS = Start("A"), Start("B", NodeSpec(workers=2)), Settle(), Fault(FaultKind.FAIL_WORKER, "B"), Settle(), Wait(6)
RESTARTED = Schedule(JobSpec(ETCD3, 1, 2, 1, {"last_call_timeout": "1"}), STEPS)
ALL = {**INVARIANTS, **POLICIES}


class Forger:
    """Falsifies the history of a correct job. ``old`` and ``new`` are the workers of its two rounds, by rank."""

    def __init__(self):
        run = JobRun(SimulatedCluster(RESTARTED.job))
        run.history.requests = run.cluster.record_requests()
        with run.cluster:
            assert run.play(STEPS) is None
        self.history, self.cluster, self.nodes = run.history, run.cluster, run.history.nodes
        self.old, self.new = (sorted(group.workers, key=lambda worker: worker.rank) for group in run.history.rounds)

    def set(self, workers, **variables):
        for worker in workers:
            worker.environment = {**worker.environment, **{name: str(value) for name, value in variables.items()}}

    def change(self, items, **fields):
        for item in items:
            vars(item).update(fields)

    def stand_still(self, *nodes):
        """These nodes never exit, and 1,000 s go by."""
        self.change(map(self.nodes.get, nodes), exited_at=float("inf"), exit_code=None)
        self.cluster.world.now += 1000

    def never_recover(self, *faults):
        self.stand_still("A", "B")
        self.change(self.new, connected_at=None, token="")
        self.history.finishing_since = float("inf")
        self.history.incidents += [Incident(1, fault) for fault in faults]

    def leave_out_b(self):
        self.change(self.new[1:], node="A")

    def change_last_join(self, **fields):
        *earlier, last = sorted(self.cluster.joins(), key=lambda join: (join.round, join.rank))
        self.cluster.joins = lambda: [*earlier, replace(last, **fields)]

    def replace_fault(self, kind, seconds=0):
        self.history.incidents[0] = Incident(self.history.incidents[0].time, Fault(kind, "B", seconds))

    def keep_first_round(self, kind, **conf):
        """The fault of B is another one, and the first round goes on for 1,000 s."""
        self.replace_fault(kind, 900)
        self.never_recover()
        self.change(self.old, ended_at=None, outcome=None, connected_at=-5)
        self.change([self.cluster], job=replace(RESTARTED.job, conf=conf))

    def fail_again_beside_a_standby(self):
        """B fails in the second round, too, and is in a third one."""
        self.history.nodes["S"] = Node(NodeSpec(), started_at=-10, machine="S")
        self.history.incidents.append(Incident(3, Fault(FaultKind.FAIL_WORKER, "B")))
        third = [replace(worker, started_at=4, connected_at=4, token="third") for worker in self.new]
        self.set(third, RALLYPOINT_ROUND=3)
        self.cluster.workers = lambda: [*self.old, *self.new, *third]

    def fork_record(self):
        """A record may be replaced as often as it was sent. That of a running round is sent only once."""
        before, after = next(it for it in self.cluster.record_writes() if it.before.phase == RUNNING)
        self.cluster.record_writes().append(Written(before, after._replace(suspect="another")))

    def return_another_rank(self):
        for _, lines in self.history.requests:
            lines[:] = [
                line.replace('"rank": 1, "world": 2, "address"', '"rank": 0, "world": 2, "address"') for line in lines
            ]

    def log(self, *lines):
        self.cluster.logs = lambda: lines

    def rewrite_log(self, old, new):
        self.log(*(line._replace(text=line.text.replace(old, new)) for line in self.cluster.logs()))

    def send(self, time, requests):
        self.cluster.agents["A"].request_times += [time] * requests
        self.cluster.agents["A"].request_times.sort()

    def add_node(self, *faults, **fields):
        """S runs no workers, and these faults strike it at 1,000 s."""
        self.history.nodes["S"] = Node(NodeSpec(), machine="S", **fields)
        self.history.incidents += [Incident(1000, fault) for fault in faults]
        self.history.finishing_since = self.cluster.world.now = 2000

    def lose_b_three_times(self):
        self.replace_fault(FaultKind.KILL)
        self.set(self.new, RALLYPOINT_FAILURE_COUNT=0)
        self.change(self.old, connected_at=-300, started_at=-300)
        self.history.incidents[:0] = [Incident(time, Fault(FaultKind.KILL, "B")) for time in (-200, -100)]


FORGERIES = {
    "RankUnique": lambda job: job.change_last_join(rank=0),
    "RanksDense": lambda job: job.change_last_join(rank=2),
    "OneAddress": lambda job: job.change_last_join(port=1),
    "WorkerRanksUnique": lambda job: job.set(job.new[:1], RANK=1),
    "WorkerRanksDense": lambda job: job.set(job.new[:1], RANK=3),
    "WorldAgree": lambda job: job.set(job.new[:1], WORLD_SIZE=4),
    "WorldBounds": lambda job: job.set(job.new, GROUP_WORLD_SIZE=3),
    "SuccessIsComplete": lambda job: job.change(job.new[2:], outcome=Outcome.FAILED),
    "JobRecovers": Forger.never_recover,
    "NoLostUpdate": Forger.fork_record,
    "RequestsFollowModel": Forger.return_another_rank,
    "NoCrash": lambda job: job.history.crashes.append("a traceback"),
    "RoundAgrees": lambda job: job.set(job.new[:1], MASTER_PORT=1),
    "UnitsWhole": lambda job: job.change([job.cluster], job=replace(RESTARTED.job, conf={"node_unit": "4"})),
    "RoleRanksDense": lambda job: job.set(job.new[:1], ROLE_RANK=1),
    "RoundsStayApart": lambda job: job.change(job.old[:1], token=job.new[0].token),
    "OneRoundAtATime": lambda job: job.change(job.old, ended_at=5),
    "OldWorkersEndFirst": lambda job: job.change(job.old[:1], ended_at=5),
    "NoChildOutlivesRound": lambda job: job.cluster.activities().append(Activity(Habit.IDLE_CHILD, job.old[0], 0, 99)),
    "OnlyFailuresCost": lambda job: job.change(job.old, outcome=Outcome.LOST_PEER),
    "EveryRestartCounted": lambda job: job.set(job.new, TORCHELASTIC_RESTART_COUNT=0),
    "HealthyNodesGoOn": lambda job: job.change([job.nodes["B"]], exit_code=1),
    "WorkersEndWithAgent": lambda job: job.change(job.new[:1], ended_at=100),
    "JobEnds": lambda job: job.stand_still("B"),
    "NoNeedlessRestart": lambda job: (job.history.incidents.clear(), job.change(job.old, outcome=Outcome.STOPPED)),
    "NoMemberLeftBehind": Forger.leave_out_b,
    "RecoversPromptly": Forger.never_recover,
    "LastingFaultsBlockNobody": lambda job: job.never_recover(Fault(FaultKind.BLOCK, "B", 900)),
    "PortsAreFree": lambda job: (job.set(job.old + job.new, MASTER_PORT=1), job.change(job.old[:1], ended_at=5)),
    "NoNeedlessLoss": lambda job: (
        job.history.incidents.clear(),
        job.log(LogLine(5, "A", "round 2 goes on: all its nodes are back")),
    ),
    "FailureUsesARestart": lambda job: job.set(job.new, RALLYPOINT_FAILURE_COUNT=0),
    "LogNamesTheFailure": Forger.log,
    "RepeatedFailureYields": Forger.fail_again_beside_a_standby,
    "LeavingNodeStopsFirst": lambda job: job.replace_fault(FaultKind.TERMINATE),
    "HangIsNoticed": lambda job: job.keep_first_round(FaultKind.HANG_WORKER, hang_timeout="5"),
    "FirstRoundInOrder": lambda job: job.set(job.old[:1], GROUP_RANK=2),
    "StartsPromptly": lambda job: (job.history.incidents.clear(), job.never_recover()),
    "EndsPromptly": lambda job: job.stand_still("B"),
    "CutOffWorkersStop": lambda job: job.keep_first_round(FaultKind.CUT_STORE),
    "WaitingNodeObeysSignal": lambda job: job.add_node(Fault(FaultKind.TERMINATE, "S"), started_at=0),
    "HungWorkerIsKilled": lambda job: (job.replace_fault(FaultKind.HANG_WORKER), job.change(job.old, connected_at=-5)),
    "RepeatedLossUsesARestart": Forger.lose_b_three_times,
    "LateNodeExits": lambda job: job.add_node(started_at=1000),
    "TrainingIsCheap": lambda job: job.send(3, 50),
    "RestartsAreCheap": lambda job: job.send(job.history.incidents[0].time + 0.001, 100),
    "StartIsCheap": lambda job: job.send(0.001, 100),
    "KeysExpire": lambda job: job.change([job.cluster], keys_without_lease=lambda: ["record"]),
    "NobodySpins": lambda job: job.change([job.cluster.agents["A"]], busy_loop_s=1),
    "NoTimeIsWasted": lambda job: (job.change([job.cluster.world], stall_chance=0), job.change(job.new, started_at=2)),
    "RoundsAreLogged": lambda job: job.rewrite_log("has rank 1", "has rank 0"),
    "ChangesAreLogged": lambda job: job.rewrite_log("2 nodes", "2 nodes (was 2)"),
    "OutagesAreLogged": lambda job: (
        job.keep_first_round(FaultKind.CUT_STORE),
        job.change([job.history], finishing_since=1000),
    ),
    "LogExplainsRestarts": lambda job: job.rewrite_log("restart 1 of 1", "restart 0 of 1"),
    "SuccessIsLogged": lambda job: job.rewrite_log("restarts: 1", "restarts: 0"),
    "FailureCauseIsTrue": lambda job: job.log(
        LogLine(3, "A", "the job has failed in round 2 (down 0 s in total): the node that hosts the store has left")
    ),
    "LogIsNotFlooded": lambda job: job.cluster.world.warnings.extend([LogLine(3, "A", "waiting for etcd")] * 8),
    "WaitsAreLogged": lambda job: job.log(LogLine(0.01, "A", "waiting for nodes (30 s)")),
    "LogIsCalm": lambda job: job.cluster.world.warnings.append(LogLine(3, "A", "going on without etcd")),
    "LogIsShort": lambda job: job.log(*[LogLine(3, "A", "sent SIGTERM to rank 0")] * 3),
    "RanksStable": lambda job: job.set(job.new[:1], GROUP_RANK=1),
    "JobGrows": lambda job: (
        job.never_recover(),
        job.change(job.new[:1], token="alone", ended_at=None),
        job.set(job.new[:1], WORLD_SIZE=1),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in ALL if name not in BUGS])
def test_each_invariant_notices_its_forgery(name):
    job = Forger()
    FORGERIES[name](job)
    history = replace(job.history, ledger=Ledger())
    history.update_groups()
    assert list(ALL[name](history))
    assert history.ledger.tally.checked(name)


@pytest.fixture(scope="module")
def wrong_ranks():
    """Its agents take the first rank of their node for granted, as if all nodes had as many workers."""
    file = "impl/agent/elastic_agent.py"
    source = (PACKAGE / file).read_text()
    planted = source.replace("ranks.first_rank +", "ranks.group_rank * self.get_worker_group().spec.local_world_size +")
    assert planted != source
    return Program(sources={file: planted})


@pytest.mark.slow
def test_the_machine_finds_a_planted_bug_and_saves_the_job(wrong_ranks, tmp_path, capsys):
    class Planted(JobMachine):
        program = wrong_ranks
        schedule_folder = tmp_path
        only = ("WorkerRanksDense",)
        max_nodes = max_workers = 2

    with pytest.raises(Violation, match="WorkerRanksDense"):
        run_state_machine_as_test(
            Planted, settings=settings(stateful_step_count=1, phases=[Phase.generate], report_multiple_bugs=False)
        )
    file = tmp_path / "Planted-WorkerRanksDense.json"
    schedule = load_schedule(file.read_text())
    assert [step.spec.workers for step in schedule.steps if isinstance(step, Start)] == [1, 2]
    assert simulate(schedule, wrong_ranks).invariant == "WorkerRanksDense"
    assert main(["replay", str(file)]) == 0
    assert " N2 | round 1: 2 nodes" in capsys.readouterr().out


@pytest.mark.ci
def test_a_schedule_is_shrunk_to_the_steps_that_matter(wrong_ranks):
    noisy = replace(RESTARTED, steps=(Start("A"), Fault(FaultKind.STORE_PAUSE, seconds=1), Wait(0.1), *STEPS[1:]))
    assert shrink_simulated(simulate(noisy, wrong_ranks), wrong_ranks).schedule.steps == STEPS[:2]


def test_a_subclass_adds_its_own_invariant(tmp_path):
    class Mine(JobMachine):
        schedule_folder = tmp_path

        @invariant()
        def nobody_trains(self):
            assert not self.cluster.training_nodes(), "somebody trains"

    with pytest.raises(AssertionError, match="somebody trains") as failure:
        run_state_machine_as_test(Mine, settings=settings(phases=[Phase.generate], report_multiple_bugs=False))
    assert "Mine-assertion.log" in "".join(failure.value.__notes__)
    assert "workers train" in (tmp_path / "Mine-assertion.log").read_text()
    assert load_schedule((tmp_path / "Mine-assertion.json").read_text()).steps
    assert Phase.explain not in Mine.TestCase.settings.phases


@pytest.mark.parametrize("faults", [("kil",), FaultKind.KILL])
def test_a_mistyped_list_of_faults_is_refused_because_it_would_inject_none(faults):
    with pytest.raises(ValueError, match="must be a collection of FaultKind"):
        type("Mine", (JobMachine,), {"faults": faults})


def test_a_node_is_not_killed_again_and_again_unless_kill_is_among_the_faults():
    class Gentle(JobMachine):
        faults = (FaultKind.TERMINATE,)

    machine = Gentle()
    with SimulatedCluster(RESTARTED.job) as machine.cluster:
        machine.run = machine.create_run()
        machine.perform(*STEPS[:3])
        lose_machine_repeatedly(machine)
        machine.lose_node(FaultKind.TERMINATE, 1, Settle(), comes_back=True)
    assert [incident.fault for incident in machine.run.history.incidents] == [Fault(FaultKind.TERMINATE, "B")]


@pytest.mark.ci
@pytest.mark.parametrize(
    "text",
    [
        RESTARTED.dumps(),
        f"\N{BYTE ORDER MARK}schedule: {RESTARTED.dumps()}\n",
        f"E   Violation: JobEnds: A still runs\nE   schedule: {RESTARTED.dumps()}\nE   more\n",
        '{"job": ["rallypoint-etcd3", 2, 2, [[1, "a", null], [2, "a", ["offer", "kill", 0]]], [["fail", 0]], true]}',
    ],
    ids=["plain", "as printed", "as pytest prints it", "of cf02cc5"],
)
def test_replay_reads_a_schedule(text, tmp_path):
    (tmp_path / "schedule").write_text(text, encoding="utf-8")
    assert main(["replay", str(tmp_path / "schedule"), "--json", str(tmp_path / "report")]) == 0
    report = json.loads((tmp_path / "report").read_text())
    assert report["verdict"] == "holds"
    assert report["counts"]["rounds"] >= 2
    assert report["counts"]["traps"] == text.count("offer")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('"min_nodes": 1', '"min_nodes": 3'),
        ('"workers": 2', '"workers": 2000'),
        ('"seconds": 6', '"seconds": NaN'),
        ('"seconds": 6', '"seconds": "6"'),
        ('"wait"', '"melt"'),
        ('"fail worker"', '"melt"'),
        ('"fail worker"', '"fail worker", "exit_code": 0'),
        ('"only": []', '"only": ["Unheard"]'),
        (ETCD3, "zookeeper"),
        ('"job": {', '"job": [], "other": {'),
    ],
)
def test_an_invalid_schedule_is_one_line(old, new, tmp_path, capsys):
    (tmp_path / "schedule").write_text(RESTARTED.dumps().replace(old, new))
    assert main(["replay", str(tmp_path / "schedule")]) == 2
    assert len(capsys.readouterr().err.splitlines()) == 1


def test_a_replay_whose_only_invariant_never_applies_is_not_checked(tmp_path, capsys):
    (tmp_path / "schedule").write_text(RESTARTED.dumps().replace('"only": []', '"only": ["HangIsAwaited"]'))
    assert main(["replay", str(tmp_path / "schedule")]) == 1
    assert capsys.readouterr().out.splitlines()[-1].startswith("not checked: ")


def test_a_campaign_has_all_kinds_of_jobs():
    batches = plan_batches(4000, seed=1)
    assert sum(batch.jobs for batch in batches) == 4000
    assert {batch.shape for batch in batches} == {"simple", "small", "large", "long"}
    assert len({batch.seed for batch in batches}) == len(batches)


def test_a_small_campaign_has_all_backends_and_jobs_of_its_own():
    first, second = (plan_batches(20, seed) for seed in (7, 8))
    assert {batch.backend for batch in first} == set(BACKENDS)
    assert not {batch.seed for batch in first} & {batch.seed for batch in second}


@pytest.mark.ci
def test_simulate_prints_its_seed_and_its_size(tmp_path, capsys):
    assert main(["simulate", "--jobs", "5", "--seed", "7", "--backend", C10D, "--save", str(tmp_path)]) == 0
    printed = capsys.readouterr().out
    assert "--seed 7" in printed
    assert "holds: 5 jobs" in printed
