"""The job: TLA+ and the model have the same labelled graph, and give the same verdicts."""

import shutil
from dataclasses import replace

import pytest
from samples import slow_except

from rallypoint.cli.shared import spaces
from rallypoint.model.agent.job.variants import VARIANTS
from rallypoint.spec.agent.job import INVARIANTS, LIVENESS
from rallypoint.tla import find_file
from rallypoint.tla.tools import editor, tlc
from rallypoint.tla.tools.graph import compare
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.tlc import state_graphs

CONFIGS = [config for config in load_manifest(find_file("manifest_job.toml")) if config.time != "long"]
BY_NAME = {config.name: config for config in CONFIGS}
IN_CI = (
    *("job-next-job-other-command", "job-dead-guard", "job-slow-coordinator", "job-announced-signal", "job-lost-reply"),
    *("job-bad-address", "job-too-few", "job-save", "job-false-refusal", "job-ends", "job-without-assign-ranks"),
)
"""Together they take most actions. CI also runs ``rallypoint explore``, which searches the model of the others."""


def test_every_property_and_every_rule_has_a_violating_variant():
    assert {config.expected.property for config in CONFIGS if config.without} == {*INVARIANTS, *LIVENESS} - {"TypeOK"}
    assert {rule for config in CONFIGS for rule in config.without} == set(VARIANTS)


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except(BY_NAME, *IN_CI))
def test_tlc_gives_the_verdicts_of_the_manifest_and_the_graph_of_the_model(name):
    job = replace(BY_NAME[name].job(), timeout_s=900)  # The usual time limit is for an idle machine.
    [(_, result, graph)] = state_graphs([job], 1, [BY_NAME[name].expected.verdict == "holds"])
    assert BY_NAME[name].surprises(result) == []
    if BY_NAME[name].expected.verdict == "holds":
        assert not compare(graph, spaces.graph(BY_NAME[name]))


@pytest.mark.slow
def test_the_compared_graphs_have_every_action():
    graphs = (spaces.graph(config) for config in CONFIGS if config.expected.verdict == "holds")
    assert len({action for graph in graphs for _, action, _ in graph.edges}) == 58


@pytest.mark.ci
def test_a_users_module_can_instantiate_job_with_only_its_first_constants(tmp_path):
    """The implicit substitution of ``PortCount`` shows that no default takes the place of the user's definition."""
    shutil.copy(find_file("Job.tla"), tmp_path)
    zero = "MaxRestarts Finishes Failures Hangs Crashes Blocks Signals Expiries Outages Timeouts LostReplies Stalls"
    lines = [
        "---- MODULE Mine ----",
        "VARIABLES store, w, left, hist",
        "PortCount == 1",
        "INSTANCE Job WITH N <- 2, Min <- 2, Max <- 2, Unit <- 2, Rounds <- 1, Host <- {}, Others <- {},",
        "    " + ", ".join(f"{name} <- 0" for name in f"{zero} BadAddresses Probes".split()),
        r"IsAsGiven == RoundSize(1) = 0 /\ Ports = {1}",
        "====",
    ]
    (tmp_path / "Mine.tla").write_text("\n".join(lines))
    (tmp_path / "Mine.cfg").write_text("INIT Init NEXT Next INVARIANT TypeOK IsAsGiven\n")
    [config] = editor.select_in(tmp_path, CONFIGS, ["Mine"])
    result = tlc.run(replace(config.job(), coverage=False))
    assert result.verdict == "holds", result.reason
