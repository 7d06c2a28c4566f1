"""Describes a run of the model for the page of ``--serve``: its last state, the next steps, and the properties."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, replace
from functools import cached_property, lru_cache
from typing import Any

from rallypoint.cli.explore.reasons import find_cause, quote_rule
from rallypoint.cli.protocols.registry import client_text, model_text, run_text
from rallypoint.cli.shared.spaces import CHOICES, Model, left_to_tlc
from rallypoint.model import relation
from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd.participant import MEMBER
from rallypoint.model.register.operation import READ, REFUSED
from rallypoint.model.relation import Step, paid
from rallypoint.model.walks import label
from rallypoint.spec.clauses import load_clauses
from rallypoint.spec.etcd import find_second_place
from rallypoint.spec.protocols import PROTOCOLS, REGISTER, STORE
from rallypoint.spec.sequence import figure
from rallypoint.testing.model_walks.paths import MAX_STEPS, ModelPath, dumps, why_unplayable
from rallypoint.tla.tools import manifest
from rallypoint.tla.tools.faults import CALLS

SHOWN = (*PROTOCOLS, REGISTER, STORE)
"""The models that the page can show."""
_FOUND_IN_RUNS = {"OneSlotEach": find_second_place}
"""The invariants of which a run can tell more than its states do."""
_ENDINGS = {"fatal": "has failed with an exception", "timed_out": "has timed out", "crashed": "has crashed"}


class Walker(Model):
    """Describes the runs of one configuration."""

    def __init__(self, entry: manifest.Config, changes: Sequence[str]) -> None:
        """Raises UnusableError for an invalid change, or for a model that the page cannot show."""
        super().__init__(manifest.changed(entry, changes))
        if self.protocol not in SHOWN:
            what = "the page shows only the rendezvous, the store and the register"
            raise UnusableError(what, f"{entry.name} is about the {self.protocol.title}", "search it without --serve")
        self.changes = tuple(changes)
        self._has_nodes = self.protocol in PROTOCOLS
        self._system = relation.relation(self.space)
        self.initial = self._system.initial(self.space)
        self.steps: Callable[[Any], dict[str, Step]] = lru_cache(4096)(self._steps_from)

    @cached_property
    def _requirements(self) -> dict[str, str]:
        """For each property, the first clause that it states, with the reason for that clause."""
        clauses = (clause for clause in reversed(load_clauses()) if clause.names_model(self.protocol))
        return {name: f"{it.id}: {it.statement} {it.why}".replace("`", "") for it in clauses for name in it.properties}

    def look(self, path: Sequence[str]) -> dict[str, Any]:
        """Describe the state at the end of a path. Raises ValueError if the model cannot take that path."""
        states, run = self.follow(path)
        state = states[-1]
        taken = [self._describe_step(*each) for each in zip(states, path, run, strict=False)]
        offered = self.steps(state) if len(path) < MAX_STEPS else {}
        steps = [self._describe_step(state, name, step) for name, step in offered.items()]
        return {
            "name": self.config.name,
            "about": self.config.about,
            "set": self.changes,
            "is ours": self.whose() == "ours",
            "has violation": bool(self.config.expected.property) and not left_to_tlc(self.config),
            "path": path,
            "text": dumps(ModelPath(self.config.name, self.changes, path)),
            "left out": why_unplayable(self.space, path),
            "workers": [self._describe_worker(state, slot) for slot in range(len(state.workers))],
            "steps": steps,
            "taken": taken,
            "end": self._explain_end(state, steps),
            "document": self.describe_document(state),
            "keys": run_text(self.protocol).keys(state) if self._has_nodes else [],
            "properties": list(self._check_properties(states, run)),
            "drawing": figure("The path so far", self.events(run)) if run else "",
        }

    def follow(self, path: Sequence[str]) -> tuple[list[Any], list[Step]]:
        """Return the states of a path, beginning with the initial one, and its steps."""
        if len(path) > MAX_STEPS:
            raise ValueError(f"a path has at most {MAX_STEPS} steps")
        states, run = [self.initial], list[Step]()
        for name in path:
            step = self.steps(states[-1]).get(name)
            if step is None:
                raise ValueError(f"step {len(run) + 1}, {name!r}, cannot be taken")
            run.append(step)
            states.append(step.state)
        return states, run

    def _steps_from(self, state: Any) -> dict[str, Step]:
        """Return the possible steps by name. If several have the same name, all but the first get a number."""
        found: dict[str, Step] = {}
        times: Counter[str] = Counter()
        for step in relation.steps(self.space, state):
            name = label(step)
            times[name] += 1
            found[name if times[name] == 1 else f"{name} ({times[name]})"] = step
        return found

    def _describe_step(self, before: Any, name: str, step: Step) -> dict[str, Any]:
        cost = paid(before.left, step.state.left)
        (row,) = self.rows([step])
        then = "" if step.slot is None else self.describe_state(step.state, step.slot)
        return {
            "label": name,
            "action": then.rpartition(": ")[0] if cost in CALLS else step.action,
            "worker": step.slot,
            "asks": row["request"],
            "gets": row["reply"],
            "why": f"{find_cause(self, before, step)}{self._describe_effect(before, step, then)}.",
            "rule": quote_rule(self, before, step),
            "kind": "step" if cost in (None, *CALLS) else "choice" if cost in CHOICES else "fault",
            "left": None if cost is None else getattr(before.left, cost),
        }

    def _describe_effect(self, before: Any, step: Step, then: str) -> str:
        """Return the end of a step's sentence, which says where its node or client goes."""
        if (slot := step.slot) is None:
            return ""
        when = "still" if then == self.describe_state(before, slot) else "now"
        subject = f", so {'node' if self._has_nodes else 'client'} {slot}"
        if then in _ENDINGS.values():
            return f"{subject} {then}"
        if step.action == "LoseReply" and when == "still":
            return f"{subject} repeats the request"
        then = then.partition(". ")[0]
        is_predicate = re.match(r"\w+ing\b|a member|idle", then)
        return f"{subject} is {when} {then}" if is_predicate else f"{subject} is {when} in the state “{then}”"

    def _describe_worker(self, state: Any, slot: int) -> dict[str, Any]:
        worker = state.workers[slot]
        return {
            "name": f"{'Node' if self._has_nodes else 'Client'} {slot}",
            "whose": self.whose(slot) + f", id {worker.id}" * self._has_nodes,
            "reason": self.describe_state(state, slot),
            "member": worker.pc == MEMBER,
        }

    def describe_document(self, state: Any) -> str:
        """Summarize what the nodes or the clients share."""
        return model_text(self.protocol).state_text(self.space.rules, state)

    def describe_state(self, state: Any, slot: int) -> str:
        """Describe a node's or a client's state in the model's own words."""
        worker = state.workers[slot]
        if not self._has_nodes:
            text = client_text(self.protocol).client_text(worker.client)
            if self.protocol == REGISTER and worker.client.result in (READ, REFUSED):  # A client keeps only the token.
                text += "".join(f" {it.value}" for it in state.store.effects if it.modified == worker.client.token)
            return text
        reason: str = self._system.reason(self.space, worker)
        if worker.pc == MEMBER:
            return f"a {reason} of version {worker.version}: rank {worker.rank} of {worker.world}"
        return _ENDINGS.get(reason, reason.replace("_", " "))

    def _explain_end(self, state: Any, offered: Sequence[dict[str, Any]]) -> str:
        """Say why no ordinary step is offered, and which budgets keep the run from going on. Otherwise, return ""."""
        if any(step["kind"] == "step" for step in offered):
            return ""
        if self.steps(state) and not offered:
            return f"No step is offered, because a path has at most {MAX_STEPS} steps."
        budget = asdict(self.space.budget)
        spent = [name for name, left in asdict(state.left).items() if not left]
        refilled = state._replace(left=replace(state.left, **dict.fromkeys(spent, 1)))
        wanted = {paid(refilled.left, step.state.left) for step in relation.steps(self.space, refilled)}

        def listed(heading: str, names: Sequence[str]) -> str:
            constants = ", ".join(f"{name.title().replace('_', '')}={budget[name]}" for name in names)
            return f" {heading}: {constants}." if names else ""

        return (
            f"No {'ordinary ' * bool(offered)}step is left: each {'node' if self._has_nodes else 'client'} has "
            "finished its call, waits or has ended."
            + listed("Used up", [name for name in spent if budget[name]])
            + listed("A higher limit, given with --set, would allow a step", [name for name in spent if name in wanted])
        )

    def _check_properties(self, states: Sequence[Any], run: Sequence[Step]) -> Iterator[dict[str, Any]]:
        """Yield the configuration's properties and the model's invariants, each with the step that has violated it."""
        config, properties = self.config, self.protocol.properties
        checks = {**properties.INVARIANTS, **properties.NEVER}
        of_steps = {name: self.protocol.action_properties[name] for name in config.action_properties}
        for name in dict.fromkeys((*config.properties, *config.safety, *config.tlc_properties, *properties.INVARIANTS)):
            check = checks.get(name)
            found = [number for number, state in enumerate(states) if not check(self.space, state)] if check else []
            if name in _FOUND_IN_RUNS and (number := _FOUND_IN_RUNS[name](self.space, run)):
                found.append(number)
            says = (check.__doc__ or "") if check else f"“rallypoint tlc {config.name}” checks it on all runs."
            if name in of_steps:
                says = self.protocol.statement(name)
                found = [
                    number + 1
                    for number, step in enumerate(run)
                    if not of_steps[name].holds(self.space, states[number], step.action, step.state)
                ]
            if name in properties.NEVER:
                says += " This is no promise: its violation shows that a run can get there."
            yield {
                "name": name,
                "says": " ".join(says.split()),
                "requirement": self._requirements.get(name, ""),
                "checked": check is not None or name in of_steps,
                "expected": name == config.expected.property,
                "first": min(found, default=None),
            }
