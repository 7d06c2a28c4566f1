"""Translates between PyTorch's exceptions and the machine's problems."""

from __future__ import annotations

from torch.distributed import DistError
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousError,
    RendezvousStateError,
    RendezvousTimeoutError,
)

from rallypoint.impl.core.errors import JobSucceededError, NodeDrainedError, NoPlaceError, UnhealthyNodeError
from rallypoint.model.agent.job.machine.values import Problem, Trouble

EXPECTED_ERRORS = (RendezvousError, DistError)

_ERRORS: dict[Trouble, type[Exception]] = {
    Trouble.UNREACHABLE: RendezvousConnectionError,
    Trouble.INTERRUPTED: DistError,
    Trouble.NO_PLACE: NoPlaceError,
    Trouble.TIMED_OUT: RendezvousTimeoutError,
    Trouble.CLOSED_AS_SUCCESS: JobSucceededError,
    Trouble.CLOSED: RendezvousClosedError,
    Trouble.JOB_ENDED: RendezvousClosedError,
    Trouble.UNHEALTHY: UnhealthyNodeError,
    Trouble.DRAINED: NodeDrainedError,
}


class Problems:
    """Remembers the last error of each kind, so that a problem is raised with its original type and cause."""

    def __init__(self) -> None:
        self._last: dict[Trouble, tuple[Problem, Exception]] = {}

    def from_error(self, error: Exception) -> Problem:
        for problem, known in self._last.values():
            if known is error:
                return problem
        kind = next((kind for kind, base in _ERRORS.items() if isinstance(error, base)), Trouble.INVALID)
        self._last[kind] = Problem(kind, str(error), getattr(error, "outcome", "")), error
        return self._last[kind][0]

    def to_error(self, problem: Problem) -> Exception:
        if problem.kind not in self._last or self._last[problem.kind][0] != problem:
            self._last[problem.kind] = problem, _ERRORS.get(problem.kind, RendezvousStateError)(problem.text)
        return self._last[problem.kind][1]

    def clear(self) -> None:
        """Drop the errors, whose tracebacks keep the stores of earlier rounds alive."""
        self._last.clear()
