"""Finds out how the imports of a spare depend on variables whose values it does not know yet."""

import gc
import os
import sys
from _weakref import ref

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import FrameType
    from typing import Any

ROUND_VARIABLES = """
    RANK WORLD_SIZE GROUP_RANK GROUP_WORLD_SIZE ROLE_RANK ROLE_WORLD_SIZE MASTER_ADDR MASTER_PORT
    TORCHELASTIC_RESTART_COUNT TORCHELASTIC_ERROR_FILE RALLYPOINT_ROUND RALLYPOINT_FAILURE_COUNT
"""
STRING_OPERATORS = "getattribute repr bool hash eq lt le gt ge int float len getitem add radd mul mod fspath"
LIGHTNING_MODULES = ("lightning.fabric.utilities.rank_zero", "lightning_fabric.utilities.rank_zero")
LIGHTNING_STATEMENT = 'rank_zero_only.rank = getattr(rank_zero_only, "rank", _get_rank() or 0)'


class RoundVariableError(BaseException):
    """An import depends on the variable that this error names. A library must not catch it and go on."""


class EnvironmentWatch:
    """Finds out what imports take from the environment.

    Libraries such as tqdm go through all variables to find their own, which is harmless. So a listing has each variable
    of the round, with a placeholder for its value, and only an import that uses or keeps a placeholder depends on it.

    Lightning reads RANK in one known statement, which discards the value if ``rank_zero_only.rank`` exists. That
    attribute gets a placeholder, too, and the rank when the round has come.
    """

    def __init__(self) -> None:
        self.variables: set[str] = set()
        self.is_strict = False
        """Whether an import is stopped as soon as it reads an unknown variable."""
        self._unknown_later: set[str] = set()
        self._read_first: set[str] = set()
        self._rank_holder: Any = None
        self._plain = type(os.environ)
        self._environments: tuple[object, ...] = os.environ, os.environb
        self._listed = {name: name for name in ROUND_VARIABLES.split()}
        self._used: set[str] = set()
        self._placeholders: list[tuple[str, ref[object]]] = []

    def __enter__(self) -> None:
        methods = {
            "__getitem__": lambda environment, name: self._read(environment, name),  # noqa: PLW0108
            "__iter__": lambda environment: iter(self._list(environment)),
            "__repr__": lambda environment: f"environ({dict(environment)})",
        }
        for environment in self._environments:
            environment.__class__ = type(self._plain.__name__, (self._plain,), methods)

    def __exit__(self, *_: object) -> None:
        for environment in self._environments:
            environment.__class__ = self._plain

    def mark_unknown(self, name: str) -> None:
        """Treat a variable that the worker will change like those of the round, for all further imports."""
        self._unknown_later.add(name)
        self._listed.setdefault(name, name)

    def is_late(self, name: str) -> bool:
        """Might a cold worker change this variable before an import that has read it here?"""
        return name in self.variables and (name in self._read_first or name not in self._unknown_later)

    def take_used_variables(self) -> "list[str]":
        """Return the unknown variables that were used since the last call."""
        used, self._used = self._used, set()
        return [name for name in self._listed if name in used]

    def find_kept_variables(self) -> "list[str]":
        """Return the unknown variables whose placeholders are still kept."""
        if any(placeholder() is not None for _, placeholder in self._placeholders):
            gc.collect()
        self._placeholders = [entry for entry in self._placeholders if entry[1]() is not None]
        return [name for name, _ in self._placeholders]

    def hand_over_rank(self, rank: str) -> bool:
        """Give Lightning its rank. Return False if an import has copied or replaced the placeholder."""
        if self._rank_holder is None:
            return True
        if getattr(self._rank_holder, "rank", self) is not self._rank_placeholder():
            return False
        self._rank_holder.rank = int(rank)
        return self._rank_placeholder() is None

    def _list(self, environment: "os._Environ[str]") -> "list[str]":
        names = list(self._plain.__iter__(environment))
        if environment is not os.environ:  # It is os.environb, which libraries do not go through.
            self._used.update(self._listed)
            return names
        return [*(name for name in names if name not in self._listed), *self._listed]

    def _read(self, environment: "os._Environ[str]", name: str) -> object:
        if self._listed.get(name) is name:  # The very object tells that this name comes from a listing.
            placeholder = self._create_placeholder(name)
            self._placeholders.append((name, ref(placeholder)))
            return placeholder
        if name == "RANK" and name not in self._unknown_later and (holder := _find_rank_holder(sys._getframe(1))):
            if not hasattr(holder, "rank"):
                holder.rank = self._create_placeholder(name)
                self._rank_holder, self._rank_placeholder = holder, ref(holder.rank)
            return "0"
        if isinstance(name, str | bytes):
            self.variables.add(text := os.fsdecode(name))
            if not self.is_strict:
                self._read_first.add(text)
            elif text in self._listed:
                self._used.add(text)
                raise RoundVariableError(text)
        return self._plain.__getitem__(environment, name)

    def _create_placeholder(self, name: str) -> object:
        def refuse(*_: object) -> None:
            self._used.add(name)
            raise RoundVariableError(name)

        return type("Placeholder", (), {f"__{operator}__": refuse for operator in STRING_OPERATORS.split()})()


def _find_rank_holder(frame: "FrameType | None") -> "Any":
    """Return Lightning's ``rank_zero_only`` if RANK is being read for ``LIGHTNING_STATEMENT``, and else None."""
    while frame is not None and frame.f_code.co_name in ("<lambda>", "get"):
        frame = frame.f_back
    if frame is None or frame.f_code.co_name != "_get_rank" or frame.f_globals.get("__name__") not in LIGHTNING_MODULES:
        return None
    caller, linecache = frame.f_back, sys.modules.get("linecache")  # torch imports it.
    if caller is None or linecache is None or caller.f_globals is not frame.f_globals:
        return None
    line = linecache.getline(caller.f_code.co_filename, caller.f_lineno)
    return caller.f_globals["rank_zero_only"] if line.rstrip() == LIGHTNING_STATEMENT else None
