"""Draws small values for the sizes of batches, caches and pools, so that a small example gets beyond each of them.

No promise depends on these sizes. A process gets them as it gets its other global variables.
"""

from __future__ import annotations

from importlib import import_module
from random import Random

from rallypoint.testing.simulation.kernel import Process, Variable
from rallypoint.testing.simulation.loader import SimulatedCode

SMALL_SIZES = {
    ("store.v3", "MAX_BATCH_KEYS"): (1, 2, 3),
    ("store.v3", "MAX_BATCH_BYTES"): (20, 50),
    ("store.running", "MAX_IDLE_CONNECTIONS"): (2, 3),
    ("transport.connections", "MAX_IDLE_CONNECTIONS"): (1, 2),
    ("etcd.client", "MAX_REMEMBERED_VALUES"): (2,),
    ("etcd3.leases", "KEYS_PER_TURN"): (1, 2),
    ("etcd3.leases", "FIRST_KEYS"): (1, 2),
    ("etcd3.leases", "RANKS_PER_LEASE"): (1, 2),
}
"""The keys name a module of ``impl/`` and its constant."""


def give_sizes(program: SimulatedCode, process: Process, seed: int) -> None:
    """Make about half of the sizes small. The seed 0 keeps all of them as they are."""
    random = Random(seed)
    for (module, name), small in SMALL_SIZES.items():
        path = f"rallypoint.impl.{module}"
        size = random.choice(small) if seed and random.random() < 0.5 else getattr(import_module(path), name)
        process.variables.append(Variable(vars(program.module(path)), name, size))
