"""Plant bugs in the model, and store which checks find them: ``python benchmarks/mutation.py [PROTOCOL ...]``.

Each protocol replaces its own part of the stored matrix. The exit code is 1 if a mutant of a protocol survives without
a reason or has a reason without surviving, and 2 if the right code is itself rejected.
The survivors of the job's model are only listed, because no simulated jobs are run.

``model/etcd`` is only sampled, but its TLA+ text is mutated, too. The lambdas in the nodes' tables, ``variants.py`` and
``etcd/forecast.py`` are not mutated. Neither are ``model/agent/job/machine``, ``model/agent/workers`` and the drivers,
into which ``tests/agent/simulation`` plants single bugs.
"""

from __future__ import annotations

import argparse
import sys
import time
from pathlib import Path

TESTS = Path(__file__).resolve().parent.parent / "tests"
sys.path[:0] = [str(TESTS / "model"), str(TESTS / "support"), str(TESTS / "tools/mutation")]

from hypothesis import settings  # noqa: E402
from layers import Judge  # noqa: E402
from matrix import MATRIX, Record, record, store, stored, summary  # noqa: E402
from mutate import Mutant, describe  # noqa: E402
from reference import reference  # noqa: E402
from results import surroundings  # noqa: E402
from subjects import SUBJECTS, Subject  # noqa: E402
from survivors import REASONS  # noqa: E402
from tla_mutants import TlaMutant, judge_tla  # noqa: E402

from rallypoint.cli.shared.console import wide_console  # noqa: E402


def main() -> int:
    options = argparse.ArgumentParser(description=(__doc__ or "").partition(":")[0])
    options.add_argument("protocols", nargs="*", metavar="PROTOCOL", help=f"{', '.join(SUBJECTS)}; default: all")
    options.add_argument("--all", action="store_true", help="every mutant of etcd too, not a sample")
    options.add_argument("--every-layer", action="store_true", help="ask all layers, not only until one kills")
    options.add_argument("--only", default="", metavar="TEXT", help="the mutants whose name contains this text")
    options.add_argument(
        "--resume", action="store_true", help="skip mutants of these sources that are stored as killed"
    )
    options.add_argument("--out", type=Path, default=MATRIX, help=f"where the matrix is stored; default: {MATRIX.name}")
    given = options.parse_args()
    if unknown := [name for name in given.protocols if name not in SUBJECTS]:
        options.error(f"no protocol {unknown[0]!r}: choose from {', '.join(SUBJECTS)}")
    if not given.out.parent.is_dir():
        options.error(f"--out: there is no folder {given.out.parent}")
    wanted = {name: _wanted(SUBJECTS[name], given) for name in given.protocols or SUBJECTS}
    if not any(wanted.values()):
        options.error(f"no mutant's name contains {given.only!r}")
    settings.register_profile("matrix", derandomize=True, database=None, deadline=None)
    settings.load_profile("matrix")
    try:
        return max(_run(SUBJECTS[name], mutants, given) for name, mutants in wanted.items() if mutants)
    except AssertionError as error:
        print(f"harness failed: {error}")
        return 2
    except KeyboardInterrupt:
        print("interrupted: go on with --resume")
        return 130


def _wanted(subject: Subject, given: argparse.Namespace) -> list[Mutant | TlaMutant]:
    of_model = subject.every_mutant() if given.all or given.only else subject.chosen()
    return [mutant for mutant in (*of_model, *subject.tla_mutants) if given.only in mutant.name]


def _run(subject: Subject, mutants: list[Mutant | TlaMutant], given: argparse.Namespace) -> int:
    """Judge the mutants of one protocol, store what is known even if it is interrupted, and return the exit code."""
    earlier = stored(given.out, subject.name, current=False)
    known = stored(given.out, subject.name) if given.resume or given.only else {}
    is_stored = bool(known) or not given.only  # A few mutants must not replace a whole matrix.
    references = [reference(config) for config in subject.spaces()]
    judge = Judge(subject, references)
    try:
        for mutant in mutants:
            if given.resume and known.get(mutant.name, {}).get("told"):
                continue
            started = time.perf_counter()
            if isinstance(mutant, TlaMutant):
                told_in = earlier.get(mutant.name, {}).get("told", {}).get("graph", "")
                outcome = judge_tla(mutant, sorted(references, key=lambda it: it.config.name not in told_in))
            else:
                outcome = judge.judge(mutant, every_layer=given.every_layer)
            known[mutant.name] = record(subject.name, mutant, outcome)
            print(
                f"{time.perf_counter() - started:5.1f} s  {mutant.name}: {', '.join(outcome) or 'survives'}", flush=True
            )
    finally:
        if known and is_stored:
            possible = len(subject.every_mutant()) + len(subject.tla_mutants)
            store(given.out, subject.name, list(known.values()), possible=possible, head=surroundings())
    wide_console().print(summary(subject.name, [known[mutant.name] for mutant in mutants]))
    print(
        f"stored in {given.out}"
        if is_stored
        else "not stored: the matrix is about other sources, so run without --only"
    )
    complaints = [complaint for mutant in mutants if (complaint := _complaint(mutant, known[mutant.name]))]
    print(*complaints, sep="\n")
    return int(bool(complaints) and subject.needs_reasons)


def _complaint(mutant: Mutant | TlaMutant, found: Record) -> str:
    if bool(found["told"]) != (mutant.name in REASONS):
        return ""
    if found["told"]:
        return f"{mutant.name} is killed: remove its reason from tests/tools/mutation/survivors.py"
    return f"{mutant.name} survives without a reason" + (f", {describe(mutant)}" if isinstance(mutant, Mutant) else "")


if __name__ == "__main__":
    sys.exit(main())
