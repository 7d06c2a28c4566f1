"""Notes which pairs of phase and event, and which branches of its code, the simulated agents reach.

A probe is one look-up in a dictionary, compiled into the simulation's copy of the product. It changes no run.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from functools import cache, wraps
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from rallypoint.testing.agent.simulation.program import Program
from rallypoint.testing.agent.simulation.training import Agent
from rallypoint.testing.coverage import Target
from rallypoint.testing.simulation.kernel import PROCESSOR

PAIRS, MACHINES, DRIVERS = "pairs of phase and event", "branches of the machines", "branches of the drivers"
FOLDERS = {
    "model/agent/job/machine": MACHINES,
    "model/agent/workers": MACHINES,
    "impl/agent": DRIVERS,
    "impl/agent/job": DRIVERS,
    "impl/agent/workers": DRIVERS,
}
UNPROBED_MODULES = frozenset({"guard", "hooks", "orphans", "procfs", "spares"})
"""These modules of impl/agent/workers have stand-ins, or run in another process than the agent's."""
INTERRUPTIONS = ("Failed", "Aborted")
"""The machine takes an error and a signal in every phase."""


class Visit(NamedTuple):
    """The node that has first reached a target, and how many requests it had sent by then."""

    node: str
    requests: int


class _Visits(dict[tuple[str, str, str], Visit]):
    def __missing__(self, target: tuple[str, str, str]) -> None:
        agent = PROCESSOR.task and PROCESSOR.task.process
        if isinstance(agent, Agent) and not agent.is_dead:
            self[target] = Visit(agent.name, len(agent.request_times))


class Probes:
    """The probes of one program. ``targets`` has all branches, and the pairs that the machine has code for."""

    def __init__(self, program: Program) -> None:
        self.targets: set[Target] = set()
        self._visits = _Visits()
        self._definitions: dict[FunctionType, ast.FunctionDef] = {}
        for file, (module, source) in program.loaded_files.items():
            folder, _, name = file.removesuffix(".py").rpartition("/")
            if folder in FOLDERS and name not in UNPROBED_MODULES:
                self._probe_branches(FOLDERS[folder], file, module, ast.parse(source))
        self._probe_steps(program.module("rallypoint.model.agent.job.machine.life"))
        self._definitions.clear()

    def take_visits(self) -> dict[Target, Visit]:
        """Return what has been reached since the last call."""
        visits = {Target(*target): visit for target, visit in self._visits.items()}
        self._visits.clear()
        return visits

    def _probe_branches(self, group: str, file: str, module: Any, tree: ast.Module) -> None:
        functions = {it.__code__.co_firstlineno: it for it in _list_functions(module)}
        for definition in [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]:
            first_line = min([definition.lineno, *(decorator.lineno for decorator in definition.decorator_list)])
            if first_line in functions:
                self._definitions[functions[first_line]] = definition
                for line, case, block in list(_list_branches(definition)):
                    self.targets.add(target := Target(group, f"{file}:{line}", case))
                    block.insert(0, ast.increment_lineno(ast.parse(f"__visits__[{tuple(target)}]").body[0], line - 1))
        module.__visits__ = self._visits
        for code in _list_code(compile(tree, module.__file__, "exec")):
            function = functions.get(code.co_firstlineno)
            if function in self._definitions and function.__code__.co_name == code.co_name:
                function.__code__ = code

    def _probe_steps(self, life: Any) -> None:
        for phase, row in life.TABLE.items():
            events = (*self._list_events(row.step), *INTERRUPTIONS)
            self.targets.update(Target(PAIRS, phase.__name__, event) for event in events)
        step, visits = life.step, self._visits

        @wraps(step)
        def probed_step(phase: object, event: object, node: object, now: float) -> object:
            visits[PAIRS, type(phase).__name__, type(event).__name__]
            return step(phase, event, node, now)

        life.step = probed_step

    def _list_events(self, function: FunctionType) -> Iterator[str]:
        """Yield the events that a function matches, itself or in those to which it passes its event."""
        for node in ast.walk(self._definitions[function]):
            match node:
                case ast.Match(ast.Name("event"), cases):
                    for case in cases:
                        patterns = case.pattern.patterns if isinstance(case.pattern, ast.MatchOr) else [case.pattern]
                        yield from (ast.unparse(it.cls) for it in patterns if isinstance(it, ast.MatchClass))
                case ast.Call(ast.Name(name), arguments) if "event" in map(ast.unparse, arguments):
                    callee = function.__globals__.get(name)
                    if callee is not function and callee in self._definitions:
                        yield from self._list_events(callee)


@cache
def install_probes(program: Program) -> Probes:
    return Probes(program)


def _list_functions(module: Any) -> Iterator[FunctionType]:
    """A function with a cache is left out, because what it reaches would depend on earlier jobs."""
    for value in vars(module).values():
        for member in vars(value).values() if isinstance(value, type) else [value]:
            function = member.fget if isinstance(member, property) else member
            if isinstance(function, FunctionType | staticmethod | classmethod):
                function = inspect.unwrap(function)  # type: ignore[arg-type]
            if isinstance(function, FunctionType) and function.__code__.co_filename == module.__file__:
                yield function


def _list_branches(definition: ast.FunctionDef) -> Iterator[tuple[int, str, list[ast.stmt]]]:
    for node in ast.walk(definition):
        match node:
            case ast.If():
                yield node.lineno, "if", node.body
                yield node.lineno, "else", node.orelse
            case ast.match_case():
                yield node.pattern.lineno, "case", node.body
            case ast.ExceptHandler():
                yield node.lineno, "except", node.body


def _list_code(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _list_code(constant)
