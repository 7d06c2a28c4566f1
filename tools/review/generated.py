"""Generated files count as checked when they are up to date, because their sources are checked in their place."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable, Sequence

from rallypoint.cli.check.rows import Row
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, VIOLATED
from rallypoint.spec.protocols import of_module
from rallypoint.spec.sources import ROOT
from rallypoint.tla.tools import editor
from rallypoint.tla.tools.manifest import Config
from tools.review.results import Results

KIND, SUBJECT = "generated", "generated files"
GENERATE = "python -m tools.generate"
TIMEOUT_S = 600.0
ALWAYS_GENERATED = ("spec/agent/scenarios/", "tla/MCEtcdSimulation.", "tla/agent/ProofTypes.tla")


def generated_among(files: Iterable[str], manifest: Sequence[Config]) -> set[str]:
    """Return those of the files that are always generated, or MC files with the text that a manifest gives them."""
    configs = {of_module(config.module).path("tla", editor.module_name(config)): config for config in manifest}

    def is_generated(file: str) -> bool:
        path, config = ROOT / file, configs.get(file.rpartition(".")[0])
        if config and path.is_file():
            return editor.files(config).get(path.name) == path.read_text(encoding="utf-8", errors="replace")
        return file.startswith(ALWAYS_GENERATED)

    return set(filter(is_generated, files))


def check_generated(results: Results) -> None:
    """Add a row for each stale file, or for each name that keeps the files from being generated, or one that holds."""
    command = [sys.executable, "-m", "tools.generate", "--check", "--no-search"]  # The review searches by itself.
    try:
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    except subprocess.TimeoutExpired as error:
        results.add(Row(KIND, GENERATE, "", HARNESS_FAILED, detail=str(error), subject=SUBJECT))
        return
    for what, verdict, detail in _read_outcome(done):
        results.add(Row(KIND, what, "", verdict, detail=detail, subject=SUBJECT))


def _read_outcome(done: subprocess.CompletedProcess[str]) -> list[tuple[str, str, str]]:
    """Return what each row is about, its verdict and its detail."""
    stale = [line.removeprefix("stale ") for line in done.stdout.splitlines() if line.startswith("stale ")]
    if stale:
        return [(file, VIOLATED, f"it is out of date; run `{GENERATE}`") for file in stale]
    said = done.stderr.strip().splitlines()
    if not done.returncode:
        return [(f"{GENERATE} --check", HOLDS, "")]
    if done.returncode == 1 and said:  # Each line is a name that one side lacks.
        return [("the names of TLA+ and Python", VIOLATED, line) for line in said]
    return [(f"{GENERATE} --check", HARNESS_FAILED, "".join(said[-1:]))]
