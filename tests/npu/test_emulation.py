"""The emulation computes what a CPU computes, or refuses. Reports say whether the devices are real or emulated."""

import os
import tempfile
from contextlib import contextmanager
from pathlib import Path

import asynchrony
import collectives
import misuses
import operations
import pytest
import refusals
from interpreter import with_torch_npu
from samples import slow_except

from rallypoint.npu.pool import LOCKS, lease_devices

DOCS = Path(__file__).parents[2] / "rallypoint/npu/README.md"
NOT_EMULATED = ("matmul", "exp", "sort", "after a refusal", "behind a refusal")


@contextmanager
def leased(cann):
    """Emulated devices in a network of their own are shared with nobody."""
    own_locks = {LOCKS: tempfile.mkdtemp()} if cann.emulated else {}
    with lease_devices(cann.environment | own_locks, cann.devices) as environment:
        os.environ.update(environment)
        yield


def compute(cann):
    """Return the results of the operations, and what the devices have printed."""
    with leased(cann), tempfile.TemporaryFile("w+") as errors:
        os.dup2(errors.fileno(), 2)
        results = operations.run_all()
        errors.seek(0)
        return results, errors.read()


@pytest.fixture(scope="module")
def computed(interpreter, cann):
    return interpreter.call(compute, cann=cann)


@pytest.mark.ci
@pytest.mark.parametrize("name", operations.OPERATIONS)
def test_an_operation_gives_what_it_gives_on_a_cpu(name, computed):
    expected = operations.results(name, "cpu")
    assert expected
    assert computed[0][name] == expected


@pytest.mark.ci
def test_the_description_says_whether_cann_is_emulated(cann, computed):
    assert cann.text == "CANN: emulated (4 devices)" if cann.emulated else cann.text.startswith("CANN ")
    assert (cann.text in computed[1]) == cann.emulated


@pytest.mark.ci
@pytest.mark.parametrize("name", slow_except(refusals.OPERATIONS, *NOT_EMULATED))
@with_torch_npu
def test_no_operation_gives_made_up_data(name, cann):
    """An operation that is not emulated either fails or gives the same result as on a CPU."""
    allowed = {"refused"} if name in NOT_EMULATED else {"refused", "same"}
    with leased(cann):
        outcome = refusals.outcome_in_fork(refusals.OPERATIONS[name])
    assert outcome in (allowed if cann.emulated else {"same"}), outcome


def collect(cann):
    with leased(cann):
        return {backend: collectives.run_ranks(collectives.all_collectives, backend) for backend in ("gloo", "hccl")}


@pytest.fixture(scope="module")
def collected(interpreter, cann):
    return interpreter.call(collect, cann=cann)


@pytest.mark.ci
@pytest.mark.parametrize("name", collectives.COLLECTIVES)
def test_a_collective_gives_what_gloo_gives(name, collected):
    expected = [rank[name] for rank in collected["gloo"]]
    assert any(expected)
    assert [rank[name] for rank in collected["hccl"]] == expected


@pytest.mark.ci
@pytest.mark.parametrize("name", collectives.TROUBLE)
@with_torch_npu
def test_no_rank_gets_data_from_a_collective_that_failed(name, cann):
    with leased(cann):
        ranks = collectives.run_ranks(collectives.TROUBLE[name], "hccl")
    assert all(rank is None or "error" in rank for rank in ranks), ranks
    assert ranks.count(None) == (name in ("a rank is killed", "a rank stands still")), ranks


@pytest.mark.ci
@pytest.mark.usefixtures("emulation")
@pytest.mark.parametrize("name", misuses.CASES)
@with_torch_npu
def test_what_hardware_refuses_is_refused_and_the_remedy_works(name, cann):
    with leased(cann):
        assert misuses.CASES[name].expected in (result := misuses.CASES[name].run()), result


@pytest.mark.ci
@pytest.mark.usefixtures("emulation")
@pytest.mark.parametrize("name", asynchrony.CASES)
@with_torch_npu
def test_devices_run_asynchronously_and_the_waiting_rank_fails(name, cann):
    with leased(cann):
        assert asynchrony.CASES[name].expected in (result := asynchrony.CASES[name].run()), result


def test_the_documentation_lists_what_is_emulated():
    text = DOCS.read_text()
    for name in (*operations.OPERATIONS, *collectives.COLLECTIVES):
        assert f"`{name}`" in text
