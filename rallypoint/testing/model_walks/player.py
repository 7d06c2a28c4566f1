"""Makes real nodes on a real etcd take exactly the steps of a walk, and compares them with the model after each.

Three things are compared: all keys of the run with their values and TTL flags; the next request of the node that has
moved, or the result of its call; and that no other node has moved.

The model's ``Await`` is several real requests: a read of the document, a read of the keep-alives, and a long poll,
after which the client reads again. (``controlled_clocks`` disables the client's shortcuts, so that it always does.)
There are two ways to run it:

* *Held.* The node's first read is held at its gate until the step in which the condition of the wait holds.
* *Parked.* While the condition does not hold, the node is let through to its long poll. The event that fulfils the
  condition must then bring it back to the gate. If that is the loss of a keep-alive, the poll is cut.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch.distributed.elastic.rendezvous import RendezvousClosedError, RendezvousStateError, RendezvousTimeoutError

from rallypoint.model.core.run import FAILED, SUCCEEDED
from rallypoint.model.etcd import store as etcd
from rallypoint.model.etcd import system
from rallypoint.model.etcd import worker as machine
from rallypoint.model.etcd.system import Config, State, Step
from rallypoint.model.etcd.worker import Worker
from rallypoint.testing.model_walks.stepped_node import PREFIX, DifferenceError, SteppedNode, expect
from rallypoint.testing.model_walks.wire import COUNTER, Numbers, Reader, expected, looks, watch
from rallypoint.testing.proxies.gate import HeldRequest, is_watch

ENDS: dict[str, type[Exception]] = {
    "closed": RendezvousClosedError,
    "timed_out": RendezvousTimeoutError,
    "mismatch": RendezvousStateError,
    "fatal": RendezvousStateError,
}
CLOSING = {"StartClosing": "", "Succeed": SUCCEEDED, "FailForGood": FAILED}
"""The steps by which a node begins to close the run, each with the outcome that it records."""
TIMES = {"LastCallOver", "OthersStay", "Deadline"}


class Player:
    """Runs walks, one after the other, with this number of nodes on the etcd at ``address``."""

    def __init__(self, address: tuple[str, int], workers: int) -> None:
        self._nodes = [SteppedNode(slot, address) for slot in range(workers)]
        self._reader = Reader(*address, timeout=10)
        self._keys: dict[str, dict[str, Any]] = {}  # etcd's keys after the last step, by their names in the model.

    def close(self) -> None:
        """End all threads."""
        for node in self._nodes:
            node.close()
        self._reader.close()

    def play(self, name: str, config: Config, steps: Sequence[Step], *, parked: bool) -> int:
        """Run one walk, and return how many of its steps were taken. It stops at one that real nodes cannot take.

        Raises DifferenceError, which names the walk and the step. Call it within ``controlled_clocks()``.
        """
        self._config = config
        self._run_id = name.replace("/", "-")
        self._numbers = Numbers(f"{PREFIX}/run_{self._run_id}/rdzv")
        state = system.initial(config)
        where = "before the first step"
        taken = 0
        try:
            for node, worker in zip(self._nodes, state.workers, strict=True):
                self._start(node, "Restart", worker, worker)
            self._compare(state, None)
            for step in steps:
                who = "etcd" if step.slot is None else f"node {step.slot}"
                where = f"step {taken + 1} of {len(steps)}, {step.action} of {step.key or who}"
                if parked:
                    self._park(state)
                if not self._map_round_numbers(step):
                    break
                self._take(state, step)
                self._compare(step.state, step.slot)
                state = step.state
                taken += 1
        except DifferenceError as error:
            trail = " ".join(f"{step.action}:{step.slot}" for step in steps[:taken])
            raise DifferenceError(f"walk {name}, {where}, after [{trail}]: {error}") from error
        finally:
            for node in self._nodes:
                node.abandon()
            self._reader.ask("DELETE", self._numbers.root)
        return taken

    def _want(self, worker: Worker) -> etcd.Request | None:
        return None if worker.pc in machine.ENDED else machine.want(system.rules_of(self._config, worker), worker)

    # --- steps ------------------------------------------------------------------------------------------------------

    def _map_round_numbers(self, step: Step) -> bool:
        """Note which of the model's numbers the real counter is about to give out. Return whether the step can run.

        It cannot if the counter was read before the run's keys were lost: the model's index may then repeat a number,
        and that of a real etcd does not.
        """
        if step.slot is None or not isinstance(step.reply, etcd.Done):
            return True
        node = self._nodes[step.slot]
        counter = self._keys.get(COUNTER, {})
        match step.request:
            case etcd.Get(key) if key == COUNTER:
                following = 1 + max(int(counter["value"]), counter["createdIndex"])
                self._numbers.known.setdefault(following, step.state.workers[step.slot].version or 0)
            case etcd.Create(key, value) if key == COUNTER:
                self._numbers.known[node.base] = int(value)
            case etcd.Cas(key) if key == COUNTER:
                return node.held.exchange.form["prevValue"] == counter.get("value")
        return True

    def _take(self, before: State, step: Step) -> None:
        """Make the real system take one step. A step of the environment deletes a key, or all of them."""
        if step.slot is None:
            self._reader.ask("DELETE", self._numbers.root if step.key is None else self._keys[step.key]["key"])
            return
        node = self._nodes[step.slot]
        worker = step.state.workers[step.slot]
        if step.action == "Crash":
            node.abandon()
        elif step.action == "SeeClosed":
            node.call("", node.handler.num_nodes_waiting, held=False)
            if isinstance(node.at, Exception):
                expect("num_nodes_waiting", "a number", repr(node.at))
            node.at = RendezvousClosedError()
        elif step.action in ("Restart", "Rejoin", *CLOSING):
            self._start(node, step.action, before.workers[step.slot], worker)
        elif step.action in TIMES:
            node.let_time_pass(step.action)
        else:
            if isinstance(step.request, etcd.Await) and isinstance(step.reply, etcd.Snapshot):
                self._wake(node, step.request, step.reply)
            node.go_on(drop_reply=step.action == "LoseReply")
            if node.closing and worker.pc in machine.ENDED and isinstance(node.at, HeldRequest):
                node.go_on()  # The node reads once more, to see whether it has closed its own round.

    def _start(self, node: SteppedNode, action: str, was: Worker, now: Worker) -> None:
        """Start the call that begins an attempt to join or to close. Only a member keeps its handler for that."""
        if was.pc != machine.MEMBER:
            node.restart(system.rules_of(self._config, now), self._run_id)
        node.closing = action in CLOSING
        node.call(
            now.id, lambda: node.run.set_closed(CLOSING[action]) if node.closing else node.run.rendezvous_barrier()
        )

    def _wake(self, node: SteppedNode, request: etcd.Await, reply: etcd.Snapshot) -> None:
        """Advance a waiting node to the last read of its ``Await``."""
        if node.parked:
            if reply.value == request.seen and request.crowd is None:
                node.gate.cut()
            node.arrive()
            while is_watch(node.held.exchange):  # The event concerned another key.
                self._expect(node, watch(request))
                node.go_on()
            self._expect(node, expected(request))
        if reply.value == request.seen:
            self._expect_requests(node, *looks(request, reply.crowd), expected(request))

    def _park(self, state: State) -> None:
        """Let each node whose wait cannot end yet go through to its long poll."""
        for node, request in zip(self._nodes, map(self._want, state.workers), strict=True):
            if not node.parked and isinstance(request, etcd.Await) and not etcd.enabled(state.store, request):
                self._expect_requests(node, *looks(request), watch(request))
                node.held.release()
                node.parked = True

    def _expect_requests(self, node: SteppedNode, *wires: str) -> None:
        """Check that these are the node's next requests. The last one stays held."""
        for wire in wires:
            node.go_on()
            self._expect(node, wire)

    # --- comparing --------------------------------------------------------------------------------------------------

    def _compare(self, state: State, slot: int | None) -> None:
        """Compare the keys and the nodes with the model's state. ``slot`` is the node that has moved, if any."""
        numbers = self._numbers
        self._keys = {numbers.text(entry["key"]): entry for entry in self._reader.ask("GET", numbers.root)}
        wanted = {(key, entry.value, entry.ttl) for key, entry in state.store.nodes}
        seen = {
            (key, None if entry.get("dir") else numbers.value(key, entry.get("value", "")), "ttl" in entry)
            for key, entry in self._keys.items()
        }
        expect("the keys of the run", sorted(wanted - seen, key=str), sorted(seen - wanted, key=str))
        for node, worker in zip(self._nodes, state.workers, strict=True):
            if slot in (node.slot, None):
                self._compare_worker(node, worker)
            elif not node.parked and not node.arrivals.empty():
                expect(f"node {node.slot}", "no step", repr(node.arrivals.get()))

    def _compare_worker(self, node: SteppedNode, worker: Worker) -> None:
        node.base = (node.base or self._reader.index) if worker.pc == "recount" else 0
        if (request := self._want(worker)) is None:
            self._compare_end(node, worker)
        elif worker.pc == "recount":  # The other nodes learn its number only once it has created the counter.
            own = Numbers(self._numbers.root, {**self._numbers.known, node.base: worker.version or 0})
            self._expect(node, expected(request), own)
        elif not node.parked:
            self._expect(node, expected(request))

    def _compare_end(self, node: SteppedNode, worker: Worker) -> None:
        """Check that the node's call has ended in the same way as the model's attempt."""
        if worker.pc == "crashed":
            return
        if worker.pc == machine.MEMBER:
            met = (self._numbers.model(int(node.at[0])), *node.at[1:]) if isinstance(node.at, tuple) else repr(node.at)
            expect(
                "(version, rank, world size) of rendezvous_barrier", (worker.version, worker.rank, worker.world), met
            )
        elif node.closing:
            if isinstance(node.at, HeldRequest | Exception):
                expect("set_closed", "its return", repr(node.at))
        elif not isinstance(node.at, ENDS[worker.pc]):
            expect("the call", ENDS[worker.pc].__name__, repr(node.at))

    def _expect(self, node: SteppedNode, wire: str, numbers: Numbers | None = None) -> None:
        seen = (numbers or self._numbers).seen(node.at.exchange) if isinstance(node.at, HeldRequest) else repr(node.at)
        expect("the node's next request", wire, seen)
