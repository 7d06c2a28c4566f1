"""Fixed scripts that let the simulated clock run up to each time limit of a handler, and then beyond it.

Nothing may give up before its limit, or go on for much longer. A script begins with a new etcd and has one fault at a
time, so it needs no exceptions. tests/stateful/test_rendezvous.py runs each script on the backends that it names.
"""

from contextlib import contextmanager

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeKind, NodeSpec
from rallypoint.testing.gates.faults import Plan, Symptom, parse_faults
from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers.machines import MACHINES
from rallypoint.testing.handlers.margins import JUST_BEFORE_S, LATE_EXPIRY_S, RETRY_S
from rallypoint.testing.handlers.registry import PROTOCOLS
from rallypoint.testing.handlers.session import SimulatedSession
from rallypoint.testing.processes.logs import silence_logs
from rallypoint.testing.schedule import Method

ETCD, ETCD3, DYNAMIC = OURS = "rallypoint-etcd", "rallypoint-etcd3", "rallypoint-etcd-v2"
CUTS = FaultKind.CUT_STORE, FaultKind.HANG_STORE
FORMING_S = 1.6  # A node that has waited for long polls once a second.
QUESTION_S = 2.6  # If the store is silent, num_nodes_waiting and is_closed return after this time.
WITHDRAWAL_S = 2.6  # A join that has timed out tries for so long to give up its place (H-TIME-LIMIT).
SILENCE_S = 15.0  # A node gives up a silent watch, and then a silent request.
RECOVERY_S = 10.0  # After the members know of a loss, they have a new round within this time.
SCRIPTS = {}
"""Each key has the name of a script and that of a machine."""


def script(*backends):
    def register(function):
        SCRIPTS.update({(function.__name__, backend): function for backend in backends})
        return function

    return register


class Job:
    """Simulated nodes whose requests nothing holds back."""

    def __init__(self, cluster):
        self.cluster, self.protocol = cluster, cluster.protocol
        self.is_dynamic = cluster.job.backend == DYNAMIC

    def start(self):
        self.cluster.start_node(name := f"N{len(self.cluster.nodes)}", NodeSpec(kind=self.cluster.job.kind))
        self.cluster.nodes[name].turn.run_freely()
        return self.cluster.nodes[name]

    def join(self, nodes, gap_s=0):
        """Let the nodes begin to join so far apart, and return their calls."""
        calls = []
        for node in nodes:
            self.cluster.advance(gap_s if calls else 0)
            calls.append(self.cluster.begin(node, Method.JOIN))
        return calls

    def form_round(self, size):
        nodes = [self.start() for _ in range(size)]
        self.expect_round(self.join(nodes), self.cluster.now, RECOVERY_S)
        return nodes

    def expect_end(self, call, due_at, margin_s, error=""):
        """Return the end of a call, which must come between ``due_at`` and its margin."""
        end = self.cluster.await_end(call, due_at + margin_s)
        assert end, f"{call} has not ended {margin_s:g} s after it was due"
        assert end.time >= due_at, f"{end}, which is {due_at - end.time:.1f} s early"
        assert end.error == error, end
        return end

    def expect_round(self, joins, due_at, margin_s=FORMING_S):
        for call in joins:
            self.expect_end(call, due_at, margin_s)
        assert self.cluster.read_whole_round() == [call.node for call in joins], self.cluster.read_store()

    def ask(self, node, question=Method.COUNT_WAITING):
        return self.cluster.call(node, question).outcome

    def ask_until(self, node, is_expected, due_at, question=Method.COUNT_WAITING):
        """Ask as an agent does, and return the first call whose end is the expected one."""
        while not is_expected(end := self.cluster.call(node, question)):
            assert end.call.time < due_at, f"{end}, although it is due to know better"
            self.cluster.advance(0.25)
        return end

    def expect_same_round(self, members, trial):
        assert self.cluster.read_whole_round() == members, f"after {trial}, the run is {self.cluster.read_store()}"
        answers = [self.ask(node) for node in members if node.can_reach_store]
        assert not any(answers), f"after {trial}, the members count {answers} waiting nodes"

    def await_heartbeat(self, node):
        since = self.cluster.now
        assert self.cluster.wait_until(lambda: self.cluster.history.of(on.Renewed, node, since), self.protocol.ttl_s)

    @contextmanager
    def fault(self, kind, *nodes):
        for node in nodes:
            self.cluster.inject(Fault(kind, node.name))
        yield self.cluster.now
        for node in nodes:
            self.cluster.recover(node, kind)

    @property
    def safe_absence_s(self):
        """A round outlasts an interruption of this length. A dynamic heartbeat can lose a race with other writes."""
        return self.protocol.ttl_s * (1 / 2 if self.is_dynamic else 2 / 3) - JUST_BEFORE_S

    @property
    def giving_up_s(self):
        """A node that is cut off may still wait for a heartbeat and for its own request, and then tries to withdraw."""
        return 1 + WITHDRAWAL_S + 2 * QUESTION_S * self.is_dynamic


