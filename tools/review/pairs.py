"""Which function of a model and which TLA+ operator say the same. The two are called twins.

They are paired in these ways:

* They have the same name, such as ``_become_member`` and ``BecomeMember``, and are in modules that belong together.
* A comment above the function declares the pair, as in ``# TLA+: Enter``. It takes the place of the pair by name, so
  ``# TLA+: none`` says that an operator is only spelled alike.
* A row of ``TABLE`` pairs its two functions with its action, or with its case in ``Want`` or ``Step``.
* A function that builds a ``Move`` or an ``Event`` is paired with the action that it names.
* A property is paired with its predicate.

Any other function is a helper. The model is only parsed, so a change that is half done can be shown, too.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path
from typing import NamedTuple

from rallypoint.spec import clauses
from rallypoint.spec.clauses import definitions_in
from rallypoint.spec.definitions import REST, Definition
from rallypoint.spec.parts import Protocol
from rallypoint.spec.protocols import MODELLED
from rallypoint.spec.sources import ROOT, protocol_files, tla_modules
from tools.review.calls import called_names, calls, is_function, resolve

_DECLARATION = re.compile(r"\s*# TLA\+:(.*)")
_PYTORCH_PREFIXES = ("Their", "Either", "Mixed")
"""The operators for PyTorch's node begin with one of these if the main module has their name already."""
_WITHOUT_MODEL = ("Trace.tla", "Proof.tla", "Meeting.tla")


class Pair(NamedTuple):
    python: Definition
    tla: Definition
    state: str = ""
    """The node's ``pc``, if the function corresponds only to the operator's case for that state."""


class Row(NamedTuple):
    """One of the two functions in a row of a ``TABLE``."""

    function: Definition
    is_request: bool
    """Whether it builds the request. The other one reacts to the reply."""
    state: str
    action: str
    file: str
    """The file of the table."""


def declared_names(definition: Definition) -> list[str] | None:
    """Return the operators in the comment ``# TLA+:`` above a definition, or None if it has no such comment."""
    for line in reversed(_lines(definition.file)[: definition.line - 1]):
        if found := _DECLARATION.match(line):
            return [name for name in re.findall(r"\w+", found[1]) if name != "none"]
        if not line.lstrip().startswith(("@", "#")):
            break
    return None


@cache
def _lines(file: str) -> list[str]:
    return (ROOT / file).read_text(encoding="utf-8").splitlines()


def _spelling(name: str) -> str:
    return name.rpartition(".")[2].replace("_", "").lower()


