"""Measure how many random jobs of 2 to 4 nodes the simulation plays per CPU second, with hypothesis and all checks."""

from __future__ import annotations

import gc

from rallypoint.testing.campaign import Batch, play_batch
from rallypoint.testing.simulation import BACKENDS

JOBS = 100


def main() -> None:
    for backend in BACKENDS:
        play_batch(Batch(backend, 2, seed=0))  # The first job loads the code.
        gc.freeze()
        for shape in ("simple", "small"):
            result = play_batch(Batch(backend, JOBS, seed=1, shape=shape))
            speedup = result.counts["simulated seconds"] / result.seconds
            rates = f"{JOBS / result.seconds:.1f} jobs and {speedup:.0f} simulated seconds per CPU second"
            print(f"{backend}, {result.counts['faults'] / JOBS:.1f} faults per job: {rates}")


if __name__ == "__main__":
    main()
