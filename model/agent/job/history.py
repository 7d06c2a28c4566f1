"""What the writers and the readers of a job's history files agree on."""

from rallypoint.model.agent.job import FAILED, SUCCEEDED

FOLDER = "rallypoint-history"
FORMAT = 1

# How a job has ended. The record and the exit codes know only two outcomes, and count a stop as a failure.
STOPPED, UNKNOWN = "stopped", "unknown"
ENDINGS = (SUCCEEDED, FAILED, STOPPED, UNKNOWN)


def find_alive_interval_s(uptime_s: float) -> float:
    """Return after how long a silence an agent notes that it lives. That dates the end of an agent that is killed."""
    return min(max(10.0, uptime_s / 20), 300.0)
