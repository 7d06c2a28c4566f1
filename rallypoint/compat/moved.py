"""An import hook that serves the names in ``moved.txt`` under their old import paths.

No other module knows about old names. A target is imported only when a program asks for its old name.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import find_spec, spec_from_file_location
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

PACKAGE = "rallypoint."
TOOLS = Path(__file__).resolve().parents[2] / "tools"


class _RenamedMember:
    """Forwards the old name of a method or an attribute to its new name."""

    def __init__(self, new_name: str) -> None:
        self._new_name = new_name

    def __get__(self, instance: object, owner: type) -> object:
        if instance is None:
            return getattr(owner, self._new_name, self)
        return getattr(instance, self._new_name)

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self._new_name, value)


def _resolve_target(target: str) -> Any:
    module, _, name = target.partition(":")
    return getattr(import_module(PACKAGE + module), name)


def _forward_member(target: str) -> object:
    """Return what stands for an old member of a class that was renamed, or that has become a function."""

    def call(*args: Any, **kwargs: Any) -> Any:
        return _resolve_target(target.removesuffix("()"))(*args, **kwargs)

    if target.endswith("()"):
        return call
    if ":" in target:
        return property(call)
    return _RenamedMember(target)


class _MovedModuleLoader(Loader):
    """Makes the old name of a module refer to today's module object."""

    def __init__(self, new_name: str) -> None:
        self._new_name = new_name

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(self._new_name)

    def get_code(self, name: str) -> CodeType:
        """Return the code that ``python -m OLD_NAME`` runs."""
        source = f"import runpy; runpy.run_module({self._new_name!r}, run_name='__main__', alter_sys=True)"
        return compile(source, name, "exec")


class _OldNamesLoader(SourceFileLoader):
    """Loads one of today's modules and adds the names that it used to have."""

    def __init__(self, name: str, path: str, old_names: Mapping[str, str]) -> None:
        super().__init__(name, path)
        self._old_names = old_names

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        vars(module)["__getattr__"] = self._resolve
        for old, new in self._old_names.items():
            owner, _, member = old.partition(".")
            if member:
                setattr(getattr(module, owner), member, _forward_member(new))

    def _resolve(self, name: str) -> object:
        if name not in self._old_names:
            raise AttributeError(f"module {self.name!r} has no attribute {name!r}")
        return _resolve_target(self._old_names[name])


def _find_tools(name: str) -> ModuleSpec | None:
    """Offer the clone's ``tools/`` as a part of the package, which its modules were in earlier releases."""
    if not (TOOLS / "invariants_page.py").is_file():
        raise ModuleNotFoundError("this tool for developers is not installed: find it in tools/ of a clone", name=name)
    return spec_from_file_location(name, TOOLS / "__init__.py")


class _MovedNamesFinder(MetaPathFinder):
    def __init__(self, table: str) -> None:
        self._modules: dict[str, str] = {}
        self._names: dict[str, dict[str, str]] = {}
        for line in table.splitlines():
            if line and not line.startswith("#"):
                old, new = line.split()
                module, _, name = old.partition(":")
                if name:
                    self._names.setdefault(PACKAGE + module, {})[name] = new
                else:
                    self._modules[PACKAGE + module] = PACKAGE + new

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name == f"{PACKAGE}tools":
            return _find_tools(name)
        if name in self._modules:
            spec = find_spec(self._modules[name])
            return spec and ModuleSpec(name, _MovedModuleLoader(spec.name), origin=spec.origin)
        if name not in self._names:
            return None
        specs = (finder.find_spec(name, path, target) for finder in sys.meta_path[sys.meta_path.index(self) + 1 :])
        spec = next(filter(None, specs), None)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _OldNamesLoader(name, spec.loader.path, self._names[name])
        return spec


def install() -> None:
    """Add the hook to this interpreter. It answers only for the modules that the table names."""
    table = Path(__file__).with_name("moved.txt").read_text(encoding="utf-8")
    sys.meta_path.insert(0, _MovedNamesFinder(table))
