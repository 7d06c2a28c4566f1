"""Generated files count as checked when they are up to date, because their sources are checked in their place."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable, Sequence

from rallypoint.cli.check.rows import Row
from rallypoint.cli.review.results import Results
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS, VIOLATED
from rallypoint.spec.sources import ROOT
from rallypoint.tla.tools import editor
from rallypoint.tla.tools.manifest import Config

KIND, SUBJECT = "generated", "generated files"
GENERATE = "python -m tools.generate"
TIMEOUT_S = 600.0


def generated_among(files: Iterable[str], manifest: Sequence[Config]) -> set[str]:
    """Return those of the files that are stored scenarios, or MC files with the text that a manifest gives them."""
    configs = {f"tla/{editor.module_name(config)}": config for config in manifest}

    def is_generated(file: str) -> bool:
        path, config = ROOT / file, configs.get(file.rpartition(".")[0])
        if config and path.is_file():
            return editor.files(config).get(path.name) == path.read_text(encoding="utf-8", errors="replace")
        return file.startswith("spec/scenarios/")

    return set(filter(is_generated, files))


def check_generated(results: Results) -> None:
    """Add a row for each generated file that is stale, or one that says that none is."""
    command = [sys.executable, "-m", "tools.generate", "--check", "--no-search"]  # The review searches by itself.
    try:
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    except subprocess.TimeoutExpired as error:
        results.add(Row(KIND, GENERATE, "", HARNESS_FAILED, detail=str(error), subject=SUBJECT))
        return
    stale = [line.removeprefix("stale ") for line in done.stdout.splitlines() if line.startswith("stale ")]
    for file in stale:
        results.add(Row(KIND, file, "", VIOLATED, detail=f"it is out of date; run `{GENERATE}`", subject=SUBJECT))
    if not stale:
        verdict, said = (HARNESS_FAILED, done.stderr.strip().rpartition("\n")[2]) if done.returncode else (HOLDS, "")
        results.add(Row(KIND, f"{GENERATE} --check", "", verdict, detail=said, subject=SUBJECT))
