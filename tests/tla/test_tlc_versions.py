"""The output of a TLC of 2026 for our own configurations is read, and so are all keys of the first manifests."""

import gzip
import re
from pathlib import Path

import pytest
from rallypoint.cli.shared import spaces
from rallypoint.tla.tools.graph import compare, read_dot
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.tlc import run
from test_output import judged

CONFIGS = {config.name: config for config in load_manifest()}


def stored(name):
    return gzip.decompress((Path(__file__).parent / "tlc-2026" / f"{name}.gz").read_bytes()).decode()


def test_its_graph_is_that_of_the_model(tmp_path):
    """MCCrash.tla adds one stuttering step to each state, which the model does not have."""
    dump, stuttering = re.subn(r'(?m)^(-?\d+) -> \1 \[label="UnnamedAction".*\n', "", stored("MCCrash.dot"))
    assert stuttering == CONFIGS["crash"].counts.states
    (tmp_path / "graph.dot").write_text(dump)
    assert compare(read_dot(tmp_path / "graph.dot"), spaces.graph(CONFIGS["crash"])) == ""


def test_its_verdicts_and_its_version():
    holds, violated = judged(stored("MCCrash.out")), judged(stored("MCLostReplyUpstream.out"), 12)
    counts = CONFIGS["crash"].counts
    assert (holds.verdict, holds.version[:5]) == ("holds", "2026.")
    assert (holds.states, holds.edges, holds.depth) == (counts.states, counts.edges + counts.states, counts.depth)
    assert (violated.verdict, violated.violates, violated.reason) == ("violated", "FinalAllConfirmed", "")


def test_its_message_for_a_violated_liveness_property():
    invariant = "2110:1 @!@!@\nInvariant FinalAllConfirmed is violated.\n@!@!@ENDMSG 2110"
    temporal = "2116:1 @!@!@\nTemporal property EventuallyFree was violated.\n@!@!@ENDMSG 2116"
    violated = judged(stored("MCLostReplyUpstream.out").replace(invariant, temporal), 13)
    assert (violated.verdict, violated.violates, violated.reason) == ("violated", "temporal", "")


def test_liveness_is_checked_with_one_worker():
    assert [CONFIGS[name].job(workers=8).workers for name in ("crash-live", "crash")] == [1, 8]


MODULE = r"""---- MODULE Picks ----
EXTENDS TLC
CONSTANT Items
VARIABLE picked
Spec == picked = {} /\ [][\E item \in Items \ picked : picked' = picked \cup {item}]_picked
Fine == picked \subseteq Items
Symmetry == Permutations(Items)
Empty == picked = {}
====
"""


@pytest.mark.ci
@pytest.mark.parametrize(
    ("key", "found"),
    [('symmetry = "Symmetry"', 3), ('view = "Empty"', 2), ('constraint = "Empty"', 1), ("deadlock = true", "deadlock")],
)
def test_the_keys_of_the_first_release_reach_tlc(key, found, tmp_path):
    (tmp_path / "Picks.tla").write_text(MODULE)
    entry = ['name = "a"', 'about = "a"', 'module = "Picks"', 'time = "quick"', 'invariants = ["Fine"]', key]
    entry += ['model_values = { Items = ["a", "b"] }', 'expected = { verdict = "holds" }']
    (tmp_path / "manifest.toml").write_text("\n".join(["[[config]]", *entry]))
    result = run(load_manifest(tmp_path / "manifest.toml")[0].job())
    assert (result.violates or result.states) == found
