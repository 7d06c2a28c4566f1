"""The diagrams and tables that are generated from the code are up to date in the documents."""

from __future__ import annotations

import re
from pathlib import Path

import rallypoint.model
from rallypoint.model.etcd import pytorch
from rallypoint.spec.sources import ROOT
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.manifest import load_manifest
from tools.diagrams import worker3_table, worker_table
from tools.tla_configurations import generated

MODEL_DIR = Path(rallypoint.model.__path__[0])


def test_the_tables_of_the_nodes_match_their_code() -> None:
    text = (MODEL_DIR / "README.md").read_text(encoding="utf-8")
    assert f"\n\n{worker_table()}\n\n" in text
    assert f"\n\n{worker3_table()}\n\n" in text


def test_the_generated_files_agree_with_the_manifests() -> None:
    outdated = [name for name, text in generated().items() if (SPEC_DIR / name).read_text(encoding="utf-8") != text]
    assert outdated == [], "run python -m tools.generate"


def test_the_sizes_in_the_manual_are_those_of_the_manifests() -> None:
    page = (ROOT / "docs/verification/proofs.md").read_text(encoding="utf-8")
    configs = {config.name: config for config in load_manifest()}
    rows = re.findall(r"^\| [^|]+ \| (\d+) \| [^|]+ \| `(\S+)` \|$", page, re.M)
    assert len(rows) >= 6
    for nodes, name in rows:
        assert int(nodes) == configs[name].constants["N"], name


def test_every_row_of_a_pytorch_node_names_its_function_and_its_source() -> None:
    text = (SPEC_DIR / "RendezvousPyTorch.tla").read_text(encoding="utf-8")
    for line, row in pytorch.TABLE.items():
        assert re.search(rf'"{line}".* ->.*\\\* pytorch\.{row.react.__name__}; upstream \d', text), line
