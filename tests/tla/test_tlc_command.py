"""``rallypoint tlc`` on the toy manifest: what is printed, what is written, and the exit code."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest
from toys import SPECS

from rallypoint.cli import tlc as command
from rallypoint.cli.main import main
from rallypoint.tla.tools.editor import module_name
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.toolchain import find_jar, find_java


@pytest.fixture
def manifest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Write a manifest for this test beside the toy modules."""
    for module in SPECS.glob("*.tla"):
        (tmp_path / module.name).write_text(module.read_text())
    path = tmp_path / "manifest.toml"
    path.write_text((SPECS / "manifest.toml").read_text())
    monkeypatch.setattr(command, "load_manifest", lambda: load_manifest(path))
    monkeypatch.setenv("COLUMNS", "120")
    return path


@pytest.mark.ci
def test_the_command_succeeds_if_all_results_are_as_expected(
    manifest: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    report = manifest.with_name("report.json")
    assert main(["tlc", "--workers", "2", "--json", str(report)]) == 0
    printed = capsys.readouterr().out
    assert "every run as expected" in printed
    assert "every reachable state at the stated size was checked" in printed
    rows = [[cell.strip() for cell in line.split("│")[1:-1]] for line in printed.splitlines() if "│" in line]
    assert [row[:6] for row in rows] == [
        ["holds", "9", "27", "5", "holds", "yes"],
        ["two-is-reached", "4", "4", "3", "BelowTwo violated in 2 steps", "yes"],
        ["leaves-max", "9", "27", "0", "StaysAtMax violated in 4 steps", "yes"],
        ["bigger", "", "", "", "not checked", "long class"],
    ]
    written = json.loads(report.read_text())
    assert written["as_expected"] is True
    assert written["tools"]["TLC"][0].isdigit()
    assert f"TLC {written['tools']['TLC']}; Java" in printed
    assert [it["verdict"] for it in written["configurations"]] == ["holds", "violated", "violated", "not checked"]
    violated = written["configurations"][1]
    assert (violated["property"], violated["steps"], violated["as_expected"]) == ("BelowTwo", 2, True)
    assert [step["state"]["count"] for step in violated["trace"]] == ["0", "1", "2"]
    assert written["configurations"][2]["ending"] == "Up, back to step 1"


@pytest.mark.ci
def test_surprises_and_failures_are_explained(manifest: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text = manifest.read_text().replace("edges = 27", "edges = 26").replace("steps = 2", "steps = 1")
    manifest.write_text(text.replace('["StaysAtMax"]', '["StaysAtMax", "Elsewhere"]'))
    assert main(["tlc"]) == 1
    printed = capsys.readouterr().out
    assert "not as expected: holds, two-is-reached, leaves-max" in printed
    assert "holds: edges 27 where 26 is expected" in printed
    assert "two-is-reached: steps 2 where 1 is expected" in printed
    assert "leaves-max: The property Elsewhere specified in the configuration file" in printed
    assert "harness failed" in printed


@pytest.mark.ci
def test_a_named_configuration_shows_its_counterexample(manifest: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["tlc", "two-is-reached", "bigger"]) == 0
    printed = capsys.readouterr().out
    assert "two-is-reached: BelowTwo is violated" in printed
    assert "last.by = 1" in printed
    assert "bigger: this configuration does not use these actions: Never" in printed
    [bigger] = [config for config in load_manifest(manifest) if config.name == "bigger"]
    assert f"bigger: invariants checked (holds): {bigger.invariants[0]}" in printed
    assert "two-is-reached: invariants checked" not in printed
    assert "not checked" not in printed


def test_the_configurations_are_listed(manifest: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["tlc", "--list"]) == 0
    printed = capsys.readouterr().out
    assert "BelowTwo violated in 2 steps" in printed
    assert "The counter wraps, and stays in range." in printed


def test_the_configurations_are_listed_as_json(manifest: Path, capsys: pytest.CaptureFixture[str]) -> None:
    report = manifest.with_name("list.json")
    assert main(["tlc", "--list", "--json", str(report)]) == 0
    listed = json.loads(report.read_text())["configurations"]
    assert [it["name"] for it in listed] == ["holds", "two-is-reached", "leaves-max", "bigger"]
    assert listed[0]["expected"] == {
        "verdict": "holds",
        "property": None,
        "steps": None,
        "states": 9,
        "edges": 27,
        "depth": 5,
    }
    assert (listed[3]["class"], listed[3]["constants"]["Max"]) == ("long", 50)


@pytest.mark.ci
def test_a_simulation_says_what_it_sampled(manifest: Path, capsys: pytest.CaptureFixture[str]) -> None:
    report = manifest.with_name("report.json")
    arguments = ["holds", "two-is-reached", "--simulate", "20", "--depth", "12", "--seed", "5", "--json", str(report)]
    assert main(["tlc", *arguments]) == 0
    printed = capsys.readouterr().out
    assert "20 behaviours of up to 12 states each, seed 5" in printed
    assert "not seen to fail" in printed
    assert "other behaviours were not checked" in printed
    written = json.loads(report.read_text())
    assert written["mode"]["simulation"] == {"behaviours": 20, "depth": 12, "seed": 5}
    holds, reached = written["configurations"]
    assert (holds["verdict"], holds["sampled"], reached["verdict"]) == ("not seen to fail", True, "violated")
    assert holds["generated"] > 20


@pytest.mark.ci
def test_a_simulation_that_breaks_what_should_hold_is_a_surprise(
    manifest: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    manifest.write_text(manifest.read_text().replace('["InRange", "NamedRight"]', '["BelowTwo"]'))
    assert main(["tlc", "holds", "--simulate", "20"]) == 1
    assert "BelowTwo violated" in capsys.readouterr().out


@pytest.mark.ci
def test_distributed_names_a_lone_invariant(manifest: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["tlc", "two-is-reached", "--distributed", "1"]) == 0
    printed = capsys.readouterr().out
    assert "two-is-reached: BelowTwo is violated" in printed
    assert "run it without --distributed for the way there" in printed


@pytest.mark.parametrize(
    ("arguments", "setting", "line"),
    [
        (["holds", "--distributed", "2", "--simulate", "9"], (), "--distributed with --simulate"),
        (["leaves-max", "--distributed", "2"], (), "temporal properties of leaves-max"),
        (["nothing"], (), "no configuration 'nothing' (tla/**/manifest*.toml): see `rallypoint tlc --list`"),
        (["--workers", "0"], (), "--workers"),
        (["--json", "/nowhere/at/all"], (), "the folder '/nowhere/at' does not exist"),
        ([], ("TLA2TOOLS_JAR", __file__), "jar has sha256"),
        ([], ("JAVA", __file__), "not a java executable"),
    ],
)
@pytest.mark.usefixtures("manifest")
def test_bad_input_gives_a_one_line_error_and_exit_code_2(
    arguments: list[str],
    setting: tuple[str, ...],
    line: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if setting:
        monkeypatch.setenv(*setting)
    assert main(["tlc", *arguments]) == 2
    captured = capsys.readouterr()
    assert line in captured.err
    assert captured.err.count("\n") == 1
    assert captured.out == ""


@pytest.mark.ci
def test_constants_can_be_set_on_the_command_line(
    manifest: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The toy's counter goes up to Max, and BelowTwo holds only below two."""
    report = tmp_path / "report.json"
    assert main(["tlc", "two-is-reached", "--set", "Max=1", "--json", str(report)]) == 0
    assert "nothing violated" in capsys.readouterr().out
    assert json.loads(report.read_text())["mode"]["changes"] == ["Max=1"]
    assert main(["tlc", "two-is-reached", "--set", "Max=3"]) == 1
    assert "violated, or not finished: two-is-reached" in capsys.readouterr().out
    for wrong in (("--set", "Max=1"), ("two-is-reached", "--set", "Mox=1"), ("--write", str(tmp_path))):
        assert main(["tlc", *wrong]) == 2


@pytest.mark.slow
def test_a_configuration_runs_in_any_tlc(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """TLC needs no option. It reports no deadlock at the end of a run, and finds the manifest's counts."""
    names = ("lost-reply-upstream", "v3-lost-reply", "lost-reply-live")
    configs = {config.name: config for config in load_manifest()}
    folder = tmp_path / "new" / "specs"
    assert main(["tlc", *names, "--write", str(folder)]) == 0
    told = capsys.readouterr().out
    for name in names:
        module = module_name(configs[name])
        assert f"tla2tools.jar {module}.tla" in told
        java, jar = str(find_java().path), str(find_jar().path)
        command = [java, "-XX:TieredStopAtLevel=1", "-jar", jar, f"{module}.tla"]
        said = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120, check=False).stdout
        if configs[name].expected.verdict == "violated":
            assert f"Invariant {configs[name].expected.property} is violated" in said
            continue
        assert "No error has been found" in said, said
        assert f"{configs[name].counts.states} distinct states found" in said
    edited = folder / "Rendezvous.tla"
    edited.write_text(edited.read_text() + "mine\n")
    assert main(["tlc", "lost-reply", "--write", str(folder)]) == 0
    assert edited.read_text().endswith("mine\n")
