"""The rules of ``RendezvousMachine`` that need nothing but PyTorch's interface."""

from __future__ import annotations

import os
import pickle
import re
import secrets
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any, ClassVar

from hypothesis.stateful import initialize, multiple, rule
from torch.distributed.elastic.rendezvous import RendezvousHandler
from torch.distributed.elastic.rendezvous.registry import get_rendezvous_handler

from rallypoint.model.errors import UnusableError
from rallypoint.testing import schedule as steps
from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeKind
from rallypoint.testing.handlers.foreign.cluster import CALL_S, ForeignCluster, Subject
from rallypoint.testing.handlers.foreign.promises import JOIN_TIMEOUTS
from rallypoint.testing.handlers.foreign.run import ForeignRun
from rallypoint.testing.handlers.hosts import RealHosts
from rallypoint.testing.handlers.machine import THEN, RendezvousMachine
from rallypoint.testing.handlers.machine_base import ROUND, Then, has_effect
from rallypoint.testing.handlers.session import Session
from rallypoint.testing.handlers.tried import Choice
from rallypoint.testing.invariants.definition import Tally
from rallypoint.testing.processes.fork_server import ForkServer
from rallypoint.testing.results import Result
from rallypoint.testing.schedule import Method


class ForeignSession(Session):
    def __init__(self, subject: Subject, fork_server: ForkServer) -> None:
        super().__init__(subject, fork_server)
        self.subject = subject


