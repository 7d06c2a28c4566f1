"""What a model is, and the interfaces of the parts that each one supplies.

A part is a module, and mypy checks it against its interface. Parts are imported when they are first asked for. The
interfaces of the live code, ``Machine`` and ``Client``, are in ``impl/core/driver.py``.
"""

from __future__ import annotations

import posixpath
import typing
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Generic, TypeVar

if TYPE_CHECKING:
    from rallypoint.model.explorer import ActionProperty, Check
    from rallypoint.model.relation import Event, Move
    from rallypoint.spec.liveness import Liveness
    from rallypoint.tla.tools import manifest, values
    from rallypoint.tla.tools.constants import Constants

_Config = TypeVar("_Config")
_State = TypeVar("_State")
_Config_contra = TypeVar("_Config_contra", contravariant=True)
_State_co = TypeVar("_State_co", covariant=True)
_State_contra = TypeVar("_State_contra", contravariant=True)


class System(typing.Protocol[_Config_contra, _State_co]):
    """``model/NAME/system.py``: the transition relation, as ``model/relation.py`` describes it."""

    def initial(self, config: _Config_contra, /) -> _State_co: ...
    def moves(self, config: _Config_contra, store: Any, worker: Any, /) -> Iterable[Move]: ...
    def leased(self, config: _Config_contra, worker: Any, /) -> tuple[str, ...]: ...
    def environment(self, rules: Any, store: Any, held: frozenset[str], /) -> Iterable[Event]: ...
    def remember(self, rules: Any, history: Any, before: Any, after: Any, /) -> object: ...


class Properties(typing.Protocol):
    """``spec/NAME.py``: what must hold, and in ``NEVER`` what must be violated."""

    INVARIANTS: dict[str, Check]
    NEVER: dict[str, Check]
    LIVENESS: dict[str, Liveness]


class Twin(typing.Protocol[_Config, _State_contra]):
    """``tla/tools/twin_NAME.py``: translates between the model and the TLA+ module."""

    CONSTANTS: Constants

    def model_config(self, config: manifest.Config, /) -> _Config: ...
    def tla_state(self, config: _Config, state: _State_contra, /) -> values.State: ...


@dataclass(frozen=True)
class Parts(Generic[_Config, _State]):
    """The parts of one model. Those that describe it in words are in ``cli/protocols/registry.py``."""

    system: System[_Config, _State]
    properties: Properties
    twin: Twin[_Config, _State]


@dataclass(frozen=True)
class Protocol:
    """``module`` is its TLA+ module, whose name the modules that build on it begin with. ``title`` is for people."""

    name: str
    module: str
    title: str
    load: Callable[[], Parts[Any, Any]] = field(compare=False, repr=False)
    layer: str = ""
    """The subfolder of ``model/``, ``spec/`` and ``tla/`` that holds it. The reference has none."""
    has_proof: bool = False

    def path(self, folder: str, name: str) -> str:
        """Return the path that this protocol's file of that name has in a folder such as ``tla``."""
        return posixpath.join(folder, self.layer, name)

    @property
    def model_folder(self) -> str:
        return self.path("model", self.name)

    @property
    def model_package(self) -> str:
        return f"rallypoint.{self.model_folder.replace('/', '.')}"

    @property
    def spec_file(self) -> str:
        return self.path("spec", f"{self.name}.py")

    def tla_file(self, suffix: str = "") -> str:
        """Return the path of its main module, or of the one with a suffix such as "Proof"."""
        return self.path("tla", f"{self.module}{suffix}.tla")

    @property
    def properties(self) -> Properties:
        return self.load().properties

    @property
    def action_properties(self) -> Mapping[str, ActionProperty]:
        """What each step must satisfy. Not every model has such properties."""
        return getattr(self.properties, "ACTION_PROPERTIES", {})

    def statement(self, name: str) -> str:
        """Return what an invariant or an action property says, or "" for any other name."""
        of_steps = self.action_properties.get(name)
        function = of_steps.allows if of_steps else self.properties.INVARIANTS.get(name)
        return " ".join((function.__doc__ or "").split()) if function else ""

    @property
    def twin(self) -> Twin[Any, Any]:
        return self.load().twin
