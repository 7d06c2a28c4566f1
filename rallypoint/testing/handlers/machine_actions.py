"""Turns what a rule has drawn into steps: its world, new nodes, lasting faults, and the moves of a race."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from typing import Any

from hypothesis.stateful import multiple

from rallypoint.model.errors import UnusableError
from rallypoint.testing import schedule as steps
from rallypoint.testing.cluster import EtcdRoute, Fault, FaultKind, HostKind, JobSpec, NodeKind, NodeSpec
from rallypoint.testing.gates.faults import Fate, Symptom
from rallypoint.testing.handlers import moves as notation
from rallypoint.testing.handlers.events import ABSENT
from rallypoint.testing.handlers.machine_base import ROUND, MachineBase, Then
from rallypoint.testing.handlers.machine_steps import RACE
from rallypoint.testing.handlers.moves import Move, check_word
from rallypoint.testing.handlers.registry import PROTOCOLS
from rallypoint.testing.handlers.run import HandlerRun
from rallypoint.testing.schedule import Act, Ending, Method

LONG_AGO_S = 700
"""After this time, the store of a round has expired."""


class MachineActions(MachineBase):
    """The actions that consist of several steps. The rules of ``RendezvousMachine`` call them."""

    def _open_cluster(self, cluster: str, nnodes: tuple[int, int], world: Mapping[str, Any]) -> None:
        """Create the world that the arguments of ``run_begins`` describe."""
        subclass, choices = self.check_attributes(cluster), self.effects.choices["run_begins"]
        for name in "heartbeat", "members", "last_call", "hosts", "route", "earlier_job", "turns":
            check_word(f"value of {name}", world[name], choices[name].values)
        self._world = world
        if not (isinstance(nnodes, Sequence) and len(nnodes) == 2 and 1 <= nnodes[0] <= nnodes[1]):
            raise UnusableError("these are no bounds", f"nnodes={nnodes!r}", "write (MIN, MAX), such as (2, 3)")
        if cluster != self.session.kind:
            if self.needs_own_network():
                todo = "give the failure's line 'schedule:' to `rallypoint replay`, which has a network of its own"
                raise UnusableError("a TCPStore would listen on every address", self.backend, todo)
            self.session = self._resources.enter_context(self.open_session(""))
        devices = self.session.max_nodes
        low, high = (min(size, devices) for size in nnodes)
        workers = min(world["workers"], devices // high) if self.session.device == "npu" else world["workers"]
        job = JobSpec(self.backend, low, high, 0, self.conf, kind=self.kind, bug=self.bug, workers=workers)
        job = replace(job, seed=world["timing"], store_members=self.real_members)
        if cluster == "simulated":
            is_default = world["heartbeat"] == "default" and self.kind is NodeKind.HANDLER
            conf = {**self.conf, **(PROTOCOLS[self.backend].default_heartbeat if is_default else {})}
            if EtcdRoute(world["route"]).hinders_watches:  # A node that polls could miss a shorter one again and again.
                conf["last_call_timeout"] = "1"
            if world["last_call"] == "long":
                conf["last_call_timeout"] = "3"
            job = replace(job, conf=conf, endpoints=world["endpoints"], store_members=world["members"])
            job = replace(job, hosts=HostKind(world["hosts"]), route=EtcdRoute(world["route"]))
        self.cluster = self._resources.enter_context(closing(self.session.create_cluster(job, subclass)))
        self.run = HandlerRun(self.cluster, known_defects=self.known_defects)
        if not self._suits_pytorch():
            self.usable_rules.discard("pytorch_node_joins")
        self.effects.offer_values(("run_begins", *self.usable_rules), self)
        if RACE in self.usable_rules:
            self.effects.offer(sorted(notation.parts_of_races(self.left_out_of_races(), cluster == "simulated")))
        self.run.order_turns(world["turns"])
        self._run_earlier_job(world["earlier_job"])
        if world["is_old"]:
            self.run.perform(Fault(FaultKind.STORE_CLEAR_HISTORY))

    def _start(self, prefix: str, kind: NodeKind | None = None) -> str:
        name = f"{prefix}{self._started[prefix]}"
        self._started[prefix] += 1
        self.run.perform(steps.Start(name, NodeSpec(kind=kind or self.kind)))
        return name

    def _add_node(self) -> str:
        """Start a node, and return its name. The node that a printed example calls ``nodes_0`` is N0 in messages."""
        self.living.append(self._start("N"))
        return self.living[-1]

    def _start_pytorch_node(self) -> str:
        self.run.compare_with_model()  # From now on, the traces lack that node's writes.
        return self._start("P", NodeKind.PYTORCH_HANDLER)

    def can_follow(self, earlier_job: str) -> bool:
        return self.node_is_killed is not None or earlier_job in ("none", "closed")  # type: ignore[attr-defined]

    def _run_earlier_job(self, ending: str) -> None:
        """Let other nodes use the run id first, so that etcd has what they leave behind."""
        if ending == "none" or not self.can_follow(ending):
            return
        names = [self._start("E") for _ in range(self.cluster.job.min_nodes)]
        self.complete_round()
        self.run.perform(steps.Ask(names[0]))  # This writes to the round's store.
        if ending == "closed":
            self.run.perform(steps.End(names[0], Ending.SET_CLOSED))
            self.run.perform(steps.Reuse())
            return
        if ending == "killed while joining":
            self.run.perform(steps.Call(names[0], Method.JOIN))
            self._go_on(3)
        for name in names:
            self.run.perform(Fault(FaultKind.KILL, name))
        if ending == "killed long ago":
            self.run.perform(steps.Wait(self.cluster.protocol.ttl_s + LONG_AGO_S))
        elif ending == "state lost":
            self.run.perform(Fault(FaultKind.STORE_EXPIRE_STATE))

    def left_out_of_races(self) -> frozenset[str]:
        cluster = self.cluster
        left_out = {word for rule, words in notation.LEFT_OUT.items() if getattr(self, rule) is None for word in words}
        left_out |= {word for word, (kind, _) in notation.FAULT_EVENTS.items() if kind not in cluster.supported_faults}
        left_out |= set(() if cluster.is_simulated else notation.ONLY_SIMULATED)
        left_out |= set(() if "etcd" in self.backend else (Fate.LATE.value,))  # A gate sends late writes by HTTP.
        left_out |= set(() if self.kind is NodeKind.HANDLER else notation.ONLY_OURS)
        left_out |= set(() if cluster.protocol.is_etcd_rendezvous else notation.EXTRA_DATA)
        left_out |= set(notation.NEEDS_WATCHES if cluster.job.route.hinders_watches else ())
        left_out |= set(() if self._suits_pytorch() else (notation.PYTORCH_NODE,))
        return frozenset(left_out.union(self.left_out))

    def _suits_pytorch(self) -> bool:
        """PyTorch's handlers need watches that work, clocks that agree, and round numbers that are not reused.

        After a loss of the state, a late write can bring back the address of an old round of that number (defect S-C).
        """
        job, is_state_lost = self.cluster.job, self.cluster.counts["race event=the state expires"]
        return not (job.route.hinders_watches or job.hosts is HostKind.SKEWED_CLOCKS or is_state_lost)

    def _race(self, moves: Sequence[Move], losses: str, then: Then) -> list[str]:
        """Make the moves, and let the nodes go on. Return the names of the nodes that have come and stay."""
        check_word("symptom of a loss", losses, [symptom.value for symptom in Symptom])
        notation.check_moves(moves, [f"N{number}" for number in range(self._started["N"])])
        cluster, earlier, node, call = self.cluster, list(self.living), "", Act.JOIN.value
        for who, what, *faults in moves:
            call = call if what == notation.SAME_CALL or not faults else what
            node = node if who == notation.SAME_NODE and node else self._choose_node(who, call if faults else "")
            if self.run.checker.violation:
                break
            if not faults:
                self._let_happen(node, what)
            for name in (self.living if who == notation.ALL_NODES else [node]) if faults else ():
                self._begin_call(name, call, *faults, losses=losses)
            self.run.perform(steps.Proceed())
        self.run.perform(steps.Conclude())
        if cluster.history.closers():
            self.usable_rules.clear()  # No other rule follows.
        while self.run.outsiders:
            self.run.leave(self.run.outsiders.pop())
        self._forget_dead_nodes()
        while len(self.living) < cluster.job.min_nodes and not self.run.checker.violation:
            self._add_node()
        if then == ROUND and any(node.kind is not self.kind for node in cluster.living):
            self.run.complete_mixed_round()
        self._go_on(then)
        for each in cluster.living:
            if each.has_hanging_endpoint:
                self.run.perform(steps.Recover(each.name, FaultKind.HANG_ENDPOINT))
        return [name for name in self.living if name not in earlier]

    def _forget_dead_nodes(self) -> None:
        """Take them out of the bundle, for a rule that does not know beforehand which nodes it will end."""
        nodes, bundle = self.cluster.nodes, self.bundles.get("nodes", [])
        self.living = [name for name in self.living if name not in nodes or nodes[name].is_alive]
        bundle[:] = [entry for entry in bundle if self.names_to_values[entry.name] in self.living]

    def _choose_node(self, who: int | str, call: str) -> str:
        """Return a node for this call. A new one stays only if it joins, and an idle one stands in for a busy one.

        PyTorch's node never creates the state anew, because it would keep the keys of earlier rounds (defect S-C).
        """
        cluster, is_pytorch = self.cluster, who == notation.PYTORCH_NODE and self._suits_pytorch()
        if is_pytorch and not (cluster.counts["groups"] and cluster.read_store().status == ABSENT):
            return self._start_pytorch_node()
        if who == notation.STALE_NODE:
            return self._leave_member_behind()
        if who == notation.NEW_NODE and call == Act.JOIN and self.free_places:
            return self._add_node()
        if who == notation.NEW_NODE and call != Act.JOIN:
            self.run.outsiders.append(self._start("X"))
            return self.run.outsiders[-1]
        first = who % len(self.living) if isinstance(who, int) else self.living.index(who) if who in self.living else 0
        names = self.living[first:] + self.living[:first]
        needs_idle_node = call not in ("", Act.LEAVE, Act.RENEW, Act.COUNT_WAITING, Act.IS_CLOSED)
        return next((name for name in names if cluster.nodes[name].is_ready or not needs_idle_node), names[0])

    def _leave_member_behind(self) -> str:
        """Pause a member until the others have completed a round, with a replacement if they need one."""
        self.complete_round()
        name = next((name for name in self.living if self.cluster.nodes[name].member), self.living[0])
        if len(self.living) == self.cluster.job.min_nodes:
            self._add_node()
        self._lose_for_a_while([name], FaultKind.PAUSE, meanwhile=ROUND, then=0)
        return name

    def _begin_call(self, name: str, call: str, skipped: int, faults: Sequence[str], *, losses: str) -> None:
        """A join needs the other nodes to get to the request at which it is held, so they take turns until then."""
        node, (act, _, entry) = self.cluster.nodes[name], call.partition(" ")
        if act == Act.JOIN and name in self.run.outsiders:
            act = Act.IS_CLOSED
        if node.kind is not self.kind:
            act = Act.JOIN
            faults = [notation.HELD_WRITE if notation.HELD_WRITE in faults else "next: held for 1 step"]
        self.run.perform(steps.Begin(name, Act(act), ", ".join(faults), skipped * bool(faults), losses, entry or "a=1"))
        if act == Act.JOIN:
            self.run.take_turns_while(lambda: bool(node.call and node.gate.plan.has_hold and not node.gate.overtaken))

    def _let_happen(self, node: str, event: str) -> None:
        if event == notation.TURNS:
            self._go_on(2)
        elif event == notation.OTHERS_MEET:
            self.run.take_turns_while(lambda: True)
        elif event in notation.WAITS:
            self.run.perform(steps.Wait(notation.WAITS[event]))
        else:
            kind, count = notation.FAULT_EVENTS[event]
            is_mixed, before = any(it.kind is not self.kind for it in self.cluster.living), self.cluster.counts[count]
            if kind is FaultKind.STORE_EXPIRE_STATE and (is_mixed or self.cluster.history.closers()):
                return
            for name in self.living if event in notation.MEMBER_EVENTS else ["" if kind.is_of_store else node]:
                self.run.perform(Fault(kind, name))
            if self.cluster.counts[count] == before:
                return
        self.cluster.counts[f"race event={event}"] += 1
        if not self._suits_pytorch():
            self.usable_rules.discard("pytorch_node_joins")

    def _lose_for_a_while(self, nodes: list[str], fault: FaultKind, meanwhile: Then, then: Then) -> None:
        if fault not in self.cluster.supported_faults:  # A printed example has moved to the real cluster.
            fault = FaultKind.CUT_STORE
        for node in nodes:
            self.run.perform(Fault(fault, node))
        back_at = self.cluster.now + self.cluster.protocol.lease_gone_s
        if self.cluster.is_simulated:  # A node whose requests have been held may take 20 s to answer.
            self.run.perform(steps.Call(nodes[0], Method.COUNT_WAITING))
        self.run.perform(steps.Wait(round(max(0.0, back_at - self.cluster.now), 1)))
        self._go_on(meanwhile)
        for node in nodes:
            self.run.perform(steps.Recover(node, fault))
        self._go_on(then)

    def _go_on_without(self, node: str, then: Then) -> Any:
        """If too few nodes are left for a round, start a replacement as a job manager would, and return it."""
        self.living = [name for name in self.living if name != node]
        replacements = [self._add_node()] if len(self.living) < self.cluster.job.min_nodes else []
        self._go_on(then)
        return multiple(*replacements)
