"""What each rank of a Trainer has for itself. Every worker keeps that of all ranks, so any one can replace another."""

from __future__ import annotations

import importlib
import pickle
import random
import zlib
from typing import Any

import torch

from rallypoint.impl.training.rounds.groups import Groups


def read_generators(device: torch.device) -> dict[str, bytes]:
    states = {
        "python": pickle.dumps(random.getstate()),
        "numpy": pickle.dumps(importlib.import_module("numpy.random").get_state()),
        "cpu": torch.get_rng_state().numpy().tobytes(),
    }
    if device.type != "cpu":
        states["device"] = getattr(torch, device.type).get_rng_state(device).numpy().tobytes()
    return states


def set_generators(states: dict[str, bytes], device: torch.device) -> None:
    def as_tensor(name: str) -> torch.Tensor:
        return torch.frombuffer(bytearray(states[name]), dtype=torch.uint8)

    random.setstate(pickle.loads(states["python"]))
    importlib.import_module("numpy.random").set_state(pickle.loads(states["numpy"]))
    torch.set_rng_state(as_tensor("cpu"))
    if device.type != "cpu":
        getattr(torch, device.type).set_rng_state(as_tensor("device"), device)


def gather_ranks(trainer: Any, groups: Groups) -> dict[str, Any]:
    """Return the ranks' generators, and the sums that they have yet to log. Only generators that differ are sent."""
    own = read_generators(trainer.args.device)
    row = {name: zlib.crc32(state) for name, state in own.items()}, float(trainer._tr_loss), trainer.current_flos
    digests, losses, operations = zip(*groups.gather_objects(row), strict=True)
    differing = {name: state for name, state in own.items() if len({each[name] for each in digests}) > 1}
    generators = [own | each for each in groups.gather_objects(differing)] if differing else [own]
    return {"generators": generators, "loss": sum(losses) / len(losses), "operations": sum(operations)}


def restore_generators(trainer: Any, ranks: dict[str, Any]) -> None:
    """Restore this rank's random generators.

    A rank that the last round did not have takes the generators of another, as Trainer seeds all ranks alike.
    """
    args, generators = trainer.args, ranks["generators"]
    set_generators(generators[args.process_index % len(generators)], args.device)


def restore_rank(trainer: Any, ranks: dict[str, Any]) -> None:
    restore_generators(trainer, ranks)
    trainer._tr_loss.fill_(ranks["loss"])
    trainer.current_flos = ranks["operations"] / trainer.args.world_size
