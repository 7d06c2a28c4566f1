"""The entries of the state that outlast a Trainer, which works in only one round."""

from __future__ import annotations

import pickle
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import torch

from rallypoint.impl.training.rounds.libraries import LibraryEntry
from rallypoint.impl.training.trainer import dpo, ranks


class KeptOptimizer(torch.optim.Optimizer):
    """Holds the moments and the groups of Trainer's optimizer, which a new worker builds only after the hand-over."""

    def __init__(self) -> None:
        super().__init__([{"params": []}], {})
        self.param_groups.clear()

    def follow(self, optimizer: torch.optim.Optimizer) -> None:
        """Share its moments, and copy its rates, which an interrupted evaluation may change."""
        self.state, self.param_groups = optimizer.state, [dict(group) for group in optimizer.param_groups]


class KeptProgress(LibraryEntry):
    """Holds pickled copies of all else that a Trainer needs to go on.

    They are tensors, which a savepoint does not copy once they are large. They lie in a namespace, which the ranks do
    not compare, because each has its own timings in its log.
    """

    _device: torch.device
    _first_generators: dict[str, bytes]

    def __init__(self, model: torch.nn.Module) -> None:
        self._model = model
        self.had_reference = dpo.has_adapter(model)
        """Whether the script itself has given the model an adapter with the name that DPOTrainer uses."""
        self._parts: dict[str, torch.Tensor] = {}
        self._schedulers: list[object] = []  # State.list_identities counts these as a part of the state.

    def state_dict(self) -> SimpleNamespace:
        return SimpleNamespace(**self._parts)

    def load_state_dict(self, parts: SimpleNamespace) -> None:
        self._parts = dict(vars(parts))

    def is_added(self, model: torch.nn.Module, key: str) -> bool:
        return self.has("reference") and model is self._model and dpo.is_in_adapter(model, key)

    def note_start(self) -> None:
        devices = (weight.device for weight in self._model.parameters() if not weight.is_meta)
        self._device = next(devices, torch.device("cpu"))
        self._first_generators = ranks.read_generators(self._device)

    def return_to_start(self, modules: Iterable[torch.nn.Module]) -> None:
        """Let the next round's script begin as a new worker's does. It may split its data at random there."""
        ranks.set_generators(self._first_generators, self._device)
        for module in modules:  # With this flag, accelerate would skip the mixed precision of a reference model.
            vars(module).pop("_is_accelerate_prepared", None)
        if self.has("reference"):
            dpo.remove_adapter(self._model)

    def has(self, name: str) -> bool:
        return name in self._parts

    def stand_for(self, scheduler: object) -> None:
        self._schedulers = [scheduler]

    def write(self, **values: object) -> None:
        for name, value in values.items():
            self._parts[name] = torch.frombuffer(bytearray(pickle.dumps(value)), dtype=torch.uint8)

    def read(self, name: str) -> Any:
        return pickle.loads(self._parts[name].cpu().numpy().tobytes())
