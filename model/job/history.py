"""What the writers and the readers of a job's history files agree on."""

FOLDER = "rallypoint-history"
FORMAT = 1


def find_alive_interval_s(uptime_s: float) -> float:
    """Return after how long a silence an agent notes that it lives. That dates the end of an agent that is killed."""
    return min(max(10.0, uptime_s / 20), 300.0)