@contextmanager
def open_job(name, nnodes=(2, 3), heartbeat="short", seed=0, **options):
    machine = MACHINES[name]
    usual = PROTOCOLS[machine.backend].default_heartbeat if heartbeat == "default" else {}
    conf = {**machine.conf, **usual, **{option: str(value) for option, value in options.items()}}
    spec = JobSpec(machine.backend, *nnodes, conf=conf, seed=seed, kind=machine.kind, endpoints=2)
    with silence_logs(), SimulatedSession().create_cluster(spec) as cluster:
        yield Job(cluster)


# --- last_call_timeout and join_timeout ---------------------------------------------------------------------------


@script(*OURS)
def last_call(backend):
    """H-LAST-CALL: A round begins when MAX nodes have joined, or when the last call that began with MIN is over."""
    for size in 2, 3, 4:
        with open_job(backend, (2, 4), last_call_timeout=5) as job:
            joins = job.join([job.start() for _ in range(size)], gap_s=1)
            job.expect_round(joins, joins[3].time if size == 4 else joins[1].time + 5)


@script(*OURS)
def last_call_after_a_false_start(backend):
    """H-LAST-CALL: If fewer than MIN nodes are left, the next one begins a whole last call."""
    with open_job(backend, last_call_timeout=8) as job:
        first, second = job.start(), job.start()
        waiting, _ = job.join([first, second], gap_s=0.4)
        job.cluster.advance(2)
        job.cluster.call(second, "interrupt")
        job.cluster.advance(2)
        [again] = job.join([second])
        job.expect_round([waiting, again], again.time + 8)


@script(*OURS)
def last_call_of_a_later_round(backend):
    """H-REJOIN: Members that join again form a new round. In the dynamic protocol, they await no departed node."""
    with open_job(backend, (2, 4), last_call_timeout=4, join_timeout=12) as job:
        nodes = job.form_round(3)
        for _ in range(2):
            job.cluster.advance(14)
            joins = job.join(nodes, gap_s=0.4)
            job.expect_round(joins, joins[-1].time if job.is_dynamic else joins[1].time + 4)
            job.cluster.call(nodes.pop(), Method.LEAVE)


@script(*OURS)
def join_timeout(backend):
    """H-TIME-LIMIT: A node times out if too few come. So does a standby, except in the dynamic protocol."""
    with open_job(backend, (2, 2), join_timeout=12) as job:
        node = job.start()
        for _ in range(2):
            [join] = job.join([node])
            assert "12 s" in job.expect_end(join, join.time + 12, 1, "RendezvousTimeoutError").outcome.text
        members = job.form_round(2)
        [join] = job.join([node])
        if job.is_dynamic:
            assert job.cluster.await_end(join, join.time + 30) is None
        else:
            job.expect_end(join, join.time + 12, 1, "RendezvousTimeoutError")
        job.expect_same_round(members, "the wait of a standby")


@script(ETCD)
def ttls_of_a_forming_round(backend):
    """H-NO-GHOSTS: While all nodes stand still, a forming round lasts for the TTL of its status."""
    for status in "setup", "joinable", "frozen":
        with open_job(backend) as job:
            cluster, nodes = job.cluster, [job.start(), job.start()]
            cluster.hold_all()
            job.join(nodes)
            least = {"setup": "", "joinable": "[0, 1]", "frozen": ""}[status]  # A last call must have begun.
            while not ((before := cluster.read_store()).status == status and least in before.text):
                assert cluster.wait_until(lambda: any(node.turn.held for node in nodes), 5), before  # noqa: B023
                next(node for node in nodes if node.turn.held).turn.release()
                cluster.advance(0.01)
            with job.fault(FaultKind.PAUSE, *nodes):
                cluster.advance(float(job.protocol.conf[f"{status}_ttl"]) - JUST_BEFORE_S)
                assert cluster.read_store() == before
                cluster.advance(JUST_BEFORE_S + LATE_EXPIRY_S)
                assert cluster.read_store().status == on.ABSENT


# --- the heartbeat timeout ----------------------------------------------------------------------------------------


@script(*OURS)
def brief_absence(backend):
    """H-LEASES: A brief absence costs no round, even if it begins just before a heartbeat."""
    for heartbeat in "short", "default":
        for kind in FaultKind.PAUSE, *CUTS:
            with open_job(backend, heartbeat=heartbeat) as job:
                for node in (members := job.form_round(2)):
                    job.await_heartbeat(node)
                    job.cluster.advance(0.9 * job.protocol.ttl_s / 3)
                    with job.fault(kind, node):
                        job.cluster.advance(job.safe_absence_s - RETRY_S * (kind in CUTS))
                    job.cluster.advance(job.protocol.lease_gone_s)
                    job.expect_same_round(members, f"a brief {kind.value!r}")


