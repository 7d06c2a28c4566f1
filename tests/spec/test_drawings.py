"""What is drawn from code stands in the documents as it is drawn."""

from __future__ import annotations

import re
from pathlib import Path

import rallypoint.model
from rallypoint.model.etcd import pytorch, system, worker
from rallypoint.model.etcd.rules import Rules, upstream
from rallypoint.model.etcd.system import Budget, Config
from rallypoint.model.explorer import Explorer
from rallypoint.spec.clauses import ROOT
from rallypoint.spec.picture import worker3_table, worker_table
from rallypoint.tla import SPEC_DIR
from rallypoint.tla.tools.readme import configurations

MODEL_DIR = Path(rallypoint.model.__path__[0])
SPEC = (SPEC_DIR / "Rendezvous.tla").read_text(encoding="utf-8")


def test_the_workers_tables_are_drawn_from_their_code() -> None:
    text = (MODEL_DIR / "README.md").read_text(encoding="utf-8")
    assert f"\n\n{worker_table()}\n\n" in text
    assert f"\n\n{worker3_table()}\n\n" in text


def test_the_configurations_are_drawn_from_the_manifest() -> None:
    assert (SPEC_DIR / "README.md").read_text(encoding="utf-8").endswith(f"\n\n{configurations()}\n")


def test_the_specification_in_an_hour_begins_with_the_definition() -> None:
    page = (ROOT / "docs/verification/specification.md").read_text(encoding="utf-8")
    assert f"\n```tla\n{(SPEC_DIR / 'Meeting.tla').read_text(encoding='utf-8')}```\n" in page


def lines(*configs: Config) -> set[str]:
    """The lines of the table at which some worker stands somewhere in these spaces."""
    reached: set[str] = set()

    def note(_: Config, state: system.State) -> bool:
        reached.update(it.pc for it in state.workers)
        return True

    for config in configs:
        assert Explorer(config).explore({"": note}).complete
    return reached & set(system.LINES)


def test_whose_line_is_whose() -> None:
    ours, theirs = Rules(1, 2), upstream(Rules(1, 2))
    faults = (Budget(crashes=1), Budget(deadlines=1), Budget(closes=1), Budget(lost_leases=1))
    address = Budget(crashes=1, deadlines=1)
    met = [Config(ours, 2, budget) for budget in (*faults, Budget(lost_runs=1))]
    met.append(Config(ours, 2, Budget(), others=(1,), other_bounds=(2, 2)))
    assert lines(*met, Config(Rules(2, 2, bootstrap=True), 2, address)) == set(worker.TABLE)
    met = [Config(theirs, 2, budget) for budget in faults]
    assert lines(*met, Config(upstream(Rules(2, 2, bootstrap=True)), 2, address)) == set(pytorch.TABLE)


def test_every_action_of_the_spec_names_its_function() -> None:
    named = {it[2]: it[:2] for it in re.findall(r"^\\\* (\w+)\.(\w+)[.;].*\n(\w+)(?:\(i\))? ==", SPEC, re.M)}
    listed = SPEC[SPEC.index("Opening(i) ==") : SPEC.index("\nSpec ==")]
    actions = set(re.findall(r"(?:==|\\/|:) ([A-Z]\w+)", listed)) - set(re.findall(r"^\w+", listed, re.M))
    assert {row.action for row in worker.TABLE.values()} < actions
    assert set(named) >= {*actions, "LastCallEnds", "RunOut", "MeetAgain"}
    for row in worker.TABLE.values():
        assert named[row.action] == ("worker", row.react.__name__)
    for action, (module, function) in named.items():
        source = (MODEL_DIR / ("" if module == "fair" else "etcd") / f"{module}.py").read_text(encoding="utf-8")
        assert f"\ndef {function}(" in source, f"{action}: no function {module}.{function}"


def test_every_line_of_pytorchs_worker_names_its_function_and_where_it_comes_from() -> None:
    text = (SPEC_DIR / "RendezvousPyTorch.tla").read_text(encoding="utf-8")
    for line, row in pytorch.TABLE.items():
        assert re.search(rf'"{line}".* ->.*\\\* pytorch\.{row.react.__name__}; upstream \d', text), line
