"""A path through the model that a user has chosen, in the JSON form that ``rallypoint replay`` reads.

``rallypoint explore --serve`` writes such paths, and ``walks.py`` runs them. This module does not import torch, which
would take seconds.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd.system import Config
from rallypoint.model.etcd.worker import HARDENING
from rallypoint.model.walks import follow
from rallypoint.parsing import structure
from rallypoint.tla.tools.manifest import changed, load_manifest, select
from rallypoint.tla.tools.twin_etcd import MODULE, MODULES, model_config

MAX_STEPS = 500

UNPLAYABLE = {
    "WakeEarly": "our client answers a wake without cause itself: it looks again and waits on",
    "Outage": "an outage changes nothing for our nodes: there is no such step under the hardened rules",
}
"""The actions of the model that our real nodes never take, and why."""


@dataclass(frozen=True, slots=True)
class ModelPath:
    """A sequence of steps from the initial state of one configuration."""

    model: str
    """The name of the configuration in the manifest."""
    set: Sequence[str]
    """The changes to its constants, each as NAME=VALUE."""
    path: Sequence[str]
    """The labels of the steps (see ``model.walks.label``)."""


def dumps(chosen: ModelPath) -> str:
    """Return the path as one line of JSON."""
    return json.dumps(asdict(chosen))


def loads(text: str) -> ModelPath:
    """Read what ``dumps`` has written. Raises ValueError for any other text, or a path that is not in the model."""
    chosen: ModelPath = structure(json.loads(text), ModelPath)
    if len(chosen.path) > MAX_STEPS:
        raise ValueError(f"not a schedule: more than {MAX_STEPS} steps")
    try:
        follow(configuration(chosen), chosen.path)
    except UnusableError as error:
        raise ValueError(f"not a schedule: {error}") from error
    return chosen


def configuration(chosen: ModelPath) -> Config:
    """Return the system that the path leads through. Raises UnusableError if there is none."""
    (entry,) = select(load_manifest(), [chosen.model])
    if entry.module not in MODULES:
        raise UnusableError(f"no paths through {entry.name}", entry.module, f"choose one of module {MODULE}")
    return model_config(changed(entry, chosen.set))


def why_unplayable(config: object, path: Sequence[str]) -> str:
    """Return why this path cannot run live, or "" if it can."""
    if not isinstance(config, Config):
        return "only paths of the rendezvous on etcd's v2 API can run live"
    rules = config.rules
    if rules.reread or config.theirs or not all(getattr(rules, name) for name in HARDENING):
        return "only our own nodes under all their rules can run live; “rallypoint defects” shows PyTorch's"
    if rules.bootstrap or config.addresses:
        return "the model's addresses only stand for those of torch's own stores"
    if config.budget.delays:
        return "a path cannot hold a real write back; the stateful test does that"
    actions = (name.partition(" ")[0] for name in path)
    return next((f"{action}: {UNPLAYABLE[action]}" for action in actions if action in UNPLAYABLE), "")