@script(*OURS)
def hanging_endpoint(backend):
    """H-LEASES: With the default heartbeat timeout, a member turns to another endpoint in time."""
    with open_job(backend, heartbeat="default") as job:
        for node in (members := job.form_round(2)):
            with job.fault(FaultKind.HANG_ENDPOINT, node):
                job.cluster.advance(2 * job.protocol.ttl_s)
            job.expect_same_round(members, "the hang of an endpoint")


@script(*OURS)
def lost_message(backend):
    """H-LEASES: One lost request or reply of a heartbeat, or of another call, costs no round."""
    for call in "", Method.COUNT_WAITING, Method.IS_CLOSED, "count_in_store":
        for symptom in Symptom.RESET, Symptom.SILENCE:
            with open_job(backend, heartbeat="default") as job:
                members = job.form_round(2)
                for node, fault in zip(members, ("next: lost", "next: reply lost"), strict=True):
                    node.gate.plan = Plan(call, parse_faults(fault, 0), symptom)
                    assert not (call and job.cluster.call(node, call).error)
                    job.cluster.advance(1.5 * job.protocol.ttl_s)
                    job.expect_same_round(members, f"{fault!r} with {symptom.value} in {call or 'a heartbeat'}")
                assert call or len(job.cluster.history.of(on.Struck)) == 2


@script(*OURS)
def outage_of_all_nodes(backend):
    """D-HEARTBEATS: Where the nodes decide who is lost, an outage of all may even outlast the heartbeat timeout."""
    with open_job(backend) as job:
        members = job.form_round(2)
        for _ in range(8):  # It matters whether one member reads the state before the other has written again.
            with job.fault(FaultKind.CUT_STORE, *members):
                job.cluster.advance(12 if job.is_dynamic else 0.4)
            job.cluster.advance(3)
            job.expect_same_round(members, "an outage")


@script(*OURS)
def long_absence(backend):
    """H-TOLD: The others learn of a silent member when the heartbeat timeout is over, and go on without it."""
    for position, kind in enumerate((FaultKind.PAUSE, *CUTS)):
        with open_job(backend, heartbeat="default") as job:
            cluster, protocol = job.cluster, job.protocol
            others = sorted(job.form_round(3), key=lambda node: node.member.rank)
            with job.fault(kind, others.pop(position)) as since:
                while cluster.now < since + job.safe_absence_s:
                    assert not any(map(job.ask, others))
                    cluster.advance(0.5)
                for node in others:
                    job.ask_until(node, lambda end: end.outcome, since + protocol.lease_gone_s + protocol.answer_lag_s)
                job.expect_round(job.join(sorted(others, key=lambda node: node.name)), cluster.now, RECOVERY_S)


@script(ETCD3)
def loss_after_a_broken_watch(backend):
    """H-TOLD: The same holds after a proxy has cut a watch off, or has answered it with a page of its own."""
    for symptom in Symptom("foreign page"), Symptom("cut off"):
        with open_job(backend) as job:
            cluster, protocol = job.cluster, job.protocol
            watcher, other = sorted(job.form_round(2), key=lambda node: node.member.rank)
            job.ask(watcher)
            watcher.gate.plan = Plan("", parse_faults("next: lost, watch: lost", 0), symptom)
            assert cluster.wait_until(lambda: len(cluster.history.of(on.Struck)) == 2, SILENCE_S)  # noqa: B023
            cluster.advance(protocol.ttl_s)
            with job.fault(FaultKind.CUT_STORE, other) as since:
                job.ask_until(watcher, lambda end: end.outcome, since + protocol.lease_gone_s + protocol.answer_lag_s)


@script(*OURS)
def waiting_node(backend):
    """H-WAITING: Members count a newcomer at once, and a dead one only until its heartbeat timeout is over."""
    with open_job(backend, heartbeat="default") as job:
        members, newcomer = job.form_round(2), job.start()
        [join] = job.join([newcomer])
        for node in members:
            job.ask_until(node, lambda end: end.outcome == 1, join.time + FORMING_S + job.protocol.answer_lag_s)
        job.cluster.kill(newcomer)
        due_at = job.cluster.now + job.protocol.lease_gone_s + FORMING_S + job.protocol.answer_lag_s
        for node in members:
            job.ask_until(node, lambda end: end.outcome == 0, due_at)


# --- calls during an outage ---------------------------------------------------------------------------------------


