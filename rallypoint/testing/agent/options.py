"""What our agent requires of the options in a saved schedule."""

from __future__ import annotations

from rallypoint.impl.core.options import Options
from rallypoint.model.agent.job.rules import Rules
from rallypoint.testing.cluster import JobSpec


def check_options(job: JobSpec, options: Options) -> None:
    """Raise ValueError if the options do not fit the job's size."""
    Rules(job.min_nodes, job.max_nodes, options.node_unit)
