"""The time limits that the invariants expect. They are not taken from the agent, whose own limits they test."""

# The manual or the table of limits in model/README.md names these.
SHUTDOWN_TIMEOUT_S = 30
GRACE_S = 60
EXIT_BARRIER_TIMEOUT_S = 300
STORE_GRACE_S = 10
UNREACHABLE_ADDRESS_S = 20
STORE_LINGER_S = 5.0
TRACEBACK_WAIT_S = 1.5
EVIDENCE_WAIT_S = 2.0
SAVE_WATCH_S = 1.0
SIGNAL_SETTLE_S = 0.5
DOUBT_TIMEOUT_S = 2.0
IDLE_CHILD_S = 3.0

REGISTRATION_S = 3
"""A node that has just started may be unknown to the others for this long."""
START_UP_S = 1.0
"""By then, simulated workers have done the collectives that ``hang_timeout`` takes for their start-up."""
PROMPT_RECOVERY_S = 3.0
"""From a failure that is noticed at once to the next round's first collective, if workers stop and start quickly."""
MISFIT_S = 15.0
"""A node with other options stays out for about 12 s, in case the job has just been killed, and then exits."""
PROMPT_EXIT_S = 2.5
"""From the end of a job's last worker to the exit of its last node."""
SLOW_STORE_RECOVERY_S = 230.0
"""A restart is a chain of requests that take more than a second each, and on a TCPStore heartbeats come in between."""
PENDING_REQUEST_S = 18.0
"""An agent sees that ``outage_timeout`` is over only when its pending request has failed, with all retries."""
SLOW_REPLY_MEMORY_S = 33.0
"""A slow reply lengthens a node's short deadlines for this long."""
LATE_POLL_S = 1.0
"""An idle simulated agent may be this late for a poll."""
COLLECTIVE_S = 0.1
"""A simulated worker that hangs has done its last collective at most this long before."""
