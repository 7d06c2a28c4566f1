"""Properties of the code that the simulation replaces or never reaches.

Importing this package takes torch. Many of its contracts start small processes, which import no torch.
"""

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

CONTRACTS = (
    *rules.CONTRACTS,
    *reports.CONTRACTS,
    *rounds.CONTRACTS,
    *launch.CONTRACTS,
    *background.CONTRACTS,
    *signals.CONTRACTS,
    *hook.CONTRACTS,
    *processes.CONTRACTS,
    *guard.CONTRACTS,
    *preload.CONTRACTS,
)
