"""The steps of this protocol when time is fair."""

from functools import partial

from rallypoint.model import fair
from rallypoint.model.etcd3.worker import TABLE

PROGRESS = frozenset({"SeeClosed", "SeeLeaseLost", "Tend", *(row.action for row in TABLE.values())})

steps = partial(fair.steps, progress=PROGRESS, lapse="ExpireLease", mark="ExpireClosed")