class ForeignMachine(RendezvousMachine):
    """Tests any ``RendezvousHandler`` on real processes. A derived class sets ``backend`` or ``handler_factory``."""

    backend = ""
    """The name of a registered backend. A ``handler_factory`` only finds it in its parameters."""
    handler_factory: ClassVar[Callable[..., RendezvousHandler] | None] = None
    """A function or a class that takes ``RendezvousParameters`` and returns a handler. Each node imports it."""
    endpoint: ClassVar[str] = ""
    """As ``--rdzv-endpoint``. If it is HOST:PORT, each node gets a relay to it, which the test can cut."""
    conf: ClassVar[dict[str, str]] = {}
    absence_s: ClassVar[float] = 5
    """For how long a node is paused or cut off. It should exceed the heartbeat timeout and the last call together."""
    recovery_s: ClassVar[float] = 60
    """Within this time, the nodes must form a round, count a waiting node, or learn that the run is closed."""
    kind = NodeKind.FOREIGN_HANDLER
    max_standbys = 0
    shrinking_s = 30

    run: ForeignRun

    # These need to see requests, to own the store, or methods that only our handlers have.
    calls_race_under_faults = reply_is_lost = connections_break = live_code_follows_model = None  # type: ignore[assignment]
    etcd_restarts = etcd_has_an_outage = pytorch_node_joins = None  # type: ignore[assignment]
    node_leaves = join_times_out = all_nodes_are_asked = newcomers_wait_in_vain = None  # type: ignore[assignment]

    @classmethod
    def needs_own_network(cls) -> bool:
        return False

    @classmethod
    def check_attributes(cls, cluster: str) -> None:
        cls._check_spelling(ForeignMachine)
        if cluster != "real":
            raise UnusableError("a foreign handler runs only on real processes", f"cluster={cluster!r}", "leave it out")
        if cls.handler_class or not (cls.backend or cls.handler_factory):
            todo = "set backend to the name of a registered one, or handler_factory to what creates your handler"
            raise UnusableError("this machine names no handler to test", cls.__name__, todo)
        if cls.known_defects:
            raise UnusableError("this machine recognizes no defects", "known_defects", "set a rule to None instead")
        for name in cls.conf.keys() & {"last_call_timeout", *JOIN_TIMEOUTS}:
            if not re.fullmatch(r"\d+\.?\d*", str(cls.conf[name])):
                raise UnusableError("this is no number of seconds", f"{name}: {cls.conf[name]!r}", "correct it in conf")

    @classmethod
    @contextmanager
    def open_session(cls, endpoint: str, device: str = "cpu", environment: Any = None, *_: Any) -> Iterator[Session]:
        if device != "cpu":
            raise UnusableError("the workers of a foreign handler use only CPUs", f"device={device!r}", "leave it out")
        subject = cls.describe_subject(endpoint)
        # Each node imports the module of the user's machine, which imports this one.
        with closing(ForkServer(device, environment or os.environ, [__name__])) as fork_server:
            yield ForeignSession(subject, fork_server)

    @classmethod
    def describe_subject(cls, endpoint: str) -> Subject:
        endpoint = endpoint or cls.endpoint
        code = _pickle_factory(cls.handler_factory or get_rendezvous_handler), cls.__module__, tuple(sys.path)
        return Subject(*code, endpoint, _find_server(endpoint), cls.absence_s, cls.recovery_s)

    @classmethod
    def rules_with_effect(cls, session: Session) -> set[str]:
        can_cut = isinstance(session, ForeignSession) and session.subject.address
        return cls.rules_on("real") - (set() if can_cut else {"node_is_cut_off"})

    @classmethod
    def list_unchecked(cls, results: Sequence[Result]) -> list[str]:
        gaps = {
            "timeouts awaited": "the timeout of next_rendezvous (conf needs a join_timeout of at most recovery_s)",
            "cuts": "a lost connection (endpoint must be HOST:PORT)",
        }
        untried = [gap for count, gap in gaps.items() if not any(result.counts[count] for result in results)]
        return [*sum((result.tally for result in results), Tally()).not_checked, *untried]

    @initialize(target=RendezvousMachine.nodes, nnodes=Choice((2, 4), (1, 3), (2, 3), (3, 4), (2, 2)), then=THEN)
    def run_begins(self, nnodes: tuple[int, int], then: Then = ROUND) -> Any:
        """One node fewer than the minimum waits in vain. Then the last one comes."""
        if not isinstance(self.session, ForeignSession):  # A pasted example has none yet.
            self.check_attributes("real")
            self.session = self._resources.enter_context(self.open_session(""))
        assert isinstance(self.session, ForeignSession)
        job = JobSpec(self.backend or "foreign", *nnodes, conf=self.conf, kind=self.kind)
        hosts = RealHosts(self.session.subject, self.session.fork_server, "cpu")
        self.cluster = cluster = ForeignCluster(job, hosts, f"rallypoint-test-{secrets.token_hex(6)}")
        self._resources.callback(cluster.close)
        self.run, self._world = ForeignRun(cluster), {"nnodes": nnodes, "then": then}
        for _ in range(job.min_nodes - 1):
            self._add_node()
        if self.living:
            self.run.wait_for_more_nodes()
        self._add_node()
        self._go_on(then)
        return multiple(*self.living)

    @rule(turns=Choice(2, 0, 5, 20), then=THEN)
    @has_effect("kills")
    def newcomer_is_counted_and_killed(self, turns: int, then: Then) -> None:
        """The members must count a waiting node. It dies some turns after they have begun to join it."""
        self.complete_round()
        self.run.count_newcomer(newcomer := self._start("W"))
        self._go_on(turns)
        self.run.perform(Fault(FaultKind.KILL, newcomer))
        self._go_on(then)

    @rule()
    @has_effect("groups")
    def too_many_nodes_join(self) -> None:
        """One node more than the maximum competes for two rounds. Then the added nodes die."""
        guests = [self._start("G") for _ in range(self.free_places + 1)]
        self.complete_round()
        for node in self.cluster.living:
            self.run.perform(steps.Call(node.name, Method.JOIN))
        self.complete_round()
        for name in guests:
            self.run.perform(Fault(FaultKind.KILL, name))

    @rule(node=RendezvousMachine.nodes, then=THEN)
    @has_effect("joins")
    def node_runs_ahead(self, node: str, then: Then) -> None:
        """A member joins again, as after a failure of its workers."""
        self.complete_round()
        self.run.perform(steps.Call(node, Method.JOIN))
        self._go_on(then)

    @rule()
    @has_effect("idle rounds")
    def nothing_happens(self) -> None:
        """No member of a whole round is told to join again."""
        self.complete_round()
        self.run.perform(steps.Idle(self.absence_s))

    @rule(node=RendezvousMachine.nodes)
    @has_effect("closings")
    def run_is_closed(self, node: str) -> None:
        self.usable_rules.clear()  # No other rule follows.
        self.complete_round()
        self.run.close_run(node, standby=self._start("W"), latecomer=self._start("X"))

    def check_at_end(self) -> None:
        self.complete_round()
        self.run.play_to_end()


def _pickle_factory(factory: Callable[..., RendezvousHandler]) -> bytes:
    """Raises UnusableError if the nodes could not import the factory."""
    try:
        if getattr(factory, "__module__", "") != "__main__":
            return pickle.dumps(factory)
    except (pickle.PicklingError, AttributeError, TypeError):
        pass
    todo = "define it at the top level of a module that is not the main program"
    raise UnusableError("the nodes cannot import this factory", f"handler_factory = {factory!r}", todo)


def _find_server(endpoint: str) -> tuple[str, int] | None:
    """Return the address of an endpoint of the form HOST:PORT. Raises UnusableError if nothing listens there."""
    if not (match := re.fullmatch(r"([\w.-]+):(\d+)", endpoint)):
        return None
    try:
        socket.create_connection(address := (match[1], int(match[2])), CALL_S).close()
    except (OSError, OverflowError) as error:
        todo = "start your server first. No node may host it, because any node can be killed"
        raise UnusableError("the endpoint accepts no connection", f"{endpoint}: {error}", todo) from None
    return address
