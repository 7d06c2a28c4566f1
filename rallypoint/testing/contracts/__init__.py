"""Properties of the rules for jobs and workers, and of the time limits. No process runs here, and no simulation."""

from rallypoint.testing.contracts import job, limits, workers

CONTRACTS = (*workers.CONTRACTS, *limits.CONTRACTS, *job.CONTRACTS)
