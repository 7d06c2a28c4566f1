"""The manifest's format, and how a result is compared with an entry."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from rallypoint.model.errors import UnusableError
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.manifest import Config, load_manifest, select
from rallypoint.tla.tools.output import TEMPORAL, Step, TlcResult
from rallypoint.tla.tools.values import Fn

ENTRY = """
[[config]]
name = "one"
about = "a"
module = "M"
time = "quick"
invariants = ["TypeOK", "Safe"]
expected = { verdict = "violated", property = "Safe", steps = 1 }
"""


def loaded(tmp_path: Path, text: str) -> tuple[Config, ...]:
    path = tmp_path / "manifest.toml"
    path.write_text(text)
    return load_manifest(path)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "no configuration"),
        ("[[config]", "not TOML"),
        ("[config]\n", "config: .* is no list"),
        ("config = [1]\n", "config.0.: 1 is no dict"),
        ("other = 1\n" + ENTRY, "unknown fields: other"),
        (ENTRY + "cores = 4\n", r"unknown fields: cores \(manifest.toml: config 'one'\)"),
        (ENTRY + ENTRY, "of the same name: one"),
        (ENTRY.replace('module = "M"', ""), "module: this field is missing"),
        (ENTRY.replace('"M"', "1"), "module: 1 is no str"),
        (ENTRY.replace('"quick"', '"soon"'), "time: 'soon' is unknown .known: quick, full, long"),
        (ENTRY.replace('"violated"', '"passes"'), "expected.verdict: 'passes' is unknown"),
        (ENTRY.replace('property = "Safe"', 'property = "Sane"'), "violate 'Sane', which it does not check"),
        (ENTRY.replace('"violated"', '"holds"'), "expected to hold, yet"),
        (ENTRY.replace("steps = 1", "steps = true"), "expected.steps: True is no int"),
        (ENTRY.replace("steps = 1", "steps = 1, hops = 2"), r"expected: unknown fields: hops \(.*'one'\)"),
        (ENTRY.replace('["TypeOK", "Safe"]', "[]"), "nothing to check"),
        (ENTRY.replace('["TypeOK", "Safe"]', "[1]"), "invariants.0.: 1 is no str"),
        (ENTRY + 'spec_dir = "."\n', "unknown fields: spec_dir"),
        (ENTRY + "constants = { N = 1.5 }\n", "constant N = 1.5"),
        (ENTRY + "constants = { N = '\"' }\n", "constant N = "),
        (ENTRY + "constants = 1\n", "constants: 1 is no dict"),
    ],
)
def test_a_malformed_manifest_gives_a_one_line_error(tmp_path: Path, text: str, reason: str) -> None:
    with pytest.raises(UnusableError, match=reason) as caught:
        loaded(tmp_path, text)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("constants", "reason"),
    [
        ("Crashs = 1", "constant 'Crashs', which Rendezvous does not declare"),
        ('Rules = ["no_such_rule"]', "Rules has 'no_such_rule', of which Rendezvous knows nothing"),
    ],
)
def test_a_name_that_the_module_does_not_define_is_refused(tmp_path: Path, constants: str, reason: str) -> None:
    shutil.copy(SPEC_DIR / "Rendezvous.tla", tmp_path)
    entry = ENTRY.replace('module = "M"', 'module = "Rendezvous"')
    assert loaded(tmp_path, entry + "constants = { Crashes = 1 }\n")
    with pytest.raises(UnusableError, match=reason):
        loaded(tmp_path, entry + f"constants = {{ {constants} }}\n")


def test_a_missing_manifest_gives_a_one_line_error(tmp_path: Path) -> None:
    with pytest.raises(UnusableError, match="cannot be read: No such file"):
        load_manifest(tmp_path / "none.toml")


def test_selection_keeps_the_order_and_refuses_unknown_names(tmp_path: Path) -> None:
    configs = loaded(tmp_path, ENTRY + ENTRY.replace('"one"', '"two"'))
    assert select(configs, ["two", "one", "two"]) == list(configs)
    with pytest.raises(UnusableError, match=r"no configuration 'three' .* see `rallypoint tlc --list`$"):
        select(configs, ["three", "one"])
    with pytest.raises(UnusableError, match=r"no configuration 'twoo' .* did you mean 'two'\?$"):
        select(configs, ["twoo"])


STEPS = tuple(Step(action, Fn({"x": 0})) for action in ("Initial predicate", "Up"))
VIOLATED = TlcResult("violated", 1.0, violates="Safe", trace=STEPS, states=5, generated=9, initial=1, depth=2)


def test_differences_from_the_expected_result_are_listed(tmp_path: Path) -> None:
    (config,) = loaded(tmp_path, ENTRY + "counts = { states = 5, edges = 8, depth = 2 }\n")
    assert config.surprises(VIOLATED) == []
    assert config.surprises(replace(VIOLATED, states=4)) == ["states 4 where 5 is expected"]
    assert config.surprises(replace(VIOLATED, generated=10)) == ["edges 9 where 8 is expected"]
    shorter = replace(VIOLATED, trace=STEPS[:1], depth=3)
    assert config.surprises(shorter) == ["depth 3 where 2 is expected", "steps 0 where 1 is expected"]
    assert config.surprises(shorter, workers=2) == []
    other = replace(VIOLATED, violates="TypeOK")
    assert config.surprises(other) == ["TypeOK violated where Safe violated is expected"]
    assert config.surprises(TlcResult("holds", 1.0, states=5, generated=9, initial=1, depth=2)) == [
        "holds where Safe violated is expected"
    ]
    failed = TlcResult("harness failed", 1.0, reason="java is gone")
    assert config.surprises(failed) == ["java is gone"]


def test_a_lone_liveness_property_gets_its_name(tmp_path: Path) -> None:
    entry = ENTRY.replace('["TypeOK", "Safe"]', "[]") + 'properties = ["Safe"]\n'
    (lone,) = loaded(tmp_path, entry)
    temporal = replace(VIOLATED, violates=TEMPORAL)
    assert lone.violated(temporal) == "Safe"
    assert lone.surprises(temporal) == []
    (two,) = loaded(tmp_path, entry.replace('["Safe"]', '["Safe", "Sound"]'))
    assert two.violated(temporal) == TEMPORAL
    assert two.surprises(temporal)
