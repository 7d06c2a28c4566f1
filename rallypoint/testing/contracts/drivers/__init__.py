"""Properties of the code that the simulation replaces or never reaches.

Importing this package takes torch. Many of its contracts start small processes, which import no torch.
"""

from rallypoint.testing.contracts.contract import contracts_of
from rallypoint.testing.contracts.drivers import (
    background,
    guard,
    hook,
    launch,
    preload,
    processes,
    reports,
    rounds,
    rules,
    signals,
)

CONTRACTS = contracts_of(rules, reports, rounds, launch, background, signals, hook, processes, guard, preload)
