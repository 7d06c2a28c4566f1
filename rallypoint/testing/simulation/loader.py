"""Imports a second copy of the product, whose ``import`` statements yield the simulation's modules.

The source is not changed, and nothing outside the copy is patched. So real and simulated agents can run in one process.
"""

from __future__ import annotations

import ast
import builtins
import dataclasses
import datetime
import importlib
import itertools
import re
import sys
import weakref
from collections.abc import Mapping, Sequence
from enum import Enum
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, NamedTuple

from rallypoint.layers import LAYERS
from rallypoint.testing.simulation import pytorch, stdlib, threads
from rallypoint.testing.simulation.kernel import Process, Variable

PACKAGE = Path(__file__).parents[2]
_copies = itertools.count()


class _Definition(NamedTuple):
    """A global variable that can change: the expression that creates its value, and all names that it has."""

    expression: CodeType
    slots: list[tuple[dict[str, Any], str]]
    is_rebound: bool


class SimulatedCode:
    """The ``impl/`` and ``model/`` in ``folder``, ready to run in simulated processes.

    ``sources`` replaces the text of single files, such as "impl/core/driver.py", to plant a bug.
    """

    layers: Sequence[str] = ()
    """The layers that are loaded beside the reference."""
    copied_modules: Sequence[str] = ()
    """The modules of other packages that are copied as the product's are."""
    stdlib_replacements: Mapping[str, Mapping[str, object]] = stdlib.REPLACEMENTS
    torch_replacements: Mapping[str, object] = pytorch.REPLACEMENTS

    def __init__(self, folder: Path = PACKAGE, sources: Mapping[str, str] | None = None) -> None:
        self._folder = folder
        self._sources = sources or {}
        self._prefix = f"simulated{next(_copies)}."
        self.loaded_files: dict[str, tuple[ModuleType, str]] = {}
        """The module and the text of each file of the product."""
        self._modules: dict[str, Any] = {}
        self._variables: list[_Definition] = []
        self._builtins = {**vars(builtins), "__import__": self._import}
        # A module that is first imported during a run would make that run differ from its repetition.
        for file in sorted((folder / "impl").rglob("*.py")):
            parts = file.relative_to(folder).with_suffix("").parts
            if not any(part.endswith("server") or (part in LAYERS and part not in self.layers) for part in parts):
                self.module(".".join(("rallypoint", *parts)).removesuffix(".__init__"))
        self._find_imported_variables()

    def module(self, name: str) -> Any:
        """Return a module as simulated code sees it, such as "rallypoint.impl.etcd_store" or "time"."""
        if name not in self._modules:
            top = name.partition(".")[0]
            if top == "rallypoint" or name in self.copied_modules:
                self._load_copy(name)
            elif top == "torch":
                self._modules[name] = pytorch.TorchModule(
                    name, self.module, self.copied_modules, self.torch_replacements
                )
            elif top in stdlib.PURE_MODULES:
                self._modules[name] = importlib.import_module(name)
            else:
                self._modules[name] = stdlib.SimulatedModule(name, self.stdlib_replacements.get(name, {}))
        return self._modules[name]

    def prepare(self, process: Process) -> None:
        """Give a new process its own values of the global variables."""
        for variable in self._variables:
            value = eval(variable.expression, variable.slots[0][0])
            own = [Variable(namespace, name, value) for namespace, name in variable.slots]
            process.variables += own
            if variable.is_rebound:
                process.rebound_variables += own

    def _import(
        self, name: str, importer: Any = None, _: object = None, fromlist: Sequence[str] | None = (), level: int = 0
    ) -> Any:
        if level:
            name = f"{importer['__package__'].rsplit('.', level - 1)[0]}.{name}".rstrip(".")
        if name == "datetime" and not importer.get("__reads_clock__"):
            return datetime  # Its class is compared by identity when a pickle is checked.
        module = self.module(name)
        if not fromlist:
            return self.module(name.partition(".")[0])
        if name.partition(".")[0] == "rallypoint":
            for item in fromlist:
                if not hasattr(module, item) and self._file_of(f"{name}.{item}").exists():
                    self.module(f"{name}.{item}")
        return module

    def _file_of(self, name: str) -> Path:
        if name in self.copied_modules:
            return Path(str(importlib.import_module(name).__file__))
        path = self._folder.joinpath(*name.split(".")[1:])
        return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")

    def _load_copy(self, name: str) -> None:
        parent, _, last = name.rpartition(".")
        module = self._modules[name] = sys.modules[self._prefix + name] = ModuleType(self._prefix + name)
        if name == "rallypoint":
            return
        is_ours, file = name not in self.copied_modules, self._file_of(name)
        if is_ours:
            package = self.module(parent)
        planted = self._sources.get(file.relative_to(self._folder).as_posix()) if is_ours else None
        source = file.read_text() if planted is None else planted
        code = SourceFileLoader(name, str(file)).get_code(name) if planted is None else compile(source, file, "exec")
        assert code is not None
        vars(module).update(
            __file__=str(file),
            __package__=name if file.stem == "__init__" else parent,
            __builtins__=self._builtins,
            __reads_clock__=re.search(r"\.(now|utcnow|today)\b", source) is not None,
        )
        exec(code, vars(module))
        self._adapt(name, vars(module))
        if is_ours:
            setattr(package, last, module)
            self.loaded_files[file.relative_to(self._folder).as_posix()] = module, source
        if name.startswith("rallypoint.impl."):
            self._find_variables(source, vars(module))

    def _adapt(self, name: str, namespace: dict[str, Any]) -> None:
        """Replace what cannot run on the simulator in a module that has just been copied."""

    def _find_variables(self, source: str, namespace: dict[str, Any]) -> None:
        rebound = re.findall(r"\w+", " ".join(re.findall(r"(?m)^\s+global ([\w, ]+)$", source)))
        candidates = {name for name, value in namespace.items() if name in rebound or self._can_change(value)}
        if not any(re.search(rf"(?m)^{name}\b", source) for name in candidates):
            return
        for statement in ast.parse(source).body:
            match statement:
                case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value):
                    if name in candidates and value is not None:
                        expression = compile(ast.Expression(value), namespace["__file__"], "eval")
                        self._variables.append(_Definition(expression, [(namespace, name)], name in rebound))

    def _can_change(self, value: object) -> bool:
        """Return whether this value of a global variable can change.

        A container that starts with content is taken for a table.
        """
        if isinstance(value, set | dict | list | weakref.WeakSet | weakref.WeakKeyDictionary):
            return not value
        if dataclasses.is_dataclass(value) and vars(type(value)).get("__hash__") is not None:
            return False
        kind = type(value).__module__
        is_instance = kind.startswith(f"{self._prefix}rallypoint.impl.") and not isinstance(value, tuple | Enum)
        return is_instance or kind in (threads.__name__, "itertools") or hasattr(type(value), "cache_clear")

    def _find_imported_variables(self) -> None:
        namespaces = [vars(module) for name, module in self._modules.items() if name.startswith("rallypoint.impl.")]
        for variable in self._variables:
            home, name = variable.slots[0]
            if self._can_change(home[name]):
                others = (namespace for namespace in namespaces if namespace is not home)
                variable.slots.extend((other, name) for other in others if other.get(name) is home[name])