@dataclass(frozen=True)
class Pairing:
    """The twins and the helpers of one protocol."""

    protocol: Protocol

    @cached_property
    def python(self) -> list[Definition]:
        """The definitions of the protocol's own model and predicates, without those that protocols share."""
        own = (f"{self.protocol.model_folder}/", self.protocol.spec_file)
        files = [file for file in sorted(protocol_files(self.protocol)) if file.startswith(own)]
        return [found for file in files for found in definitions_in(file).values() if found.name != REST]

    @cached_property
    def operators(self) -> dict[str, Definition]:
        """The operators of the specification by their names, without those for traces, proofs and refinement."""
        files = [file for file in tla_modules(self.protocol) if not file.endswith(_WITHOUT_MODEL)]
        return {name: found for file in files[::-1] for name, found in definitions_in(file).items() if name != REST}

    @cached_property
    def pairs(self) -> list[Pair]:
        """All pairs. Those by name or declaration come first."""
        pairs = [Pair(found, operator) for found in self.python for operator in self._named_operators(found)]
        pairs += [pair for row in self.rows for pair in self._pairs_of_row(row)]
        pairs += [Pair(found, self.operators[name]) for found, names in self.labels.items() for name in names]
        return list(dict.fromkeys([*pairs, *self._pairs_of_properties()]))

    def twins(self, definition: Definition) -> list[Definition]:
        """Return the operators of a function, or the functions that correspond to the whole of an operator."""
        if definition.is_tla:
            return [pair.python for pair in self.pairs if pair.tla == definition and not pair.state]
        return list(dict.fromkeys(pair.tla for pair in self.pairs if pair.python == definition))

    def unknown_names(self) -> Iterator[str]:
        """Yield a sentence for each declared operator that the specification does not have."""
        for found in self.python:
            for name in (name for name in declared_names(found) or () if name not in self.operators):
                yield (
                    f"the comment `# TLA+:` above `{found.file}:{found.name}` names `{name}`, which "
                    f"{self.protocol.module}.tla does not define. Correct the comment, or add the operator."
                )

    # --- pairs by name ------------------------------------------------------------------------------------------------

    def _named_operators(self, definition: Definition) -> list[Definition]:
        declared = declared_names(definition)
        if declared is not None:
            return [self.operators[name] for name in declared if name in self.operators]
        if not is_function(definition) or any(row.function == definition and row.is_request for row in self.rows):
            return []  # A request is named after what etcd does, and its row says where the specification has it.
        namesake = self._namesake(definition.file, definition.name)
        if namesake is None or (namesake.name in self.actions and not self._performs(definition, namesake.name)):
            return []
        return [namesake]

    def _namesake(self, file: str, name: str) -> Definition | None:
        """Return the operator with this name, among those that a Python file corresponds to."""
        prefixes = ("", *_PYTORCH_PREFIXES) if file.endswith("/pytorch.py") else ("",)
        spelled = _counterparts(self, file)
        return next(filter(None, (spelled.get(_spelling(prefix) + _spelling(name)) for prefix in prefixes)), None)

    def _performs(self, function: Definition, action: str) -> bool:
        """Return whether the model calls this function where it builds a step with this label."""
        return any(action in names and calls(found, function) for found, names in self.labels.items())

    # --- pairs that the model's own tables state ----------------------------------------------------------------------

    @cached_property
    def rows(self) -> list[Row]:
        """The rows of all tables. Those of our node, in ``worker.py``, come before PyTorch's."""
        return [row for table in reversed(self.python) if table.name == "TABLE" for row in _rows(table)]

    def _pairs_of_row(self, row: Row) -> Iterator[Pair]:
        cases = self._namesake(row.file, "Want" if row.is_request else "Step")
        action = self._namesake(row.file, row.action)
        has_case = cases is not None and (action is None or f'"{row.state}"' in cases.meaning)
        if cases and has_case:
            yield Pair(row.function, cases, row.state)
        if action and not (has_case and row.is_request):
            yield Pair(row.function, action)

    @cached_property
    def labels(self) -> dict[Definition, list[str]]:
        """The functions that build steps, each with the actions that it names."""
        functions = filter(is_function, self.python)
        builders = (found for found in functions if found.name == "moves" or called_names(found) & {"Move", "Event"})
        return {found: [text for text in _strings(found) if text in self.operators] for found in builders}

    @cached_property
    def actions(self) -> set[str]:
        """The names of the actions with which the model labels its steps."""
        return {row.action for row in self.rows}.union(*self.labels.values())

    @cached_property
    def properties(self) -> list[str]:
        tables = self.protocol.properties
        names = (*tables.INVARIANTS, *self.protocol.action_properties, *tables.LIVENESS, *tables.NEVER)
        return [name for name in names if name in self.operators]

    def _pairs_of_properties(self) -> Iterator[Pair]:
        for name in self.properties:
            if place := clauses.predicate(name, self.protocol):
                yield Pair(clauses.definition_at(place), self.operators[name])

    # --- helpers ------------------------------------------------------------------------------------------------------

    def used_by(self, names: Iterable[str]) -> set[str]:
        """Return these operators and all that they use, directly or not."""
        found = [name for name in names if name in self.operators]
        for name in found:  # The list grows while it is read.
            found += (self.operators[name].uses & self.operators.keys()).difference(found)
        return set(found)

    def actions_using(self, definition: Definition) -> list[Definition]:
        """Return the actions that use a function or an operator, in the order of the specification."""
        names = self._actions_with([definition]) if definition.is_tla else self._actions_calling(definition)
        found = (self.operators[name] for name in names if name in self.operators)
        return sorted(found, key=lambda action: (action.file, action.line))

    def _actions_with(self, operators: Sequence[Definition]) -> set[str]:
        names = {operator.name for operator in operators if self.operators.get(operator.name) == operator}
        return {action for action in self.actions if names & self.used_by([action])}

    def _actions_calling(self, function: Definition) -> set[str]:
        """Follow a function's callers up to the rows of a table, and to the functions that build steps."""
        actions: set[str] = set()
        reached = [function]
        for found in reached:  # The list grows while it is read.
            of_rows = {row.action for row in self.rows if row.function == found}
            callers = [caller for caller in self.python if calls(caller, found)]
            if found in self.labels:
                actions |= self._actions_built_by(found)
                continue
            if not of_rows and self._is_entry(found, callers):
                actions |= self._actions_with(self.twins(found))
                callers = [caller for caller in callers if caller not in self.labels]
            actions |= of_rows
            reached += [caller for caller in callers if caller not in reached]
        return actions

    def _is_entry(self, function: Definition, callers: Sequence[Definition]) -> bool:
        """Return whether only the function's twin can tell the actions, because its caller builds many kinds of steps.

        The store serves every request, although the specification applies only the writes to it.
        """
        is_outermost = not callers or any(caller in self.labels for caller in callers)
        return is_outermost and bool(self.twins(function)) and not function.file.endswith("/store.py")

    def _actions_built_by(self, builder: Definition) -> set[str]:
        of_rows = (row.action for row in self.rows if "action" in builder.uses)
        below = (self._actions_built_by(other) for other in self.labels if other != builder and calls(builder, other))
        return set(self.labels[builder]).union(of_rows, *below)


