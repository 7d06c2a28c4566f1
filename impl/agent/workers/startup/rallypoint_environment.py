"""Finds out how the imports of a spare depend on variables whose values it does not know yet."""

import gc
import os
import sys
from _weakref import ref

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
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
        """The variables that the imports have read or changed."""
        self.changed: set[str] = set()
        self._rank_holder: Any = None
        self._plain = type(os.environ)
        self._environments: tuple[object, ...] = os.environ, os.environb
        self._listed = {name: name for name in ROUND_VARIABLES.split()}
        self._used: set[str] = set()
        self._placeholders: list[tuple[str, ref[object]]] = []

    def __enter__(self) -> None:
        methods = {
            "__getitem__": lambda environment, name: self._read(environment, name),  # noqa: PLW0108
            "__setitem__": lambda environment, name, value: self._change(environment, name, value),  # noqa: PLW0108
            "__delitem__": lambda environment, name: self._change(environment, name),  # noqa: PLW0108
            "__iter__": lambda environment: iter(self._list(environment)),
            "__repr__": lambda environment: f"environ({dict(environment)})",
        }
        for environment in self._environments:
            environment.__class__ = type(self._plain.__name__, (self._plain,), methods)

    def __exit__(self, *_: object) -> None:
        for environment in self._environments:
            environment.__class__ = self._plain

    def list_used_variables(self) -> "list[str]":
        """Return the round's variables that were used, even if a library has caught the error."""
        return [name for name in self._listed if name in self._used]

    def try_without_round(self, function: "Callable[[], object]") -> bool:
        """Return False if the function needs a variable of the round. That does not count against the import."""
        used = self._used.copy()
        try:
            function()
        except RoundVariableError:
            self._used = used
            return False
        return True

    def find_kept_variables(self) -> "list[str]":
        """Return the round's variables whose placeholders are still kept."""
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
        if name == "RANK" and (holder := _find_rank_holder(sys._getframe(1))):
            if not hasattr(holder, "rank"):
                holder.rank = self._create_placeholder(name)
                self._rank_holder, self._rank_placeholder = holder, ref(holder.rank)
            return "0"
        self._note_use(name)
        return self._plain.__getitem__(environment, name)

    def _change(self, environment: "os._Environ[str]", name: str, *value: str) -> None:
        self._note_use(name)
        if value:
            self._plain.__setitem__(environment, name, *value)
        else:
            self._plain.__delitem__(environment, name)
        self.changed.add(os.fsdecode(name))

    def _note_use(self, name: object) -> None:
        if isinstance(name, str | bytes):
            if (text := os.fsdecode(name)) in self._listed:
                self._used.add(text)
                raise RoundVariableError(text)
            self.variables.add(text)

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
