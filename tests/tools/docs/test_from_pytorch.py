"""The page that leads from PyTorch's source to ours is complete, its names exist, and its example runs as shown."""

import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest
from torch.distributed.elastic.rendezvous.etcd_rendezvous import EtcdRendezvous

from rallypoint.defects.scenarios import DEFECTS
from rallypoint.impl.etcd.pytorch_methods import PHASES
from rallypoint.model.etcd.worker import TABLE
from rallypoint.spec.clauses import load_clauses

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs/verification/from_pytorch.md").read_text()
OPERATORS = set(re.findall(r"^(\w+)(?:\(i\))? ==", (ROOT / "tla/Rendezvous.tla").read_text(), re.M))
CLAUSES = {clause.id for clause in load_clauses()}


def rows_of(text):
    return {method: cells for method, *cells in re.findall(r"^\| `(\w+)` \|" + r" (.+) \|" * 4, text, re.M)}


def names_in(cell):
    return set(cell.replace("`", "").split(", ")) - {"none"}


def test_each_of_pytorchs_methods_has_a_row():
    assert set(rows_of(PAGE)) == {"__init__", *(name for name in vars(EtcdRendezvous) if not name.startswith("_"))}


@pytest.mark.parametrize("method", rows_of(PAGE))
def test_the_names_in_a_row_exist(method):
    actions, functions, clauses, difference = rows_of(PAGE)[method]
    assert names_in(actions) <= OPERATORS
    assert names_in(clauses) <= CLAUSES
    assert set(re.findall(r"\b(?:[A-Z]-[A-Z]+|R\d+)\b", difference)) <= DEFECTS.keys()
    for module, function in (name.split(".") for name in names_in(functions)):
        assert callable(getattr(importlib.import_module(f"rallypoint.model.etcd.{module}"), function))


def test_the_message_of_a_phase_names_the_steps_of_its_row():
    steps = {row.action for row in TABLE.values()}
    listed = {method: names_in(cells[0]) & steps for method, cells in rows_of(PAGE.split("### Phases")[1]).items()}
    assert listed == {name: set(phase.actions) for name, phase in PHASES.items()}


def test_the_example_prints_what_the_page_shows():
    output = subprocess.check_output([sys.executable, ROOT / "examples/two_nodes.py"], text=True, timeout=60)
    assert f"```text\n{output}```" in (ROOT / "docs/verification/protocol.md").read_text()
    assert set() < set(re.findall(r"^[AB]  +(\w+)", output, re.M)) <= OPERATORS
