"""Plays walks: makes a real etcd and live workers take exactly the model's steps, and compares after each.

What is compared: all keys of the run with their values and whether they have a TTL; what the worker that moved wants
next, as it stands at its gate (or how its call ended); that no other worker has moved.

An Await is a look, a look at the leases, and a long poll; after its event the client looks again
(``walks_seat.obedient`` keeps it from trusting what it knows, and what an event tells, so that it sees what the model's
worker sees). It is played in one of two ways. Held: the worker stays before its first look until the step at which the
condition holds. Parked: while the condition does not hold, it is let through to its long poll, and the event that makes
the condition true must bring it back to the gate; for a lease that is gone the poll is cut. A wake without cause is no
step of ours: the client looks again and goes on waiting (``UNPLAYABLE``).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch.distributed.elastic.rendezvous import RendezvousClosedError, RendezvousStateError, RendezvousTimeoutError

from rallypoint.live.model_walks.stepped_node import PREFIX, DifferenceError, SteppedNode, expect
from rallypoint.live.model_walks.wire import COUNTER, Numbers, Reader, expected, looks, watch
from rallypoint.live.proxies.gate import HeldRequest, is_watch
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd import system
from rallypoint.model.etcd import worker as machine
from rallypoint.model.etcd.system import Config, State, Step
from rallypoint.model.etcd.worker import Worker
from rallypoint.model.job import FAILED, SUCCEEDED

ENDS: dict[str, type[Exception]] = {
    "closed": RendezvousClosedError,
    "timed_out": RendezvousTimeoutError,
    "mismatch": RendezvousStateError,
    "fatal": RendezvousStateError,
}
CLOSING = {"StartClosing": "", "Succeed": SUCCEEDED, "FailForGood": FAILED}
"""The steps by which a worker begins to close the run, and the outcome of its job that it tells."""
TIMES = {"LastCallOver", "OthersStay", "Deadline"}


class Player:
    """Plays walks of so many ``workers`` on the etcd at ``address``, one after the other."""

    def __init__(self, address: tuple[str, int], workers: int) -> None:
        self._seats = [SteppedNode(slot, address) for slot in range(workers)]
        self._reader = Reader(*address, timeout=10)
        self._nodes: dict[str, dict[str, Any]] = {}  # by the model's key, as etcd had them after the last step

    def close(self) -> None:
        """End all threads."""
        for seat in self._seats:
            seat.close()
        self._reader.close()

    def play(self, name: str, config: Config, steps: Sequence[Step], *, parked: bool) -> int:
        """How many steps were taken: all, or those before one that cannot be taken live.

        Raises DifferenceError, which names the walk and the step. To be called within ``walks_seat.obedient()``.
        """
        self._config, self._run_id = config, name.replace("/", "-")
        self._numbers = Numbers(f"{PREFIX}/run_{self._run_id}/rdzv")
        state, where, taken = system.initial(config), "before the first step", 0
        try:
            for seat, worker in zip(self._seats, state.workers, strict=True):
                self._start(seat, "Restart", worker, worker)
            self._compare(state, None)
            for step in steps:
                who = "etcd" if step.slot is None else f"node {step.slot}"
                where = f"step {taken + 1} of {len(steps)}, {step.action} of {step.key or who}"
                if parked:
                    self._park(state)
                if not self._count(step):
                    break
                self._take(state, step)
                self._compare(step.state, step.slot)
                state, taken = step.state, taken + 1
        except DifferenceError as error:
            trail = " ".join(f"{step.action}:{step.slot}" for step in steps[:taken])
            raise DifferenceError(f"walk {name}, {where}, after [{trail}]: {error}") from error
        finally:
            for seat in self._seats:
                seat.abandon()
            self._reader.ask("DELETE", self._numbers.root)
        return taken

    def _want(self, worker: Worker) -> etcd.Request | None:
        return None if worker.pc in machine.ENDED else machine.want(system.rules_of(self._config, worker), worker)

    # --- steps ------------------------------------------------------------------------------------------------------

    def _count(self, step: Step) -> bool:
        """Learn the numbers that the counter is about to give. False if the step cannot be taken live: the counter was
        read before the run was lost, and the model's index may repeat a number, which a real one does not."""
        if step.slot is None or not isinstance(step.reply, etcd.Done):
            return True
        seat, counter = self._seats[step.slot], self._nodes.get(COUNTER, {})
        match step.request:
            case etcd.Get(key) if key == COUNTER:
                following = 1 + max(int(counter["value"]), counter["createdIndex"])
                self._numbers.known.setdefault(following, step.state.workers[step.slot].version or 0)
            case etcd.Create(key, value) if key == COUNTER:
                self._numbers.known[seat.base] = int(value)
            case etcd.Cas(key) if key == COUNTER:
                return seat.held.exchange.form["prevValue"] == counter.get("value")
        return True

    def _take(self, before: State, step: Step) -> None:
        if step.slot is None:
            self._reader.ask("DELETE", self._numbers.root if step.key is None else self._nodes[step.key]["key"])
            return
        seat, worker = self._seats[step.slot], step.state.workers[step.slot]
        if step.action == "Crash":
            seat.abandon()
        elif step.action == "SeeClosed":
            seat.call("", seat.handler.num_nodes_waiting, held=False)
            if isinstance(seat.at, Exception):
                expect("num_nodes_waiting", "a number", repr(seat.at))
            seat.at = RendezvousClosedError()
        elif step.action in ("Restart", "Rejoin", *CLOSING):
            self._start(seat, step.action, before.workers[step.slot], worker)
        elif step.action in TIMES:
            seat.let_time_pass(step.action)
        else:
            if isinstance(step.request, etcd.Await) and isinstance(step.reply, etcd.Snapshot):
                self._wake(seat, step.request, step.reply)
            seat.go_on(drop_reply=step.action == "LoseReply")
            if seat.closing and worker.pc in machine.ENDED and isinstance(seat.at, HeldRequest):
                seat.go_on()  # who has closed the run looks whether its own version is the one that it closed

    def _start(self, seat: SteppedNode, action: str, was: Worker, now: Worker) -> None:
        if was.pc != machine.MEMBER:
            seat.sit_down(system.rules_of(self._config, now), self._run_id)
        seat.closing = action in CLOSING
        seat.call(
            now.id, lambda: seat.run.set_closed(CLOSING[action]) if seat.closing else seat.run.rendezvous_barrier()
        )

    def _wake(self, seat: SteppedNode, request: etcd.Await, reply: etcd.Snapshot) -> None:
        """Bring a worker to the last look of its Await."""
        if seat.parked:
            if reply.value == request.seen and request.crowd is None:
                seat.gate.cut()
            seat.arrive()
            while is_watch(seat.held.exchange):  # the event was about some other key
                self._expect(seat, watch(request))
                seat.go_on()
            self._expect(seat, expected(request))
        if reply.value == request.seen:
            self._lead(seat, *looks(request, reply.crowd), expected(request))

    def _park(self, state: State) -> None:
        """Let those who wait in vain through to their long polls."""
        for seat, request in zip(self._seats, map(self._want, state.workers), strict=True):
            if not seat.parked and isinstance(request, etcd.Await) and not etcd.enabled(state.store, request):
                self._lead(seat, *looks(request), watch(request))
                seat.held.release()
                seat.parked = True

    def _lead(self, seat: SteppedNode, *wires: str) -> None:
        """These are its next requests; the last one stays held."""
        for wire in wires:
            seat.go_on()
            self._expect(seat, wire)

    # --- comparing --------------------------------------------------------------------------------------------------

    def _compare(self, state: State, slot: int | None) -> None:
        numbers = self._numbers
        self._nodes = {numbers.text(node["key"]): node for node in self._reader.ask("GET", numbers.root)}
        wanted = {(key, node.value, node.ttl) for key, node in state.store.nodes}
        seen = {
            (key, None if node.get("dir") else numbers.value(key, node.get("value", "")), "ttl" in node)
            for key, node in self._nodes.items()
        }
        expect("the keys of the run", sorted(wanted - seen, key=str), sorted(seen - wanted, key=str))
        for seat, worker in zip(self._seats, state.workers, strict=True):
            if slot in (seat.slot, None):
                self._compare_worker(seat, worker)
            elif not seat.parked and not seat.arrivals.empty():
                expect(f"node {seat.slot}", "no step", repr(seat.arrivals.get()))

    def _compare_worker(self, seat: SteppedNode, worker: Worker) -> None:
        seat.base = (seat.base or self._reader.index) if worker.pc == "recount" else 0
        if (request := self._want(worker)) is None:
            self._compare_end(seat, worker)
        elif worker.pc == "recount":  # its number is known to the others only when it has made the counter
            own = Numbers(self._numbers.root, {**self._numbers.known, seat.base: worker.version or 0})
            self._expect(seat, expected(request), own)
        elif not seat.parked:
            self._expect(seat, expected(request))

    def _compare_end(self, seat: SteppedNode, worker: Worker) -> None:
        """The call ended as the model's worker did."""
        if worker.pc == "crashed":
            return
        if worker.pc == machine.MEMBER:
            met = (self._numbers.model(int(seat.at[0])), *seat.at[1:]) if isinstance(seat.at, tuple) else repr(seat.at)
            expect(
                "(version, rank, world size) of rendezvous_barrier", (worker.version, worker.rank, worker.world), met
            )
        elif seat.closing:
            if isinstance(seat.at, HeldRequest | Exception):
                expect("set_closed", "its return", repr(seat.at))
        elif not isinstance(seat.at, ENDS[worker.pc]):
            expect("the call", ENDS[worker.pc].__name__, repr(seat.at))

    def _expect(self, seat: SteppedNode, wire: str, numbers: Numbers | None = None) -> None:
        seen = (numbers or self._numbers).seen(seat.at.exchange) if isinstance(seat.at, HeldRequest) else repr(seat.at)
        expect("the node's next request", wire, seen)
