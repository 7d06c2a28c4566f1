"""The parts of the slow suite. ``make test SLOW=PART`` runs all tests of a part, at their full size."""

from pathlib import Path

TESTS = Path(__file__).parents[1]
PARTS = {
    "models": ("model", "spec", "stateful", "tools/live", "tools/traces", "tools/testing"),
    "mutants": ("tools/mutation",),
    "tlc": ("tla",),
    "graphs": ("tla/test_rendezvous_graph.py",),
    "searches": ("tla/test_fault_combinations.py", "tla/test_long_configurations.py"),
    "proofs": ("tla/test_proofs.py", "tla/test_prover_*.py", "tla/test_second_solver.py", "tla/test_meeting.py"),
    "simulation": ("agent/simulation",),
    "agents": ("rendezvous", "agent", "tools"),
    "training": ("training",),
    "npu": ("npu",),
}
"""The folders and files of each part, below tests/."""


def part_of(file: Path) -> str | None:
    """Return the part that names this file, or else the one that names the nearest folder above it."""
    path = file.relative_to(TESTS)
    part_by_place = {place: part for part, places in PARTS.items() for place in places}
    by_file = [part for place, part in part_by_place.items() if path.match(place)]
    by_folder = [part_by_place[str(folder)] for folder in path.parents if str(folder) in part_by_place]
    return next(iter(by_file + by_folder), None)
