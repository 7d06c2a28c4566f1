"""The contracts of the models as functions that ``crosshair check`` finds. tests/README.md has the command.

CrossHair makes the arguments of a function from their types, whereas a contract has strategies. So each argument gets a
type of its own, whose values come from its strategy, with a symbolic number or truth value for each random choice.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

# Importing the plugin of trio would start a process, which CrossHair forbids.
os.environ["HYPOTHESIS_NO_PLUGINS"] = "1"
sys.path.append(str(Path(__file__).parents[1] / "support"))

from contract import Contract
from contracts import CONTRACTS
from crosshair import IgnoreAttempt, NoTracing, ResumedTracing, SymbolicFactory, register_type
from crosshair.libimpl.builtinslib import SymbolicBool, SymbolicBoundedInt
from crosshair.register_contract import register_contract
from hypothesis import strategies as st
from hypothesis.control import BuildContext
from hypothesis.errors import StopTest
from hypothesis.internal.conjecture.data import ConjectureData
from hypothesis.internal.conjecture.providers import PrimitiveProvider


class SymbolicChoices(PrimitiveProvider):
    """Leaves each choice of a strategy to CrossHair's solver."""

    avoid_realization = True

    def __init__(self, factory: SymbolicFactory) -> None:
        super().__init__(None)
        self._factory = factory

    def draw_boolean(self, p: float = 0.5) -> bool:
        with NoTracing():
            return SymbolicBool(self._factory.get_suffixed_varname("")) if 0 < p < 1 else p >= 1

    def draw_integer(self, min_value: int | None = None, max_value: int | None = None, **_: object) -> int:
        with NoTracing():
            return SymbolicBoundedInt(self._factory.get_suffixed_varname(""), int, min_value, max_value)

    def draw_float(self, *_: object, **__: object) -> NoReturn:
        raise NotImplementedError("Only integers and truth values are symbolic. Give the contract symbolic=False.")

    draw_string = draw_bytes = draw_float


def draw(strategy: st.SearchStrategy[Any], factory: SymbolicFactory) -> Any:
    """Return a symbolic value of the strategy."""
    data = ConjectureData(random=None, provider=SymbolicChoices(factory))
    with BuildContext(data, wrapped_test=draw), ResumedTracing():
        try:
            return data.draw(strategy)
        except StopTest:
            raise IgnoreAttempt("The strategy has rejected its choices.") from None


def make_checkable(contract: Contract) -> Callable[..., None]:
    """Register the contract's function with CrossHair, which then reports each error that it raises, and return it."""
    for name, strategy in contract.arguments.items():
        strategy.validate()
        contract.check.__annotations__[name] = kind = type(name, (), {})
        register_type(kind, partial(draw, strategy))
    contract.check.__module__ = __name__  # CrossHair skips what a module has only imported.
    register_contract(contract.check, skip_body=False)
    return contract.check


globals().update(
    {f"{model}_{it.name}": make_checkable(it) for model, some in CONTRACTS.items() for it in some if it.symbolic}
)
