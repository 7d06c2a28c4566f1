"""A path through the model that a person has chosen, as text, and whether it can be played on a real etcd.

May live here: the path's JSON form (``rallypoint explore --serve`` gives it, ``rallypoint replay`` reads it),
and which paths can be played. Must not live here: playing (``walks.py``), or torch, which takes seconds
to import.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from rallypoint.model.errors import UnusableError
from rallypoint.model.etcd.system import Config
from rallypoint.model.etcd.worker import HARDENING
from rallypoint.model.walks import follow
from rallypoint.tla.tools.manifest import changed, load_manifest, select
from rallypoint.tla.tools.twin_etcd import MODULE, MODULES, model_config

MOST = 500  # steps

UNPLAYABLE = {
    "WakeEarly": "our client answers a wake without cause itself: it looks again and waits on",
    "Outage": "an outage changes nothing for our nodes: there is no such step under the hardened rules",
}
"""Actions that no live system of ours takes, and why."""


@dataclass(frozen=True, slots=True)
class ModelPath:
    """``model``: the configuration; ``set``: its other numbers; ``path``: the names of the steps (``walks.label``)."""

    model: str
    set: Sequence[str]
    path: Sequence[str]


def dumps(chosen: ModelPath) -> str:
    """One line of JSON."""
    return json.dumps(asdict(chosen))


def loads(text: str) -> ModelPath:
    """The inverse of ``dumps``. Raises ValueError for anything else, and for a path that the model does not have."""
    data = json.loads(text)
    if not isinstance(data, dict) or set(data) != {"model", "set", "path"} or type(data["model"]) is not str:
        raise ValueError('not a schedule: one with "path" has "model" and "set", too')
    for name in ("set", "path"):
        if not isinstance(data[name], list) or any(type(item) is not str for item in data[name]):
            raise ValueError(f"not a schedule: {name!r} is a list of texts")
    if len(data["path"]) > MOST:
        raise ValueError(f"not a schedule: more than {MOST} steps")
    chosen = ModelPath(**data)
    try:
        follow(configuration(chosen), chosen.path)
    except UnusableError as error:
        raise ValueError(f"not a schedule: {error}") from error
    return chosen


def configuration(chosen: ModelPath) -> Config:
    """The system that the path leads through. Raises UnusableError if there is none."""
    (entry,) = select(load_manifest(), [chosen.model])
    if entry.module not in MODULES:
        raise UnusableError(f"no paths through {entry.name}", entry.module, f"choose one of module {MODULE}")
    return model_config(changed(entry, chosen.set))


def why_unplayable(config: object, path: Sequence[str]) -> str:
    """Return why this path cannot run live, or "" if it can."""
    if not isinstance(config, Config):
        return "paths run over etcd's v2 API only"
    rules = config.rules
    if rules.reread or config.theirs or not all(getattr(rules, name) for name in HARDENING):
        return "only our own nodes under all their rules can run live; “rallypoint defects” shows PyTorch's"
    if rules.bootstrap:
        return "the model's one key for an address stands for two of torch's own"
    actions = (name.partition(" ")[0] for name in path)
    return next((f"{action}: {UNPLAYABLE[action]}" for action in actions if action in UNPLAYABLE), "")
