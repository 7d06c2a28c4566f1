"""Decides what ``preload=true`` imports in advance: the unbroken beginning of the script's own imports.

A warm worker runs these imports before its script. That equals a cold start only if nothing else happens between them
that an import could notice. So this module reads the script, and the user's modules that it imports, in the order in
which Python will run them. It passes over what is known to be harmless, such as a definition or the reading of a
variable, and stops at the first statement of any other kind. It runs none of the user's code.

The user's modules are those beside the script, and the package that ``-m`` runs. The reader follows calls of the user's
own functions, and also passes over constants, ``argparse`` and ``print``; ``effects.py`` has the lists. It stops at:

* a statement that a later import might notice, such as one that sets a variable, patches a module, changes
  ``sys.path`` or filters warnings;
* any statement that is not known to be harmless, such as a call of a library, a class that derives from one of its
  classes, a loop, or ``import *``;
* an import that may not run on every rank, as in ``if RANK == 0: import wandb``.

The warm interpreter may end the list earlier: see ``impl/agent/workers/startup/rallypoint_spare.py``.
"""

from __future__ import annotations

import ast
import builtins
import sys
from collections import ChainMap
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

from rallypoint.model.agent.workers.effects import (
    ENVIRONMENT,
    HARMLESS_METHODS,
    VARIABLE_READERS,
    is_harmless,
    is_harmless_argument,
    may_prepare_imports,
)

COMPILER = "torch._dynamo"
"""Every optimizer of torch imports it, which takes about as long as torch itself.

It is the one import that is moved forward. It is added if the reader reaches the end of the script. It is also added if
the script is one file that uses only torch, NumPy and harmless parts of the standard library, and that sets no
environment variable and no attribute of anything but ``self``. Any other script can import it at its beginning.
"""

_MAY_AFFECT = "it may affect later imports"
_TYPE_CHECKING = "typing", "TYPE_CHECKING"
_COMBINATIONS = (
    *(ast.Tuple, ast.List, ast.Set, ast.Dict, ast.Starred, ast.Slice, ast.JoinedStr, ast.FormattedValue),
    *(ast.BinOp, ast.UnaryOp, ast.Compare, ast.IfExp),
)


class Source(NamedTuple):
    path: str
    text: bytes


class Import(NamedTuple):
    """``import MODULE``, or ``from MODULE import NAME``, and where that statement stands."""

    module: str
    name: str = ""
    importer: str = "__main__"
    path: str = "<preload>"
    line: int = 1


class Plan(NamedTuple):
    imports: tuple[Import, ...] = ()
    variables: frozenset[str] = frozenset()
    """The script reads these between its imports, so no import may change them in advance."""
    end: str = ""
    """Where and why the script's beginning ends, for the log."""

    def has_imports_of(self, other: Plan) -> bool:
        """An edit of the script that only moves its imports to other lines keeps a warm interpreter usable."""
        mine, theirs = ([(each.module, each.name) for each in plan.imports] for plan in (self, other))
        return mine == theirs and self.variables == other.variables


def plan_imports(
    program: str, script: Source, find_own: Callable[[str], Source | None], variables: Mapping[str, str | None]
) -> Plan:
    """Return the imports with which a script begins. ``program`` is the module that ``-m`` runs, or "".

    ``find_own`` returns the source of a module of the user, and None for any other. ``variables`` is the worker's
    environment, with None for the values that only a round sets.
    """
    reader, package = _Reader(find_own, variables), program.rpartition(".")[0]
    try:
        if package:
            reader.load(package)
        reader.run_module("__main__", package, script)
        end, adds_compiler = "at the end of the script", True
    except (_UnknownEffectError, SyntaxError, ValueError, RecursionError) as error:
        end, adds_compiler = f"at {reader.place.path}:{reader.place.line} ({error})", reader.leaves_compiler_alone()
    if adds_compiler:
        return Plan((*reader.imports, Import(COMPILER)), frozenset(reader.variables), f"{end}, and adds {COMPILER}")
    return Plan(tuple(reader.imports), frozenset(reader.variables), end)


