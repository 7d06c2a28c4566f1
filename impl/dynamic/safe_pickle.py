"""PyTorch's shared state, read without trusting its writer (defect D-L).

PyTorch's dynamic handler keeps its state as a pickle and loads what it finds: who can write the key runs code in every
agent. The format cannot change while PyTorch's agents take part. So it is read with stand-ins for the two classes of
the state and nothing else to call, and checked field by field.
"""

from __future__ import annotations

import io
import pickle
import pickletools
import re
from collections.abc import Collection, Iterable
from datetime import datetime, timedelta, timezone
from typing import Any

from torch.distributed.elastic.multiprocessing.api import SignalException
from torch.distributed.elastic.rendezvous import RendezvousStateError
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import _NodeDesc, _RendezvousState

from rallypoint.model.core.size import SHARED_STATE

MAX_STATE_BYTES = SHARED_STATE.max_bytes
MAX_STATE_DEPTH = 2

_SCALARS = frozenset((type(None), bool, int, str, datetime))
_PLAIN = {("datetime", kind.__name__): kind for kind in (datetime, timedelta, timezone)}


def _short_steps() -> re.Pattern[bytes]:
    """Pickles whose steps all have arguments of at most 255 bytes, and number no value. Nearly every state is one."""

    def steps(size: int) -> bytes:
        found = (step for step in pickletools.opcodes if (step.arg.n if step.arg else 0) == size)
        return b"[%s]" % b"".join(b"\\x%02x" % ord(step.code) for step in found if "PUT" not in step.name)

    counted = b"|".join(b"\\x%02x.{%d}" % (size, size) for size in range(256))
    kinds = [steps(size) + b"." * size for size in (1, 2, 4, 8)]
    kinds.append(b"%s(?:%s)" % (steps(pickletools.TAKEN_FROM_ARGUMENT1), counted))
    # The lookahead makes a group of steps atomic. Otherwise a way back is kept for each, at 50 times the pickle's size.
    return re.compile(b"(?:(?=((?:(?:%s)%s*){1,64}))\\1)+" % (b"|".join(kinds), steps(0)), re.DOTALL)


_SHORT_STEPS = _short_steps()  # ten times as fast as a walk by pickletools


class _RestrictedUnpickler(pickle.Unpickler):
    """Knows three immutable classes, and a stand-in for each of PyTorch's that lives as long as the reader."""

    def __init__(self, state: bytes) -> None:
        super().__init__(io.BytesIO(state))
        self.node = type("Node", (), {})
        self.state = type("State", (), {})
        self._nodes: dict[object, _NodeDesc] = {}
        module = _RendezvousState.__module__
        names = {(module, _NodeDesc.__name__): self.node, (module, _RendezvousState.__name__): self.state}
        self._known: dict[tuple[str, str], type] = {**_PLAIN, **names}

    def find_class(self, module: str, name: str) -> type:
        known = self._known.get((module, name))
        if known is None:
            raise pickle.UnpicklingError(f"it asks for {module}.{name}, which no rendezvous state holds")
        return known

    def rebuild(self, value: Any, depth: int = 0) -> Any:
        """Return the value with PyTorch's classes in place of the stand-ins."""
        if type(value) in _SCALARS:
            return value
        if type(value) is self.node:
            return self._rebuild_each([value], depth)[0]
        if type(value) in (dict, set) and depth >= MAX_STATE_DEPTH:
            raise ValueError(f"it is nested more than {MAX_STATE_DEPTH} levels deep")
        if type(value) is dict:
            keys, items = self._rebuild_each(value, depth + 1), self._rebuild_each(value.values(), depth + 1)
            return dict(zip(keys, items, strict=True))
        if type(value) is set:
            return set(self._rebuild_each(value, depth + 1))
        raise ValueError(f"it holds a {type(value).__name__}")

    def _rebuild_each(self, values: Collection[Any], depth: int) -> list[Any]:
        """Every node of a run does this for all the others, so the usual collections take no call for each item."""
        if (kinds := _kinds(values)) <= _SCALARS:
            return list(values)
        if kinds != {self.node}:
            return [self.rebuild(value, depth) for value in values]
        self._nodes.update({value: _node(vars(value)) for value in values if value not in self._nodes})
        return [self._nodes[value] for value in values]


def _kinds(values: Iterable[object]) -> set[type]:
    return set(map(type, values))


def _node(fields: dict[str, Any]) -> _NodeDesc:
    kinds = type(fields.get("addr")), type(fields.get("pid")), type(fields.get("local_id"))
    if kinds != (str, int, int) or len(fields) != len(kinds):
        raise ValueError("a node is not an address with two numbers")
    node = object.__new__(_NodeDesc)
    object.__setattr__(node, "__dict__", fields)  # This is faster than the constructor of a frozen class.
    return node


def unpickle_state(state: bytes) -> _RendezvousState:
    """Return the state in this pickle. Raises RendezvousStateError for anything else."""
    try:
        if len(state) > MAX_STATE_BYTES:
            raise ValueError(f"it has {len(state)} bytes, and the limit is {MAX_STATE_BYTES}")
        steps = () if _SHORT_STEPS.fullmatch(state) else pickletools.genops(state)  # refuses lengths beyond the end
        for step, _, _ in steps:
            if "PUT" in step.name:
                raise ValueError("it numbers its values by itself, for which pickle may reserve gigabytes")
        reader = _RestrictedUnpickler(state)
        found = reader.load()
        if type(found) is not reader.state:
            raise ValueError("it is no rendezvous state")
        fresh = _RendezvousState()
        if unknown := vars(found).keys() - vars(fresh).keys():
            raise ValueError(f"it has the unknown field {min(unknown)!r}; give all nodes the same torch and rallypoint")
        fields = reader.rebuild(vars(found))
        for name, default in vars(fresh).items():
            kinds = (type(None), datetime) if default is None else (type(default),)
            if type(fields.get(name)) not in kinds:
                raise ValueError(f"its {name} is missing or of the wrong kind")
        for name in ("participants", "wait_list", "redundancy_list", "last_heartbeats"):
            if _kinds(fields[name]) - {_NodeDesc}:
                raise ValueError(f"its {name} has something else than nodes")
        if _kinds(fields["participants"].values()) - {int}:
            raise ValueError("a participant's rank is no number")
        if not all(type(beat) is datetime and beat.tzinfo for beat in fields["last_heartbeats"].values()):
            raise ValueError("its last_heartbeats are no times with a time zone")
        for time in filter(None, (fields["deadline"], *fields["last_heartbeats"].values())):
            time.replace()  # Unlike pickle, this refuses a date that does not exist.
    except SignalException:
        raise
    except Exception as error:  # unpickling fails in as many ways as there are damaged pickles
        raise RendezvousStateError(f"The shared state of the rendezvous is not one: {error}") from error
    vars(fresh).update(fields)
    return fresh
