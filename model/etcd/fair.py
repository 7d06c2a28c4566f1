"""The steps of this protocol when time is fair."""

from functools import partial

from rallypoint.model import fair
from rallypoint.model.etcd.system import LINES

PROGRESS = frozenset({"SeeClosed", *(row.action for row in LINES.values())})

steps = partial(fair.steps, progress=PROGRESS, lapse="ExpireKey", mark="ExpireDocument")