class _UnknownEffectError(Exception):
    """The script's beginning ends here."""


@dataclass(frozen=True)
class _Constant:
    value: object


@dataclass(frozen=True)
class _Standard:
    """Something of the standard library, such as ``os.path.join`` or ``builtins.int``."""

    name: str


@dataclass(frozen=True)
class _Library:
    """Something of another library. Even to look at it may run its code, as with a module that loads lazily.

    The user's code that is not followed counts as such, too: a class with methods, or a decorated function.
    """


@dataclass(frozen=True)
class _Function:
    node: ast.FunctionDef
    scope: _Scope


@dataclass(frozen=True)
class _Scope:
    """A module of the user, or the body of one of its functions or classes."""

    module: str
    package: str
    path: str
    names: ChainMap[str, _Value]

    def enter(self, names: Iterable[str] = ()) -> _Scope:
        return _Scope(self.module, self.package, self.path, self.names.new_child(dict.fromkeys(names)))


_Value: TypeAlias = _Constant | _Standard | _Library | _Function | _Scope | None
"""None stands for plain data whose value is unknown."""


class _Reader:
    """Follows the user's code, collects its imports, and raises _UnknownEffectError where it must stop."""

    def __init__(self, find_own: Callable[[str], Source | None], environment: Mapping[str, str | None]) -> None:
        self.imports: list[Import] = []
        self.variables: set[str] = set()
        self.place = Import("")
        self._find_own = find_own
        self._environment = environment
        self._modules: dict[str, _Scope] = {}
        self._trees: dict[str, ast.Module] = {}
        self._is_certain = True

    def leaves_compiler_alone(self) -> bool:
        """Has torch been imported, and is the script one file that does nothing to change the compiler's import?"""
        loaded = {each.module for each in self.imports}
        has_torch = any(module.partition(".")[0] == "torch" for module in loaded)
        if not has_torch or list(self._trees) != ["__main__"]:
            return False
        return not may_prepare_imports(self._trees["__main__"], loaded)

    def run_module(self, name: str, package: str, source: Source) -> None:
        self.place = Import("", "", name, source.path)
        names: ChainMap[str, _Value] = ChainMap({"__name__": _Constant(name), "__file__": None, "__doc__": None})
        self._modules[name] = _Scope(name, package, source.path, names)
        self._trees[name] = ast.parse(source.text, source.path)
        self._run_block(self._trees[name].body, self._modules[name])

    def load(self, module: str, name: str = "") -> _Value:
        """Follow ``import MODULE`` or ``from MODULE import NAME``, and return the module or the name's value."""
        top = module.partition(".")[0]
        if self._find_own(top) is None:
            self._add_import(module, name)
            return _Standard(f"{module}.{name}".rstrip(".")) if top in sys.stdlib_module_names else _Library()
        if top in sys.stdlib_module_names:
            raise _UnknownEffectError(f"a file hides the standard module {top}")
        scope = self._load_own(module)
        if not name or name == "*":
            return scope
        return scope.names[name] if name in scope.names else self._load_own(f"{module}.{name}")

    def _load_own(self, module: str) -> _Scope:
        parent, _, child = module.rpartition(".")
        parent_names = self._load_own(parent).names if parent else {}
        if module not in self._modules:
            self._require_certainty()
            if (source := self._find_own(module)) is None:
                raise _UnknownEffectError(f"the source of {module} is not found")
            place = self.place
            self.run_module(module, module if source.path.endswith("/__init__.py") else parent, source)
            self.place, parent_names[child] = place, self._modules[module]
        return self._modules[module]

    def _add_import(self, module: str, name: str) -> None:
        if not any((each.module, each.name) == (module, name) for each in self.imports):
            self._require_certainty()
            self.imports.append(self.place._replace(module=module, name=name))

    def _require_certainty(self) -> None:
        if not self._is_certain:
            raise _UnknownEffectError("it may or may not be run")

    @contextmanager
    def _uncertain(self) -> Iterator[None]:
        """The code of this block may not run, or not on every rank."""
        was_certain, self._is_certain = self._is_certain, False
        yield
        self._is_certain = was_certain

    def _run_block(self, block: Iterable[ast.stmt], scope: _Scope) -> None:
        for statement in block:
            self.place = Import("", "", scope.module, scope.path, statement.lineno)
            self._run(statement, scope)

    def _run(self, statement: ast.stmt, scope: _Scope) -> None:
        match statement:
            case ast.Import() | ast.ImportFrom():
                self._run_import(statement, scope)
            case ast.FunctionDef() | ast.ClassDef():
                self._define(statement, scope)
            case ast.Assign(targets, value):
                for target in targets:
                    self._assign(target, value, scope)
            case ast.AnnAssign(ast.Name() as target, annotation, value):
                self._evaluate_annotations([annotation], scope)
                if value is not None:
                    self._assign(target, value, scope)
            case ast.Expr(value):
                self._evaluate(value, scope)
            case ast.If(test, body, otherwise):
                if isinstance(condition := self._evaluate(test, scope), _Constant):
                    self._run_block(body if condition.value else otherwise, scope)
                else:
                    with self._uncertain():
                        self._run_block([*body, *otherwise], scope)
            case ast.Try():
                self._run_try(statement, scope)
            case ast.With([ast.withitem(ast.Call(ast.Name("open")) as file, ast.Name() as target)], body):
                self._assign(target, file, scope)
                self._run_block(body, scope)
            case ast.Pass():
                pass
            case _:
                raise _UnknownEffectError(_MAY_AFFECT)

    def _run_import(self, statement: ast.Import | ast.ImportFrom, scope: _Scope) -> None:
        for alias in statement.names:
            if isinstance(statement, ast.Import):
                value, top = self.load(alias.name), alias.name.partition(".")[0]
                if not alias.asname and not isinstance(value, _Library):
                    value = self._modules.get(top, _Standard(top))
                self._bind(alias.asname or top, value, scope)
                continue
            base = scope.package.rsplit(".", statement.level - 1)[0] if statement.level else ""
            value = self.load(".".join(filter(None, [base, statement.module])), alias.name)
            if alias.name == "*":
                raise _UnknownEffectError("it may give any name another meaning")
            self._bind(alias.asname or alias.name, value, scope)

    def _run_try(self, statement: ast.Try, scope: _Scope) -> None:
        """Preloading ends at a library that fails, so the block's leading imports of libraries are certain to run."""
        body = list(statement.body)
        while body and self._imports_only_libraries(body[0]):
            self._run_block([body.pop(0)], scope)
        handling = [each for handler in statement.handlers for each in handler.body] if body else []
        with self._uncertain():
            self._run_block([*body, *handling, *statement.orelse], scope)
        self._run_block(statement.finalbody, scope)

    def _imports_only_libraries(self, statement: ast.stmt) -> bool:
        match statement:
            case ast.Import(aliases):
                return not any(self._find_own(alias.name.partition(".")[0]) for alias in aliases)
            case ast.ImportFrom(str(module), level=0):
                return not self._find_own(module.partition(".")[0])
        return False

    def _define(self, definition: ast.FunctionDef | ast.ClassDef, scope: _Scope) -> None:
        """Decorators, base classes and metaclasses are called by the definition."""
        value: _Value
        called = list(definition.decorator_list)
        if isinstance(definition, ast.ClassDef):
            called += [*definition.bases, *(keyword.value for keyword in definition.keywords)]
        callees = []
        for node in called:
            callees.append(self._evaluate(node.func if isinstance(node, ast.Call) else node, scope))
            self._require_harmless(callees[-1])
            self._evaluate(node, scope)
        if isinstance(definition, ast.ClassDef):
            self._run_block(definition.body, body := scope.enter())
            value = None if all(isinstance(it, _Constant | None) for it in body.names.maps[0].values()) else _Library()
            has_methods = any(isinstance(it, _Function | _Library) for it in body.names.maps[0].values())
            if has_methods and any(isinstance(it, _Standard) and it.name.startswith("enum.") for it in callees):
                raise _UnknownEffectError("an enumeration may call its methods as it is defined")
        else:
            self._evaluate_data([*definition.args.defaults, *definition.args.kw_defaults], scope)
            annotations = [node.annotation for node in ast.walk(definition.args) if isinstance(node, ast.arg)]
            self._evaluate_annotations([*annotations, definition.returns], scope)
            is_generator = any(isinstance(node, ast.Yield | ast.YieldFrom) for node in ast.walk(definition))
            value = _Library() if called or is_generator else _Function(definition, scope)
        self._bind(definition.name, value, scope)

    def _assign(self, target: ast.expr, source: ast.expr, scope: _Scope) -> None:
        match target, source:
            case ast.Name(name), _:
                self._bind(name, self._evaluate(source, scope), scope)
            case ast.Tuple(targets), ast.Tuple(sources) if len(targets) == len(sources):
                values = [self._evaluate(each, scope) for each in sources]
                for each, value in zip(targets, values, strict=True):
                    if not isinstance(each, ast.Name):
                        raise _UnknownEffectError(_MAY_AFFECT)
                    self._bind(each.id, value, scope)
            case _:
                raise _UnknownEffectError(_MAY_AFFECT)

    def _bind(self, name: str, value: _Value, scope: _Scope) -> None:
        if not self._is_certain and value != (before := scope.names.get(name)):
            is_data = all(isinstance(each, _Constant | None) for each in (before, value))
            value = None if is_data else _Library()
        scope.names[name] = value

    def _evaluate(self, node: ast.expr, scope: _Scope) -> _Value:
        match node:
            case ast.Constant(constant):
                return _Constant(constant)
            case ast.Name(name):
                if name not in scope.names and not hasattr(builtins, name):
                    raise _UnknownEffectError(f"{name} is not defined")
                return _require_no_library(scope.names.get(name, _Standard(f"builtins.{name}")), name)
            case ast.Attribute(owner, name):
                return self._look_up(self._evaluate(owner, scope), name)
            case ast.Call():
                return self._call(node, scope)
            case ast.Subscript(owner, key) | ast.Compare(key, [ast.In() | ast.NotIn()], [owner]):
                return self._search(node, self._evaluate(owner, scope), self._evaluate_data([key], scope)[0])
            case ast.Compare(left, [ast.Eq() | ast.NotEq() as operator], [right]):
                first, second = self._evaluate_data([left, right], scope)
                if isinstance(first, _Constant) and isinstance(second, _Constant):
                    return _Constant((first == second) == isinstance(operator, ast.Eq))
            case ast.UnaryOp(ast.Not(), operand):
                if isinstance(value := self._evaluate_data([operand], scope)[0], _Constant):
                    return _Constant(not value.value)
            case ast.BoolOp(operator, [first_operand, *operands]):
                value = self._evaluate_data([first_operand], scope)[0]
                while operands and isinstance(value, _Constant):
                    if bool(value.value) == isinstance(operator, ast.Or):
                        return value
                    value = self._evaluate_data([operands.pop(0)], scope)[0]
                with self._uncertain():
                    self._evaluate_data(operands, scope)
                return None if operands else value
            case ast.ListComp(_, [loop]) | ast.SetComp(_, [loop]) | ast.DictComp(_, _, [loop]):
                inner = scope.enter(each.id for each in ast.walk(loop.target) if isinstance(each, ast.Name))
                self._evaluate_data([loop.iter], scope)
                with self._uncertain():
                    self._evaluate_data([*loop.ifs, *ast.iter_child_nodes(node)], inner)
            case _ if isinstance(node, _COMBINATIONS):
                with self._uncertain():
                    self._evaluate_data(ast.iter_child_nodes(node), scope)
            case _:
                raise _UnknownEffectError(_MAY_AFFECT)
        return None

    def _evaluate_data(self, nodes: Iterable[ast.AST | None], scope: _Scope) -> list[_Value]:
        """These values go where they are not followed, so they must not be code that may have an effect."""
        values = [self._evaluate(node, scope) for node in nodes if isinstance(node, ast.expr)]
        for value in values:
            if isinstance(value, _Function | _Scope) or (
                isinstance(value, _Standard) and not is_harmless_argument(value.name)
            ):
                raise _UnknownEffectError(_MAY_AFFECT)
        return values

    def _evaluate_annotations(self, annotations: Iterable[ast.expr | None], scope: _Scope) -> None:
        if scope.names.get("annotations") != _Standard("__future__.annotations"):
            self._evaluate_data(annotations, scope)

    def _look_up(self, owner: _Value, name: str) -> _Value:
        if isinstance(owner, _Scope) and name in owner.names:
            return _require_no_library(owner.names[name], name)
        if isinstance(owner, _Scope | _Function):
            raise _UnknownEffectError(_MAY_AFFECT)
        if not isinstance(owner, _Standard):
            return None
        if owner.name in sys.stdlib_module_names:  # No later import may replace this name in advance.
            self.imports.append(self.place._replace(module=owner.name, name=name))
        return _Constant(False) if (owner.name, name) == _TYPE_CHECKING else _Standard(f"{owner.name}.{name}")

    def _search(self, node: ast.expr, container: _Value, key: _Value) -> _Value:
        if container == _Standard("sys.modules") and isinstance(node, ast.Subscript):
            raise _UnknownEffectError("it uses a module")
        if container != _Standard(ENVIRONMENT):
            return None
        value = self._read_variable(key, _Constant(None))
        if isinstance(node, ast.Compare) and isinstance(value, _Constant):
            return _Constant((value.value is None) == isinstance(node.ops[0], ast.NotIn))
        return value

    def _read_variable(self, key: _Value, default: _Value) -> _Value:
        if not isinstance(key, _Constant) or not isinstance(key.value, str):
            raise _UnknownEffectError("it reads a variable whose name is unknown")
        self.variables.add(key.value)
        if key.value not in self._environment:
            return default
        return None if (text := self._environment[key.value]) is None else _Constant(text)

    def _call(self, call: ast.Call, scope: _Scope) -> _Value:
        if isinstance(call.func, ast.Attribute):
            owner = self._evaluate(call.func.value, scope)
            callee = self._look_up(owner, call.func.attr)
            is_harmless_method = isinstance(owner, _Constant | None) and call.func.attr in HARMLESS_METHODS
        else:
            callee, is_harmless_method = self._evaluate(call.func, scope), False
        arguments = self._evaluate_data([*call.args, *(keyword.value for keyword in call.keywords)], scope)
        if isinstance(callee, _Function):
            self._run_function(callee)
        elif isinstance(callee, _Standard) and callee.name in VARIABLE_READERS and call.args:
            return self._read_variable(arguments[0], [*arguments, _Constant(None)][1])
        elif not is_harmless_method and (callee, arguments[1:2]) != (_Standard("builtins.open"), [_Constant("a")]):
            self._require_harmless(callee)
        return None

    def _run_function(self, function: _Function) -> None:
        place, body = self.place, list(function.node.body)
        if isinstance(last := body[-1], ast.Return):
            body[-1] = ast.copy_location(ast.Expr(ast.Tuple([last.value] if last.value else [], ast.Load())), last)
        parameters = (node.arg for node in ast.walk(function.node.args) if isinstance(node, ast.arg))
        self._run_block(body, function.scope.enter(parameters))
        self.place = place

    def _require_harmless(self, callee: _Value) -> None:
        if not isinstance(callee, _Standard) or not is_harmless(callee.name):
            raise _UnknownEffectError(_MAY_AFFECT)


def _require_no_library(value: _Value, name: str) -> _Value:
    if isinstance(value, _Library):
        raise _UnknownEffectError(f"it uses {name}")
    return _Constant(False) if value == _Standard(".".join(_TYPE_CHECKING)) else value
