"""Performs the machine's actions on what a node holds for one round: its rendezvous, its stores and its sockets."""

from __future__ import annotations

import secrets
import socket
import threading
from contextlib import suppress

from torch.distributed.elastic.rendezvous import (
    RendezvousConnectionError,
    RendezvousError,
    RendezvousInfo,
    RendezvousTimeoutError,
)

from rallypoint.impl.agent.job.exchange import RankExchange
from rallypoint.impl.agent.job.liveness import LivenessSocket, LivenessWatcher, await_guards, is_port_free
from rallypoint.impl.agent.job.progress import progress_logged
from rallypoint.impl.agent.job.record import JobStore
from rallypoint.impl.agent.job.requests import read_round
from rallypoint.impl.agent.job.standby import StandbyWatch
from rallypoint.impl.core.addresses import connect, is_refusing, is_this_host
from rallypoint.impl.core.errors import NoPlaceError
from rallypoint.impl.core.handler import AnyHandler
from rallypoint.impl.core.log import tell
from rallypoint.impl.core.rendezvous import rendezvous_errors
from rallypoint.impl.core.worker_store import WorkerStore
from rallypoint.model.agent.job import messages
from rallypoint.model.agent.job.assignments import Address
from rallypoint.model.agent.job.fencing import choose_liveness_ports, choose_port
from rallypoint.model.agent.job.machine.actions import (
    AgreeWhetherMixed,
    AwaitAddress,
    AwaitAssignment,
    AwaitGuards,
    CheckOffers,
    CloseWorkerStore,
    CollectOffers,
    Connect,
    CountRefusals,
    DismissSign,
    ExchangeAction,
    InspectMachine,
    JoinAction,
    JoinBriefly,
    OpenExchange,
    OpenWorkerStore,
    PublishAddress,
    PublishAssignments,
    PublishOffer,
    Rejoin,
    SocketAction,
    WatchAsStandby,
    WatchNeighbour,
)
from rallypoint.model.agent.job.machine.events import (
    AddressKnown,
    Assigned,
    ConnectionFailed,
    Event,
    ExchangeOpened,
    FoundMixed,
    GuardsAwaited,
    JoinAbandoned,
    Joined,
    MachineInspected,
    OffersChecked,
    OffersCollected,
    RefusalsCounted,
    WorkerStoreOpened,
)
from rallypoint.model.agent.job.machine.values import Meeting
from rallypoint.model.agent.job.rules import Rules

LOOKUP_TIMEOUT_S = 2.0


