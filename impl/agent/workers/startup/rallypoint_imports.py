"""Stops an import of a spare before it runs a module of the user or initializes a device."""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from typing import Any

GENERATED_MODULE = "_remote_module_non_scriptable"  # An older torch writes this file anew in each process.
LOADED_BY_TORCH = (GENERATED_MODULE, "rallypoint")  # The second is a plug-in, also if its installation is editable.
DEVICE_ENTRIES = {"torch._C": ("_cuda_init",), "torch_npu._C": ("_npu_init", "_npu_setDevice")}
"""The native functions through which torch and torch_npu begin to use a device."""


class Refusal(BaseException):
    """An import cannot be done in advance. It is no ``Exception``, because a library must not catch it and go on."""


class ImportGate:
    """An entry of ``sys.meta_path``. ``refusal`` keeps the first reason, even if a library has caught the error."""

    def __init__(self, script_folder: str, *, admits_own_modules: bool) -> None:
        self.refusal = ""
        self._script_folder = script_folder
        self._admits_own_modules = admits_own_modules
        self._program = sys.orig_argv[-len(sys.argv)].partition(".")[0] if sys.argv[0] == "-m" else ""
        self._installed: dict[str, set[str]] = {}
        self._guards: dict[tuple[str, str], tuple[object, object]] = {}

    def __enter__(self) -> None:
        sys.meta_path.insert(0, self)

    def __exit__(self, *_: object) -> None:
        sys.meta_path.remove(self)
        for (module, name), (original, guard) in self._guards.items():
            if (names := getattr(sys.modules.get(module), "__dict__", {})).get(name) is guard:
                names[name] = original

    def find_spec(self, name: str, path: "Any" = None, target: "Any" = None) -> "ModuleSpec | None":
        if self not in sys.meta_path:
            return None
        self._guard_devices()
        caller = sys._getframe(1).f_back
        is_import = caller is not None and caller.f_code.co_name == "_find_and_load_unlocked"
        if path is not None or self._admits_own_modules or not is_import:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)):
                places = spec.submodule_search_locations or ([str(spec.origin)] if spec.has_location else [])
                if name not in LOADED_BY_TORCH and not all(self._is_library(name, place) for place in places):
                    self._refuse(f"{name} is no installed library")
                return spec
        return None

    def _refuse(self, reason: str) -> None:
        self.refusal = self.refusal or reason
        raise Refusal(reason)

    def _guard_devices(self) -> None:
        """Both packages import much more after their native module, so this comes before they can be used."""
        for module, entries in DEVICE_ENTRIES.items():
            names = getattr(sys.modules.get(module), "__dict__", {})
            for name in entries:
                if name in names and (module, name) not in self._guards:
                    self._guards[module, name] = names[name], self._create_guard(names[name])
                    names[name] = self._guards[module, name][1]

    def _create_guard(self, original: "Any") -> object:
        def guard(*arguments: object) -> object:
            if self in sys.meta_path:  # A library may keep this function, and call it in the worker.
                self._refuse("it initializes a device")
            return original(*arguments)

        return guard

    def _is_library(self, name: str, path: str) -> bool:
        folder, file = os.path.split(path)
        if folder.removesuffix("/lib-dynload") == os.path.dirname(os.__file__):
            return True
        if name == self._program or f"{self._script_folder}/".startswith(f"{path}/") or folder == self._script_folder:
            return False
        if {"site-packages", "dist-packages", "lib-dynload"} & set(folder.split(os.sep)):
            return True
        if folder not in self._installed:
            self._installed[folder] = _read_installed_names(folder)
        return file in self._installed[folder]


def _read_installed_names(folder: str) -> "set[str]":
    """Return the files and folders that an installer has put into a folder, as ``pip install --target`` does."""
    names: set[str] = set()
    try:
        for entry in os.listdir(folder):
            if entry.endswith(".dist-info") and os.path.exists(record := os.path.join(folder, entry, "RECORD")):
                with open(record, encoding="utf-8", errors="replace") as file:
                    names.update(line.partition(",")[0].partition("/")[0] for line in file)
    except OSError:
        pass
    return names
