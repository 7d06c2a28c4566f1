"""The emulation computes what a CPU computes, or refuses. Reports say whether the devices are real or emulated."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import asynchrony
import collectives
import misuses
import operations
import pytest
import refusals

from rallypoint.npu.cann import Cann

Script = Callable[..., Any]

DOCS = Path(__file__).parents[2] / "rallypoint/npu/README.md"
AT_ONCE = {"RALLYPOINT_EMULATED_START": "0"}  # For scripts that open many devices in a row.


@pytest.fixture(scope="module")
def computed(script: Script) -> Any:
    return script("operations.py", **AT_ONCE)


@pytest.fixture(scope="module")
def beyond(script: Script) -> Any:
    return script("refusals.py", **AT_ONCE)


@pytest.fixture(scope="module")
def collected(script: Script) -> Any:
    return script("collectives.py", **AT_ONCE)


@pytest.mark.slow
@pytest.mark.parametrize("name", operations.OPERATIONS)
def test_an_operation_gives_what_it_gives_on_a_cpu(name: str, computed: Any) -> None:
    expected = operations.results(name, "cpu")
    assert expected
    assert computed[name] == expected


@pytest.mark.slow
@pytest.mark.parametrize("name", refusals.OPERATIONS)
def test_no_operation_gives_made_up_data(name: str, beyond: Any, cann: Cann) -> None:
    """An operation that is not emulated either fails or gives the same result as on a CPU."""
    assert beyond[name] in {"refused", "same"} if cann.emulated else {"same"}


@pytest.mark.ci
def test_what_is_not_emulated_is_refused(beyond: Any, cann: Cann) -> None:
    if cann.emulated:
        for name in ("matmul", "exp", "sort", "after a refusal", "behind a refusal"):
            assert beyond[name] == "refused"


@pytest.mark.ci
@pytest.mark.parametrize("name", collectives.COLLECTIVES)
def test_a_collective_gives_what_gloo_gives(name: str, collected: Any) -> None:
    expected = [rank[name] for rank in collected["gloo"]]
    assert any(expected)
    assert [rank[name] for rank in collected["hccl"]] == expected


@pytest.mark.ci
@pytest.mark.parametrize("name", collectives.TROUBLE)
def test_no_rank_gets_data_from_a_collective_that_failed(name: str, collected: Any) -> None:
    ranks = collected["trouble"][name]
    assert len(ranks) == collectives.RANKS
    data = [rank for rank in ranks if rank is not None and "error" not in rank]
    assert data == []
    lost = {"a rank is killed", "a rank stands still"}
    assert ranks.count(None) == (1 if name in lost else 0)


@pytest.mark.ci
def test_a_death_is_noticed_long_before_the_time_limit(collected: Any, cann: Cann) -> None:
    if cann.emulated:
        limit = float(cann.environment["HCCL_EXEC_TIMEOUT"])
        assert max(rank["seconds"] for rank in collected["trouble"]["a rank is killed"] if rank) < limit / 4


@pytest.fixture(scope="module")
def misused(script: Script, cann: Cann) -> Any:
    if not cann.emulated:
        pytest.skip("not checked: the rules of the emulation: there is a real NPU")
    return script("misuses.py", **AT_ONCE)


@pytest.mark.ci
@pytest.mark.parametrize("name", misuses.CASES)
def test_what_hardware_refuses_is_refused_and_the_remedy_works(name: str, misused: Any) -> None:
    assert misuses.CASES[name].expected in misused[name]


@pytest.fixture(scope="module")
def awaited(script: Script, cann: Cann) -> Any:
    if not cann.emulated:
        pytest.skip("not checked: the queues of the emulation: there is a real NPU")
    return script("asynchrony.py", **AT_ONCE)


@pytest.mark.ci
@pytest.mark.parametrize("name", asynchrony.CASES)
def test_devices_run_asynchronously_and_the_waiting_rank_fails(name: str, awaited: Any) -> None:
    assert asynchrony.CASES[name].expected in awaited[name]


@pytest.mark.ci
def test_the_description_says_whether_cann_is_emulated(cann: Cann) -> None:
    assert cann.text == "CANN: emulated (4 devices)" if cann.emulated else cann.text.startswith("CANN ")


def test_the_documentation_lists_what_is_emulated() -> None:
    text = DOCS.read_text()
    for name in (*operations.OPERATIONS, *collectives.COLLECTIVES):
        assert f"`{name}`" in text