class Connections:
    """``info`` is the result of the last rendezvous."""

    info: RendezvousInfo
    _exchange: RankExchange

    def __init__(self, handler: AnyHandler, rules: Rules, name: str) -> None:
        self._handler = handler
        self._rendezvous = handler.rendezvous
        self._name = name
        self._has_had_round = False
        self._worker_store: WorkerStore | None = None
        self.liveness = LivenessSocket(choose_liveness_ports(handler.options.ports))
        self.neighbour = LivenessWatcher("", 0, "")
        self.standby = StandbyWatch(self._rendezvous, rules, name, handler.local_addr or socket.gethostname())

    def close(self) -> None:
        self.standby.stop()
        self.neighbour.close()
        self.liveness.drain_backlog(self._name)
        self.liveness.close()

    def join(self, action: JoinAction) -> Event:
        if isinstance(action, Rejoin):
            return self._joined(self._handler.rejoin(action.seconds))
        self.standby.start()
        try:
            with progress_logged(self.standby.describe_wait, lambda: self._advise(action)):
                if isinstance(action, JoinBriefly):
                    return self._join_briefly(action)
                return self._joined(self._handler.next_rendezvous())
        except NoPlaceError:
            tell("waiting as a standby, because other nodes need all places of the next round")
            raise
        finally:
            self.standby.stop()

    def _advise(self, action: JoinAction) -> str:
        """Return the advice that this node would give at its timeout. A standby does not time out."""
        rendezvous, is_brief = self._rendezvous, isinstance(action, JoinBriefly)
        if rendezvous.facts.waits_behind_round:
            return ""
        if not self._has_had_round:
            return rendezvous.advice
        advice = messages.advise_waiting_member(is_cut_off=rendezvous.facts.is_cut_off, needs_all_survivors=is_brief)
        return "; ".join(filter(None, [advice, rendezvous.advice]))

    def _join_briefly(self, action: JoinBriefly) -> Event:
        found = None

        def look_for_members() -> None:
            nonlocal found
            with suppress(RendezvousError):
                found = read_round(action.read, JobStore(self._rendezvous.job_store()), self._rendezvous)

        timer = threading.Timer(action.count_after_s, look_for_members)
        timer.start()
        try:
            return self._joined(self._handler.next_rendezvous(action.seconds))
        except (RendezvousTimeoutError, RendezvousConnectionError):
            timer.cancel()
            timer.join(action.read_wait_s)
            return JoinAbandoned(found)
        finally:
            timer.cancel()

    def _joined(self, info: RendezvousInfo) -> Joined:
        assert info.bootstrap_store_info is not None
        self.info, self._has_had_round = info, True
        address = Address(info.bootstrap_store_info.master_addr, info.bootstrap_store_info.master_port)
        rendezvous = self._rendezvous
        return Joined(Meeting(rendezvous.round_number, info.rank, info.world_size, address, rendezvous.round_nodes()))

    def perform_exchange(self, action: ExchangeAction) -> Event | None:
        match action:
            case OpenExchange(ticket):
                if not ticket:
                    ticket, self._worker_store = secrets.token_hex(6), self._rendezvous.take_worker_store()
                assert self._worker_store is not None
                self._exchange = RankExchange(self.info, ticket, self._rendezvous.is_round_over)
                self.liveness.drain_backlog()
                return ExchangeOpened(ticket, self._worker_store.host())
            case PublishOffer(application):
                self._exchange.publish_offer(application)
            case CheckOffers(count, seconds):
                return OffersChecked(self._exchange.has_offers(count, seconds))
            case AgreeWhetherMixed(ranks, proposal):
                return FoundMixed(ranks) if self._exchange.is_mixed(proposal) else None
            case CollectOffers():
                return OffersCollected(tuple(self._exchange.collect_offers()))
            case PublishAssignments(assignments):
                self._exchange.publish_assignments(assignments)
            case AwaitAssignment():
                return Assigned(self._exchange.wait_for_assignment())
            case PublishAddress(address, ports, round_id):
                self._exchange.publish_address(address, ports, round_id)
                return AddressKnown(address, ports)
            case AwaitAddress(round_id):
                return AddressKnown(*self._exchange.wait_for_address(round_id))
        return None

    def perform_on_sockets(self, action: SocketAction) -> Event | None:
        match action:
            case OpenWorkerStore():
                with rendezvous_errors(f"run {self._handler.run_id!r}"):
                    return WorkerStoreOpened(self._open_worker_store(action))
            case CloseWorkerStore() if self._worker_store is not None:
                self._worker_store.close()
            case Connect(address, seconds):
                try:
                    connect(*address, seconds).close()
                except OSError as error:
                    return ConnectionFailed(str(error))
            case CountRefusals(members, seconds):
                refusals = (is_refusing(it.host, it.liveness_port, seconds / len(members)) for it in members)
                return RefusalsCounted(sum(refusals))
            case AwaitGuards(members, answer_s, limit_s):
                return GuardsAwaited(await_guards(members, answer_s, limit_s))
            case InspectMachine(members):
                own_addresses = frozenset(filter(is_this_host, sorted({member.host for member in members})))
                free_ports = frozenset(filter(is_port_free, sorted({member.liveness_port for member in members})))
                return MachineInspected(members, own_addresses, free_ports)
            case WatchNeighbour(neighbour, resumes):
                was_reached = resumes and self.neighbour.has_got_through
                self.neighbour.close()
                watched = ("", 0, "") if neighbour is None else (neighbour.host, neighbour.port, neighbour.member.node)
                self.neighbour = LivenessWatcher(*watched, was_reached=was_reached)
            case DismissSign():
                self.neighbour.refused.clear()
            case WatchAsStandby(True):
                self.standby.start()
            case WatchAsStandby(False):
                self.standby.stop()
        return None

    def _open_worker_store(self, action: OpenWorkerStore) -> Address | None:
        store = self._worker_store
        assert store is not None
        host = store.host(action.peer)

        def is_here(other: str) -> bool:
            return other == host or is_this_host(other, LOOKUP_TIMEOUT_S)

        port = choose_port(action.opened, action.in_use, store.open_avoiding, is_here)
        return None if port is None else Address(host, port)
