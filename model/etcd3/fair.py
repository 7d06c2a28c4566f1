"""The steps of this protocol under fairness, for the liveness checks. ``model/fair.py`` has the conditions."""

from functools import partial

from rallypoint.model import fair
from rallypoint.model.etcd3.worker import TABLE

PROGRESS = frozenset({"SeeClosed", "SeeLeaseLost", "Tend", *(row.action for row in TABLE.values())})
"""The actions that a node takes by itself, without a timer or a fault."""

steps = partial(fair.steps, progress=PROGRESS, lapse="ExpireLease", mark="ExpireClosed")
