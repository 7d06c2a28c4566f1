"""The stored sample of mutants of impl/ and its reasons belong together."""

import json
from pathlib import Path

from agent_survivors import REASONS

RESULT = Path(__file__).parents[2] / "benchmarks" / "results" / "agent_mutation.json"


def test_each_survivor_has_a_reason():
    mutants = json.loads(RESULT.read_text())["mutants"]
    assert {name for name, result in mutants.items() if result["outcome"] == "survives"} == REASONS.keys()
