"""Translates between ``Handover.tla`` and its model, ``model/training/handover/system.py``."""

from __future__ import annotations

from rallypoint.model.training.handover.plan import Mark
from rallypoint.model.training.handover.system import Budget, Config, State, Worker, is_call_due
from rallypoint.tla.tools import manifest
from rallypoint.tla.tools import values as tla
from rallypoint.tla.tools.constants import Constants
from rallypoint.tla.tools.twin import record_of

CONSTANTS = Constants(Config, Budget)


def model_config(config: manifest.Config) -> Config:
    """Return the model's configuration for an entry of the manifest."""
    return CONSTANTS.build(Config, config.constants, budget=CONSTANTS.build(Budget, config.constants))


def tla_state(config: Config, state: State) -> tla.State:
    """Return a state of the model as TLC prints it."""
    world = state.store
    return tla.State(
        {
            "w": tla.canonical([_describe(worker) for worker in world.workers]),
            "latest": world.latest,
            "number": world.number,
            "members": frozenset(slot + 1 for slot in world.members),
            "floor": world.floor,
            "loss": world.loss,
            "committed": tla.canonical(world.committed),
            "left": record_of(state.left),
        }
    )


def _describe(worker: Worker) -> dict[str, object]:
    plan = worker.plan
    common = {"round": plan.round, "token": plan.token, "version": plan.version._asdict(), "state": worker.source_state}
    own = {"pc": worker.pc, "round": worker.round, "state": worker.state, "version": worker.version._asdict()}
    return {**own, "mark": _describe_mark(worker.mark), "plan": {**common, "mark": _describe_mark(worker.source_mark)}}


def _describe_mark(mark: Mark) -> dict[str, object]:
    return {"due": is_call_due(mark), "round": mark.round, "token": mark.token}
