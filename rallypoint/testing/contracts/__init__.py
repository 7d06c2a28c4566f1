"""Properties of the rules for workers and of the time limits. No process runs here, and no simulation."""

from rallypoint.testing.contracts import limits, workers

CONTRACTS = (*workers.CONTRACTS, *limits.CONTRACTS)
