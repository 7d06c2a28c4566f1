"""Properties of the code that the simulation replaces or never reaches.

Importing this package takes torch. Most of its contracts start small processes, which import no torch.
"""

from rallypoint.testing.contracts.contract import contracts_of
from rallypoint.testing.contracts.drivers import guard, hook, preload, processes, records

CONTRACTS = contracts_of(records, hook, processes, guard, preload)