@script(*OURS)
def questions_during_an_outage(backend):
    """H-ERRORS: A question raises only after an outage of ``join_timeout``, whatever outages there were before."""
    for question in on.QUESTIONS:
        for kind in CUTS:
            with open_job(backend, (1, 1), join_timeout=12) as job:
                cluster, [node] = job.cluster, job.form_round(1)
                with job.fault(kind, node) as since:
                    while cluster.now < since + 6:
                        job.expect_end(cluster.begin(node, question), cluster.now, SILENCE_S)
                        cluster.advance(0.25)
                job.expect_round(job.join([node]), cluster.now, 12)
                cluster.advance(30)  # The node forgets that its store was slow.
                with job.fault(kind, node) as since:
                    lag_s = job.protocol.answer_lag_s
                    late_s = 2 * QUESTION_S + lag_s + SILENCE_S * (kind is FaultKind.HANG_STORE and lag_s > 0)
                    end = job.ask_until(node, lambda end: end.error, since + 12 + late_s, question)
                    assert end.error == "RendezvousConnectionError", end
                    assert end.time >= since + 12, f"{end}, which is early"


@script(*OURS)
def join_during_an_outage(backend):
    """H-TIME-LIMIT: A node without a store tries to join for its whole ``join_timeout``, and no longer."""
    for kind in CUTS:
        with open_job(backend, (1, 1), join_timeout=12) as job:
            [node] = job.form_round(1)
            with job.fault(kind, node):
                [join] = job.join([node])
                end = job.cluster.await_end(join, join.time + 12 + job.giving_up_s)
                assert end
                assert end.error in ("RendezvousTimeoutError", "RendezvousConnectionError"), end
                assert end.time >= join.time + 12, f"{end}, which is early"


def _try_limit_in_outages(name, method, limit_s, **options):
    for kind in CUTS:
        for is_brief in True, False:
            with open_job(name, (1, 1), **options) as job:
                [node] = job.form_round(1)
                job.cluster.advance(2.5)  # PyTorch's handler has forgotten what its last heartbeat has read.
                with job.fault(kind, node) as since:
                    call = job.cluster.begin(node, method)
                    margin_s = job.giving_up_s if node.kind is NodeKind.HANDLER else 1
                    if is_brief:
                        job.cluster.advance(limit_s - 2 * RETRY_S)
                    else:
                        job.expect_end(call, since + limit_s - RETRY_S, RETRY_S + margin_s, "RendezvousConnectionError")
                if is_brief:
                    job.expect_end(call, since + limit_s - 2 * RETRY_S, 2 * RETRY_S + margin_s)


@script(*OURS)
def close_timeout(backend):
    """H-CLOSED: ``set_closed`` outlasts an outage below its limit, which is 10 s without ``close_timeout``."""
    options = {"close_timeout": 7} if backend == DYNAMIC else {}
    _try_limit_in_outages(backend, Method.CLOSE, options.get("close_timeout", 10), **options)


@script(DYNAMIC)
def closing_beside_a_dead_node(backend):
    """D-CLOSE: After an outage, ``set_closed`` does not wait until a dead node counts as lost."""
    with open_job(backend, (1, 2), heartbeat="default", close_timeout=7) as job:
        closer, dead = job.form_round(2)
        with job.fault(FaultKind.CUT_STORE, closer):
            job.cluster.kill(dead)
            job.cluster.advance(job.protocol.ttl_s)
            call = job.cluster.begin(closer, Method.CLOSE)
            job.cluster.advance(6)
        job.expect_end(call, call.time + 6, 1 + job.giving_up_s)


@script("create_backend")
def read_timeout(backend):
    """B-ERRORS: A call of PyTorch's handler outlasts an outage below the ``read_timeout`` of our backend."""
    _try_limit_in_outages(backend, Method.IS_CLOSED, 4, read_timeout=4)


# --- long rounds --------------------------------------------------------------------------------------------------


@script(*OURS)
def round_that_lasts_for_hours(backend):
    """H-LASTS, S-WAKE: A round, its keys and a wait for a key outlast every option and every fixed limit."""
    options = {"keep_alive_interval": 300, "ttl": 1000} if backend == DYNAMIC else {"keep_alive_ttl": 900}
    with open_job(backend, (2, 2), join_timeout=60, **options) as job:
        cluster, members = job.cluster, job.form_round(2)
        keys = {node: [f"{node.name}/{number}" for number in range(25)] for node in members}
        for node in members:
            assert not cluster.call(node, "set_keys", *keys[node]).error
        cluster.advance(3 * 3600 - 700)
        wait = cluster.begin(members[0], "await_key", "last", False, 1800, thread=on.CallingThread.WORKER)
        cluster.advance(700)
        job.expect_same_round(members, "three hours")
        for node in members:
            assert cluster.call(members[0], "has_keys", *keys[node]).outcome is True, "the store has lost a key"
        job.expect_end(wait, cluster.call(members[1], "set_keys", "last").call.time, 1)
        joins = job.join(members)
        job.expect_round(joins, joins[0].time)
