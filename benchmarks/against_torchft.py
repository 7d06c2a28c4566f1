"""Compare what a killed node costs with keep_workers and under torchft, on a machine that does nothing else.

The jobs are those of time_lost.py. They take turns, so that a change in the machine's speed hits all of them alike.
The results are stored only if all jobs have ended. The exit code is 1 if the harness failed.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

import time_lost  # isort: skip  # It sets variables that torch reads when it is imported.
import report
from launchers import TORCHFT
from plan import AGAINST_TORCHFT, FAULTS, TURNS
from results import TORCHFT_RESULTS, Results, surroundings

NOT_INSTALLED = "torchft is not on PYTHONPATH: docs/reference/benchmarks.md says how to install it"


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=TORCHFT_RESULTS, help="the result file")
    parser.add_argument("--turns", type=int, default=TURNS, help=f"jobs of each kind, with {FAULTS} faults in each")
    args = parser.parse_args(arguments)
    if args.turns < 1:
        parser.error("--turns must be at least 1")
    if problem := time_lost.prepare() if TORCHFT.is_installed else NOT_INSTALLED:
        print(f"against_torchft.py: {problem}", file=sys.stderr)
        return 2
    results = Results(**surroundings())
    for turn in range(args.turns):
        for name, run in AGAINST_TORCHFT.items():
            if not (records := time_lost.record_job(name, run, first_number=turn * run.faults)):
                return 1
            results.records += records
    results.save(args.out)
    print(report.torchft_table(results))
    return 0


if __name__ == "__main__":
    sys.exit(main())
