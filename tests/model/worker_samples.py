"""States of workers that several tests of the rules begin with."""

from __future__ import annotations

from rallypoint.model.agent.job.evidence import (
    IDLE,
    UNCLEAR,
    WAITING,
)
from rallypoint.model.agent.workers.status import WorkerStatus

TRAINING = WorkerStatus(collectives={"0": 50}, uses_torch=True)
POSTURES = {
    WAITING: TRAINING._replace(is_in_collective=True),
    IDLE: TRAINING,
    UNCLEAR: TRAINING._replace(is_asynchronous=True),
}


HANDLES_ERROR = WorkerStatus(("E",))
