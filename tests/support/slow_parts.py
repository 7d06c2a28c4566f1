"""The parts of the slow suite. ``make test SLOW=PART`` runs all tests of a part, at their full size."""

from pathlib import Path

TESTS = Path(__file__).parents[1]
PARTS = {
    "models": ("model", "spec", "live", "stateful", "testing"),
    "mutants": ("mutation",),
    "tlc": ("tla",),
    "graphs": ("tla/test_rendezvous_graph.py",),
    "searches": ("tla/test_fault_combinations.py", "tla/test_long_configurations.py"),
    "proofs": ("tla/test_proofs.py", "tla/test_prover_*.py", "tla/test_second_solver.py", "tla/test_meeting.py"),
    "simulation": ("simulation",),
    "agents": (
        *("impl", "torchrun", "interop", "conformance", "differential", "defects", "hosts"),
        *("cli", "docs", "package", "benchmarks"),
    ),
    "training": ("survivors", "examples"),
    "npu": ("npu",),
}
"""The folders and files of each part, below tests/."""


def part_of(file: Path) -> str | None:
    """Return the part that names this file, or else the one that names its folder."""
    path = file.relative_to(TESTS)
    by_file = [part for part, places in PARTS.items() if any(map(path.match, places))]
    by_folder = [part for part, places in PARTS.items() if path.parts[0] in places]
    return next(iter(by_file + by_folder), None)
