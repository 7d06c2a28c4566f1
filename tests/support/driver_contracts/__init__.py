"""Properties of the code that the simulation replaces or never reaches.

Importing this package takes torch. Most of its contracts start small processes, which import no torch.
"""

from contract import contracts_of

from driver_contracts import guard, hook, preload, processes, records

CONTRACTS = contracts_of(records, hook, processes, guard, preload)
