"""The diagrams and tables that are generated from the code are up to date in the documents."""

from __future__ import annotations

import re
from pathlib import Path

import rallypoint.model
from rallypoint.model.etcd import pytorch, system, worker
from rallypoint.model.etcd.rules import Rules, upstream
from rallypoint.model.etcd.system import Budget, Config
from rallypoint.model.explorer import Explorer
from rallypoint.spec.sources import ROOT
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.manifest import load_manifest
from tools.diagrams import update, worker3_table, worker_table
from tools.tla_configurations import generated

MODEL_DIR = Path(rallypoint.model.__path__[0])


def test_the_tables_of_the_nodes_match_their_code() -> None:
    text = (MODEL_DIR / "README.md").read_text(encoding="utf-8")
    assert f"\n\n{worker_table()}\n\n" in text
    assert f"\n\n{worker3_table()}\n\n" in text


def test_an_outdated_block_is_replaced_and_nothing_else(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("Text\n\n| a |\n| old |\n| older |\n\n```\ndiagram\n    old\n```\n")
    update(page, "| a |\n| new |")
    update(page, "diagram\n    new")
    assert page.read_text() == "Text\n\n| a |\n| new |\n\n```\ndiagram\n    new\n```\n"


def test_the_generated_files_agree_with_the_manifests() -> None:
    outdated = [name for name, text in generated().items() if (SPEC_DIR / name).read_text(encoding="utf-8") != text]
    assert outdated == [], "run python -m tools.generate"


def test_the_tutorial_begins_with_the_definition() -> None:
    page = (ROOT / "docs/verification/specification.md").read_text(encoding="utf-8")
    first_excerpt = page.split("```tla\n")[1].partition("```")[0]
    assert first_excerpt in (SPEC_DIR / "Meeting.tla").read_text(encoding="utf-8")


def test_the_sizes_in_the_manual_are_those_of_the_manifests() -> None:
    page = (ROOT / "docs/verification/proofs.md").read_text(encoding="utf-8")
    configs = {config.name: config for config in load_manifest()}
    rows = re.findall(r"^\| [^|]+ \| (\d+) \| [^|]+ \| `(\S+)` \|$", page, re.M)
    assert len(rows) >= 6
    for nodes, name in rows:
        assert int(nodes) == configs[name].constants["N"], name


def lines(*configs: Config) -> set[str]:
    """Return the rows of the table that some node reaches in these spaces."""
    reached: set[str] = set()

    def note(_: Config, state: system.State) -> bool:
        reached.update(it.pc for it in state.workers)
        return True

    for config in configs:
        assert Explorer(config).explore({"": note}).complete
    return reached & set(system.LINES)


def test_each_row_is_attributed_to_the_kind_of_node_that_reaches_it() -> None:
    ours, theirs = Rules(1, 2), upstream(Rules(1, 2))
    faults = (Budget(crashes=1), Budget(deadlines=1), Budget(closes=1), Budget(lost_leases=1))
    address = Budget(crashes=1, deadlines=1)
    met = [Config(ours, 2, budget) for budget in (*faults, Budget(lost_runs=1))]
    met.append(Config(ours, 2, Budget(), others=(1,), other_bounds=(2, 2)))
    assert lines(*met, Config(Rules(2, 2, bootstrap=True), 2, address)) == set(worker.TABLE)
    met = [Config(theirs, 2, budget) for budget in faults]
    assert lines(*met, Config(upstream(Rules(2, 2, bootstrap=True)), 2, address)) == set(pytorch.TABLE)


def test_every_row_of_a_pytorch_node_names_its_function_and_its_source() -> None:
    text = (SPEC_DIR / "RendezvousPyTorch.tla").read_text(encoding="utf-8")
    for line, row in pytorch.TABLE.items():
        assert re.search(rf'"{line}".* ->.*\\\* pytorch\.{row.react.__name__}; upstream \d', text), line