@cache
def pairing(protocol: Protocol) -> Pairing:
    return Pairing(protocol)


@cache
def _counterparts(known: Pairing, file: str) -> dict[str, Definition]:
    """Return the operators that the functions of a file can have as twins without a declaration, by their spelling.

    ``pytorch.py`` corresponds to ``RendezvousPyTorch.tla``, and so on. A file without such a module corresponds to the
    main one, and a file in ``spec/`` to the properties. The specification leaves a model's subfolders out.
    """
    path = Path(file)
    if path.parts[0] == "spec":
        operators = [known.operators[name] for name in sorted(known.used_by(known.properties))]
    elif path.parent.name == known.protocol.name:
        modules = {module.lower(): module for module in tla_modules(known.protocol)}
        module = modules.get(known.protocol.tla_file(path.stem).lower(), known.protocol.tla_file())
        operators = [operator for operator in known.operators.values() if operator.file == module]
    else:
        operators = []
    return {_spelling(operator.name): operator for operator in operators}


def _rows(table: Definition) -> Iterator[Row]:
    for node in (node for node in ast.walk(table.statements[0]) if isinstance(node, ast.Dict)):
        for key, value in zip(node.keys, node.values, strict=True):
            match key, value:
                case ast.Constant(str(state)), ast.Call(ast.Name("Row"), [ast.Constant(str(action)), want, react, *_]):
                    for name in (want, react):
                        if function := resolve(table.file, name):
                            yield Row(function, name is want, state, action, table.file)


def _strings(definition: Definition) -> list[str]:
    constants = (node.value for node in ast.walk(definition.statements[0]) if isinstance(node, ast.Constant))
    return list(dict.fromkeys(value for value in constants if isinstance(value, str)))


def twins_of(
    definition: Definition, before: Definition | None = None, protocol: Protocol | None = None
) -> list[Definition]:
    """Return the twins of a definition.

    Args:
        definition: A function or an operator.
        before: The same operator before a change. The functions of the cases that differ then come first.
        protocol: Where to look for the twins of a shared predicate. The default is the first protocol that has any.
    """
    concerned = [protocol] if protocol else [other for other in MODELLED if definition.file in protocol_files(other)]
    for known in map(pairing, concerned):
        states = _changed_states(before, definition) if before and definition.is_tla else set()
        of_cases = [pair.python for pair in known.pairs if pair.tla == definition and pair.state in states]
        if twins := [*of_cases, *known.twins(definition)]:
            return list(dict.fromkeys(twins))
    return []


def _changed_states(before: Definition, after: Definition) -> set[str]:
    """Return the values of ``pc`` whose cases differ between two versions of an operator."""
    old, new = ({case.strip() for case in re.split(r"\bCASE\b|\[\]", side.meaning)} for side in (before, after))
    return {state for case in old ^ new for state in re.findall(r'"(\w+)"', case.partition("->")[0])}
