"""A machine with some of its functions replaced from outside, as a cfg file replaces operators of a TLA+ module.

The machine itself is not touched, and knows nothing of it: jobs run on the original.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from types import FunctionType, ModuleType
from typing import Any, TypeAlias

Instead: TypeAlias = Mapping[Callable[..., Any], Callable[..., Any]]
"""A function -> the one that is called in its place."""


def varied(modules: Sequence[ModuleType], instead: Instead) -> ModuleType:
    """A copy of the first module. Within the copies of ``modules``, calls and each ``TABLE`` follow ``instead``."""
    copies = {module.__name__: ModuleType(module.__name__) for module in modules}

    def moved(value: Any) -> Any:
        if isinstance(value, ModuleType):
            return copies.get(value.__name__, value)
        if not isinstance(value, FunctionType):
            return value
        chosen = instead.get(value, value)
        if chosen.__module__ not in copies:
            return chosen
        copy = FunctionType(chosen.__code__, vars(copies[chosen.__module__]), closure=chosen.__closure__)
        copy.__defaults__, copy.__kwdefaults__ = chosen.__defaults__, chosen.__kwdefaults__
        return copy

    for module in modules:
        names = vars(copies[module.__name__])
        names.update({name: moved(value) for name, value in vars(module).items()})
        if "TABLE" in names:
            names["TABLE"] = {line: row._make(map(moved, row)) for line, row in module.TABLE.items()}
    return copies[modules[0].__name__]


def by_rules(ours: ModuleType, machine_of: Callable[[Any], ModuleType]) -> ModuleType:
    """``ours``, but each function that takes ``rules`` first is that of the machine which these rules name."""
    machine_of = lru_cache(maxsize=256)(machine_of)

    def chosen(name: str, value: Any) -> Any:
        if not isinstance(value, FunctionType) or value.__code__.co_varnames[:1] != ("rules",):
            return value
        if value.__module__ == ours.Rules.__module__:  # names of keys: the same for all, and asked in every state
            return value
        return lambda rules, *arguments: getattr(machine_of(rules), name, value)(rules, *arguments)

    def resolve_alias(name: str) -> Any:
        """A function follows the rules under its earlier names, too."""
        value = getattr(ours, name)
        return chosen(value.__name__, value) if isinstance(value, FunctionType) else value

    machine = ModuleType(ours.__name__)
    vars(machine).update({name: chosen(name, value) for name, value in vars(ours).items()}, __getattr__=resolve_alias)
    return machine
