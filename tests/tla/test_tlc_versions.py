"""We can read the output of a TLC release of 2026, and all keys of the earliest manifests."""

import gzip
import re
from functools import partial
from pathlib import Path
from xml.etree import ElementTree

import pytest
from test_output import judged
from toys import job

from rallypoint.cli.doctor import probes
from rallypoint.cli.shared import spaces
from rallypoint.tla.tools.graph import Graph, compare, read_dot
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.prover import syntax
from rallypoint.tla.tools.tlc import Job, run
from rallypoint.tla.tools.toolchain import find_java
from rallypoint.tla.tools.values import Fn

CONFIGS = {config.name: config for config in load_manifest()}


def stored(name):
    return gzip.decompress((Path(__file__).parent / "tlc-2026" / f"{name}.gz").read_bytes()).decode()


def with_fields(names, value):
    """Drop the fields of records that the specification has gained since the dump was made."""
    if isinstance(value, Fn):
        return Fn({key: with_fields(names, it) for key, it in value.items() if key in names or isinstance(key, int)})
    return value


def test_the_graph_of_a_newer_tlc_is_that_of_the_model(tmp_path):
    """MCCrash.tla adds one stuttering step to each state, which the model does not have."""
    dump, stuttering = re.subn(r'(?m)^(-?\d+) -> \1 \[label="UnnamedAction".*\n', "", stored("MCCrash.dot"))
    assert stuttering == CONFIGS["crash"].counts.states
    (tmp_path / "graph.dot").write_text(dump)
    model, as_dumped = spaces.graph(CONFIGS["crash"]), partial(with_fields, set(re.findall(r"(\w+) (?:\|->|=)", dump)))
    edges = ((as_dumped(source), action, as_dumped(target)) for source, action, target in model.edges.elements())
    assert compare(read_dot(tmp_path / "graph.dot"), Graph.from_edges(map(as_dumped, model.initial), edges)) == ""


def test_the_verdicts_and_the_version_of_a_newer_tlc_are_read():
    holds, violated = judged(stored("MCCrash.out")), judged(stored("MCLostReplyUpstream.out"), 12)
    counts = CONFIGS["crash"].counts
    assert (holds.verdict, holds.version[:5]) == ("holds", "2026.")
    assert (holds.states, holds.edges, holds.depth) == (counts.states, counts.edges + counts.states, counts.depth)
    assert (violated.verdict, violated.violates, violated.reason) == ("violated", "FinalAllConfirmed", "")


def test_a_liveness_violation_of_a_newer_tlc_is_read():
    invariant = "2110:1 @!@!@\nInvariant FinalAllConfirmed is violated.\n@!@!@ENDMSG 2110"
    temporal = "2116:1 @!@!@\nTemporal property EventuallyFree was violated.\n@!@!@ENDMSG 2116"
    violated = judged(stored("MCLostReplyUpstream.out").replace(invariant, temporal), 13)
    assert (violated.verdict, violated.violates, violated.reason) == ("violated", "temporal", "")


def test_the_OTHER_branch_is_read_from_the_output_of_a_newer_parser(monkeypatch):
    """The module has A == CASE x = 1 -> x' = 2 [] OTHER -> x' = 1."""
    monkeypatch.setattr(syntax, "parse", lambda path, **options: ElementTree.fromstring(stored("Case.xml")))
    first, last = syntax.Module(Path("C.tla")).definition("A").body.operands
    assert first.operands[0].is_a("=")
    assert last.operands[0].is_a(syntax.OTHER)


@pytest.mark.ci
def test_the_statistics_of_a_newer_tlc_are_switched_off(tmp_path, monkeypatch):
    java = tmp_path / "java"
    java.write_text(f"""#!/bin/sh
for option; do
    case $option in -Duser.home=*) cp "${{option#*=}}/.tlaplus/esc.txt" "{tmp_path}" ;; esac
done
exec "{find_java().path}" "$@"
""")
    java.chmod(0o755)
    monkeypatch.setenv("JAVA", str(java))
    assert run(job(checked="INVARIANT InRange")).verdict == "holds"
    assert (tmp_path / "esc.txt").read_text() == "NO_STATISTICS\n"


def test_attributes_that_no_version_has_yet_are_ignored(tmp_path):
    lines = [
        "strict digraph DiskGraph {",
        "ranksep=0.5;",
        'graph [fontname="serif"]',
        '1 [id=a,label="x = 1",style="rounded,filled"];',
        '2 [tooltip="label=x, style = filled",label="x = 2",penwidth=1.5];',
        r'1 -> 2 [weight=2,label="Up(\"a\")",color="black"];',
        '2 -> 2 [color="grey",style="dashed"];',
        "}",
    ]
    (tmp_path / "graph.dot").write_text("\n".join(lines))
    one, two = Fn({"x": 1}), Fn({"x": 2})
    assert read_dot(tmp_path / "graph.dot") == Graph.from_edges([one], [(one, "Up", two)])


def test_the_files_that_a_newer_tlc_generates_are_removed(tmp_path, monkeypatch):
    """That TLC writes a module with the counterexample. This stand-in for Java does only that, and prints where."""
    java, folder = tmp_path / "java", tmp_path / "spec"
    script = ["#!/bin/sh", """[ "$1" = -version ] && echo 'version "21"' && exit""", "for module; do :; done"]
    java.write_text("\n".join([*script, f'touch "$module"_TTrace_1 && realpath "$module"_TTrace_1 >{tmp_path}/made']))
    java.chmod(0o755)
    monkeypatch.setenv("JAVA", str(java))
    folder.mkdir()
    (folder / "Picks.tla").write_text(MODULE)
    run(Job(folder, "Picks", ""))
    assert not Path((tmp_path / "made").read_text().strip()).parent.exists()
    assert [file.name for file in folder.iterdir()] == ["Picks.tla"]


def test_doctor_names_the_version_if_there_is_a_java_to_ask(tmp_path, monkeypatch):
    assert re.match(r"TLC \d+\.\d+", probes.jar().found)
    monkeypatch.setenv("JAVA", str(tmp_path / "none"))
    assert probes.jar().found.startswith("TLC of unknown version, sha256 ")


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
def test_the_keys_of_a_stored_manifest_reach_tlc(key, found, tmp_path):
    (tmp_path / "Picks.tla").write_text(MODULE)
    entry = ['name = "a"', 'about = "a"', 'module = "Picks"', 'time = "quick"', 'invariants = ["Fine"]', key]
    entry += ['model_values = { Items = ["a", "b"] }', 'expected = { verdict = "holds" }']
    (tmp_path / "manifest.toml").write_text("\n".join(["[[config]]", *entry]))
    result = run(load_manifest(tmp_path / "manifest.toml")[0].job())
    assert (result.violates or result.states) == found
