"""Records what a worker imports, and keeps a spare that repeats these imports to the installed libraries.

An import list has one entry per line, in the order in which the imports began. An entry is the name of a module, which
at the top level is followed by a space and its location. An entry ``$NAME`` says that the worker changed that variable.
"""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from typing import Any

VARIABLE_MARK = "$"


class Refusal(BaseException):
    """An import cannot be done in advance. It is no ``Exception``, because a library must not catch it and go on."""


class _Observer:
    """An entry of ``sys.meta_path`` that sees what the entries behind it find for an import."""

    def find_spec(self, name: str, path: "Any" = None, target: "Any" = None) -> "ModuleSpec | None":
        caller = sys._getframe(1).f_back
        if caller is None or caller.f_code.co_name != "_find_and_load_unlocked" or self not in sys.meta_path:
            return None  # Somebody only asks whether the module exists.
        spec = self._find(name, path, target)
        if spec is not None or path is None:
            self._observe(name, spec)
        return spec

    def _find(self, name: str, path: "Any" = None, target: "Any" = None) -> "ModuleSpec | None":
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            if not hasattr(finder, "find_spec"):  # Python itself knows how to ask such an old finder.
                break
            if spec := finder.find_spec(name, path, target):
                return spec
        return None

    def _observe(self, name: str, spec: "ModuleSpec | None") -> None:
        raise NotImplementedError


class ImportRecorder(_Observer):
    """Appends a worker's import list to a file of its agent. It holds no descriptor that the script could close."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._pid = os.getpid()
        self._variables: dict[bytes, bytes] = vars(os.environ)["_data"]  # This is far quicker to compare.
        self._known = self._variables.copy()

    def _observe(self, name: str, spec: "ModuleSpec | None") -> None:
        if spec is None or not self._path or os.getpid() != self._pid:
            return
        before, self._known = self._known, self._variables.copy()
        changed = sorted({variable for variable, _ in before.items() ^ self._known.items()})
        lines = [VARIABLE_MARK + os.fsdecode(variable) for variable in changed]
        lines.append(name if "." in name else f"{name} {_locate(spec)}")
        try:
            with open(os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW), "ab") as file:
                file.write(os.fsencode("\n".join(lines) + "\n"))
        except OSError:
            self._path = ""  # A list with a gap could lack a variable.


class LibraryGate(_Observer):
    """Refuses to import the user's own modules, and those that the worker has found in another place.

    ``locations`` are the worker's, and ``begun`` has the location of each module whose import has passed this gate.
    """

    def __init__(self, script_folder: str) -> None:
        self.locations: dict[str, str] = {}
        self.begun: dict[str, str] = {}
        self._script_folder = script_folder
        self._program = sys.orig_argv[-len(sys.argv)].partition(".")[0] if sys.argv[0] == "-m" else ""
        self._recorded: dict[str, set[str]] = {}

    def should_import(self, name: str) -> bool:
        """Is this entry a module of a library that is still to be imported? The list may come from anybody."""
        parent, top = name.rpartition(".")[0], name.partition(".")[0]
        if name in sys.modules or name in self.begun or top in sys.stdlib_module_names:
            return False
        if "__main__" in name.split(".") or (parent and parent not in sys.modules):
            return False
        location = _locate(self._find(top))
        return self.locations.get(top, location) == location and self._is_installed(top, location)

    def _observe(self, name: str, spec: "ModuleSpec | None") -> None:
        location = ""
        if "." not in name:
            location = _locate(spec)
            if self.locations.get(name, location) != location:
                raise Refusal(f"the worker finds {name} in another place")
            is_standard = os.path.dirname(location).removesuffix("/lib-dynload") == os.path.dirname(os.__file__)
            if location and not is_standard and not self._is_installed(name, location):
                raise Refusal(f"it imports {name}, which is no installed library")
        self.begun[name] = location

    def _is_installed(self, name: str, location: str) -> bool:
        if name == "rallypoint":  # torch imports it as a plug-in, also from an editable installation.
            return True
        return bool(location) and name != self._program and all(map(self._is_library, location.split(os.pathsep)))

    def _is_library(self, path: str) -> bool:
        folder, name = os.path.split(path)
        if f"{self._script_folder}/".startswith(f"{path}/") or folder == self._script_folder:
            return False
        if {"site-packages", "dist-packages", "lib-dynload"} & set(folder.split(os.sep)):
            return True
        if folder not in self._recorded:
            self._recorded[folder] = _read_installed_names(folder)
        return name in self._recorded[folder]


def _locate(spec: "ModuleSpec | None") -> str:
    """Return the folders of a package or the file of a module, or "" if it has none."""
    if spec is None:
        return ""
    return os.pathsep.join(spec.submodule_search_locations or ([str(spec.origin)] if spec.has_location else []))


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
