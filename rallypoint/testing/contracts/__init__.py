"""Properties of the rules for jobs and workers, and of the time limits. No process runs here, and no simulation."""

from rallypoint.testing.contracts import job, limits, workers
from rallypoint.testing.contracts.contract import contracts_of

CONTRACTS = contracts_of(job, workers, limits)
