"""Compare what a killed node costs with keep_workers and under torchft, on a machine that does nothing else.

The jobs are those of time_lost.py. They take turns, so that a change in the machine's speed hits all of them alike.
The results are shown only if all jobs have ended. The exit code is 1 if the harness failed.

torchft uses gloo, and ``PGTransport`` without the option to receive in place. Its lighthouse has a join timeout of
0.1 s and a heartbeat timeout of 1 s. Its script calls ``Manager.allreduce`` after the backward pass, because with the
DDP wrapper of torchft 0.2.0 the survivor ends with an ``AssertionError``.

With keep_workers, the comparison of the values cannot overlap the copy, because it checks what ``load_state_dict`` has
made of it. The survivor then collects its garbage, and the first commit looks for objects that the state lacks.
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
from results import Results, surroundings

NOT_INSTALLED = "torchft is not on PYTHONPATH: benchmarks/README.md says how to install it"


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, help="a file for the results")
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
    if args.out:
        results.save(args.out)
    print(report.torchft_table(results))
    return 0


if __name__ == "__main__":
    sys.exit(main())
