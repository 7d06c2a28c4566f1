"""How many examples a property gets when each of them starts real processes, and one job for them."""

from hypothesis import settings

from rallypoint.testing import Fault, FaultKind, JobSpec
from rallypoint.testing.schedule import Schedule, Settle, Start

KILLED_NODE = Schedule(
    JobSpec("rallypoint-c10d", 1, 2, max_restarts=0, conf={"last_call_timeout": "1", "keep_alive_interval": "10"}),
    (Start("A"), Start("B"), Settle(), Fault(FaultKind.KILL, "B")),
    is_simulated=False,
)
"""Its heartbeats leave time for workers that keep the machine busy by importing torch."""


def real_settings(examples, steps):
    """The three everyday profiles get only so many. Any other profile gets the number that it asks for."""
    if settings.get_current_profile_name() in ("default", "ci", "slow"):
        return settings(max_examples=examples, stateful_step_count=steps)
    return settings()
