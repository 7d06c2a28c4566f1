"""Random jobs keep all invariants. They are generated as in ``rallypoint simulate``."""

import json

import pytest

from rallypoint.cli.main import main
from rallypoint.testing.agent.campaign import Batch, play_batch, shrink_simulated, simulate
from rallypoint.testing.agent.invariants.floors import MEMBERS_BEHIND_FIREWALL, fixed_schedules
from rallypoint.testing.simulation import Program
from rallypoint.testing.simulation.loader import PACKAGE


@pytest.mark.parametrize(
    ("backend", "shape", "jobs"),
    [
        ("rallypoint-c10d", "simple", 10),
        pytest.param("rallypoint-c10d", "simple", 130, marks=pytest.mark.slow),
        pytest.param("rallypoint-c10d", "small", 30, marks=pytest.mark.slow),
        pytest.param("rallypoint-etcd3", "simple", 30, marks=pytest.mark.slow),
        pytest.param("rallypoint-etcd3", "small", 10, marks=pytest.mark.slow),
    ],
)
def test_random_jobs_keep_all_invariants(backend, shape, jobs, pytestconfig):
    seed = int(pytestconfig.option.hypothesis_seed or 1)  # `rallypoint check` runs those of seed 0.
    result = play_batch(Batch(backend, jobs, 1000 * seed, shape))
    if result.violations:
        raise shrink_simulated(result.violations[0])
    assert result.counts["jobs"] == jobs
    assert min(result.counts["rounds"], result.counts["faults"]) >= jobs / 2


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_a_campaign_of_the_default_size_holds(tmp_path):
    """Its seed is fixed, because so many new jobs would often include one of known_violations/."""
    folder, file = tmp_path / "schedules", tmp_path / "report.json"
    code = main(["simulate", "--seed", "1", "--save", str(folder), "--json", str(file)])
    report = json.loads(file.read_text())
    assert (code, report["counts"]["jobs"], report["violations"]) == (0, 1000, {})


@pytest.mark.ci
def test_the_jobs_of_check_find_two_groups_if_a_refused_connection_counts_as_proof():
    file, rule, backend = "model/agent/job/rules.py", "return sign is not Sign.REFUSED", "rallypoint-etcd3"
    source = (PACKAGE / file).read_text()
    assert source.count(rule) == 1
    program = Program(sources={file: source.replace(rule, "return True")})
    schedule = MEMBERS_BEHIND_FIREWALL.schedule(backend)
    assert schedule in fixed_schedules(backend)
    assert simulate(schedule) is None
    assert simulate(schedule, program).invariant == "OneRoundAtATime"
