"""The configurations to begin with run in anybody's TLC, and a mistyped one is refused."""

from __future__ import annotations

import re
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.editor import files, module_name
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.toolchain import find_jar, find_java

CONFIGS = {module_name(config): config for config in load_manifest()}
FIRST = sorted(file.stem for file in SPEC_DIR.glob("MC*.cfg"))


def tlc(folder: Path, module: str) -> str:
    java, jar = str(find_java().path), str(find_jar().path)
    command = [java, "-XX:TieredStopAtLevel=1", "-cp", jar, "tlc2.TLC", f"{module}.tla"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120, check=False).stdout


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for file in [*SPEC_DIR.glob("*.tla"), *SPEC_DIR.glob("*.cfg")]:
        shutil.copy(file, tmp_path)
    return tmp_path


def test_the_page_names_them() -> None:
    assert sorted(re.findall(r"^\| `(MC\w+)\.tla` \|", (SPEC_DIR / "README.md").read_text(), re.M)) == FIRST


@pytest.mark.ci
@pytest.mark.parametrize("module", FIRST)
def test_it_runs_in_plain_tlc(module: str, folder: Path) -> None:
    config = CONFIGS[module]
    for name, text in files(config).items():
        assert (SPEC_DIR / name).read_text() == text, f"run rallypoint tlc {config.name} --write tla"
    said = tlc(folder, module)
    if config.expected.property:
        assert f"Invariant {config.expected.property} is violated" in said
    else:
        assert "No error has been found" in said, said
        assert f"{config.counts.states} distinct states found" in said


@pytest.mark.ci
@pytest.mark.parametrize("name", ["lost-reply", "v3-lost-reply"])
def test_impossible_bounds_are_refused(name: str, folder: Path) -> None:
    [config] = [config for config in CONFIGS.values() if config.name == name]
    for file, text in files(replace(config, constants={**config.constants, "Min": 3})).items():
        (folder / file).write_text(text)
    assert re.search(r"Assumption line \d+, .* is false", tlc(folder, module_name(config)))


@pytest.mark.ci
@pytest.mark.parametrize(
    ("replaced", "said"), [({}, "Assumption line .* is false"), ({"Leavin": "StartOver"}, "Error: .*Leavin")]
)
def test_a_forgotten_or_mistyped_replacement_is_refused(replaced: dict[str, str], said: str, folder: Path) -> None:
    for file, text in files(replace(CONFIGS["MCMixed"], replaced=replaced)).items():
        (folder / file).write_text(text)
    assert re.search(said, tlc(folder, "MCMixed"))
