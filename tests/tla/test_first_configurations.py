"""The introductory configurations run in an unmodified TLC, and a mistyped one is refused."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from samples import slow_except

from rallypoint.cli.main import main
from rallypoint.tla import SPEC_DIR, find_files
from rallypoint.tla.tools.editor import files, module_name
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.toolchain import archive_options, find_jar, find_java

CONFIGS = {module_name(config): config for config in load_manifest()}
FIRST = sorted(file.stem for file in find_files("MC*.cfg"))


def tlc(folder: Path, module: str, *options: str) -> str:
    java, jar = find_java(), find_jar()
    settings = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx1g", *archive_options(java, jar)]  # to start faster
    command = [java.path, *settings, "-cp", jar.path, "tlc2.TLC", *options, f"{module}.tla"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120, check=False).stdout


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for file in [*find_files("*.tla"), *find_files("*.cfg")]:
        shutil.copy(file, tmp_path)
    return tmp_path


def test_the_readme_lists_the_introductory_configurations() -> None:
    assert sorted(re.findall(r"^\| `(?:agent/)?(MC\w+)\.tla` \|", (SPEC_DIR / "README.md").read_text(), re.M)) == FIRST


@pytest.mark.ci
@pytest.mark.parametrize("module", slow_except([name for name in FIRST if name != "MCEtcdSimulation"], "MCCrash"))
def test_a_configuration_runs_in_plain_tlc(module: str, folder: Path) -> None:
    said = tlc(folder, module)
    if module == "MCMeeting":
        assert "No error has been found" in said, said
        assert "398 distinct states found" in said
        return
    config = CONFIGS[module]
    if config.expected.property:
        assert f"Invariant {config.expected.property} is violated" in said
    else:
        assert "No error has been found" in said, said
        assert f"{config.counts.states} distinct states found" in said


@pytest.mark.ci
def test_the_simulation_runs_in_plain_tlc(folder: Path) -> None:
    said = tlc(folder, "MCEtcdSimulation", "-simulate", "num=5", "-depth", "200", "-seed", "1")
    assert "Error" not in said, said
    assert len(re.findall(r'^"(?:no )?round, faults ', said, re.M)) == 5


@pytest.mark.ci
@pytest.mark.parametrize("name", ["lost-reply", pytest.param("v3-lost-reply", marks=pytest.mark.slow)])
def test_impossible_bounds_are_refused(name: str, folder: Path) -> None:
    [config] = [config for config in CONFIGS.values() if config.name == name]
    for file, text in files(replace(config, constants={**config.constants, "Min": 3})).items():
        (folder / file).write_text(text)
    assert re.search(r"Assumption line \d+, .* is false", tlc(folder, module_name(config)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("replaced", "said"), [({}, "Assumption line .* is false"), ({"Leavin": "StartOver"}, "Error: .*Leavin")]
)
def test_a_forgotten_or_mistyped_replacement_is_refused(replaced: dict[str, str], said: str, folder: Path) -> None:
    for file, text in files(replace(CONFIGS["MCMixed"], replaced=replaced)).items():
        (folder / file).write_text(text)
    assert re.search(said, tlc(folder, "MCMixed"))


# --- "Change it and see" in tla/README.md -----------------------------------------------------------------------------


def edit(file: Path, old: str, new: str) -> None:
    text = file.read_text()
    assert text.count(old) == 1
    file.write_text(text.replace(old, new))


def check_copy(folder: Path, name: str, *options: str) -> tuple[int, str | None]:
    """Return the exit code, and what is violated."""
    code = main(["tlc", name, "--spec-dir", str(folder), "--json", str(folder / "result.json"), *options])
    return code, json.loads((folder / "result.json").read_text())["configurations"][0]["property"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "module", "old", "new"),
    [
        ("dynamic-crash", "Dynamic", "!.rank = RankOf(d, x.id)", "!.rank = 0"),
        pytest.param(
            "dynamic-crash",
            "Dynamic",
            "Cardinality({other \\in Inside(d) : Before(other, id)})",
            "0",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            "lost-reply", "Rendezvous", "!.world = d.size,", "!.world = d.size, !.rank = 0,", marks=pytest.mark.slow
        ),
        pytest.param("v3-lost-reply", "Rendezvous3", "PlaceOf(d.members, x.id) - 1", "0", marks=pytest.mark.slow),
    ],
)
def test_rank_0_for_all_violates_RankUnique(name: str, module: str, old: str, new: str, tmp_path: Path) -> None:
    assert main(["tlc", name, "--write", str(tmp_path)]) == 0
    edit(tmp_path / f"{module}.tla", old, new)
    # A false rank 0 can give a wrong answer before there are two.
    edit(tmp_path / f"MC{name.title().replace('-', '')}.cfg", " AnswersAreTrue", "")
    assert check_copy(tmp_path, name) == (1, "RankUnique")


@pytest.mark.slow
def test_an_invariant_in_the_mc_files_of_a_copy_is_checked(tmp_path: Path) -> None:
    assert main(["tlc", "crash", "--write", str(tmp_path)]) == 0
    edit(tmp_path / "MCCrash.tla", "====", "Mine == \\A i \\in Members : w[i].world = 2\n====")
    edit(tmp_path / "MCCrash.cfg", "INVARIANT TypeOK", "INVARIANT TypeOK Mine")
    assert check_copy(tmp_path, "crash") == (0, None)
    assert check_copy(tmp_path, "MCCrash.tla", "--set", "Min=1") == (1, "Mine")


def test_a_copy_has_the_proofs(tmp_path: Path) -> None:
    assert main(["tlc", "MCMeeting", "--write", str(tmp_path)]) == 0
    needed = {file.name for file in find_files("*Proof*.tla")} | {"DynamicBatch.tla", "MCMeeting.cfg"}
    assert needed <= {file.name for file in tmp_path.iterdir()}


@pytest.mark.parametrize(
    ("cfg", "said"),
    [(None, "no module Dynamic"), (b"SPECIFICATION Checked", "nothing to check"), (b"\xff", "cannot read the file")],
)
def test_an_unusable_copy_is_refused(cfg: bytes | None, said: str, tmp_path: Path, capsys) -> None:
    if cfg is not None:
        (tmp_path / "MCDynamicCrash.cfg").write_bytes(cfg)
    assert main(["tlc", "dynamic-crash", "--spec-dir", str(tmp_path)]) == 2
    assert said in capsys.readouterr().err
