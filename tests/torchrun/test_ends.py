"""How a job ends, by real torchrun agents: what the end of one means to the others (docs/guides/troubleshooting.md)."""

from __future__ import annotations

from pathlib import Path

import pytest
from crew import Crew, becomes

from rallypoint.impl.etcd_server import EtcdServer

OURS = ["rallypoint", "rallypoint-etcd3"]
ALONE = Path(__file__).with_name("alone.py")


@pytest.mark.ci
@pytest.mark.parametrize("backend", [*OURS, "rallypoint-etcd-v2"])
def test_who_gives_up_may_come_back_and_who_comes_after_the_success_is_not_needed(
    backend: str, etcd_server: EtcdServer
) -> None:
    with Crew(backend, etcd_server.get_endpoint(), nodes="2", conf="timeout=4,last_call_timeout=1") as alone:
        alone.start("A")
        assert alone.agents["A"].wait(120) == 1
        assert "rendezvous timed out after 4 s" in alone.log()
        conf = "last_call_timeout=1"  # Nobody is lost here, so the TTL need not be short.
        with Crew(backend, etcd_server.get_endpoint(), nodes="2", conf=conf, run=alone.path.name) as crew:
            crew.start("A")
            crew.start("B")
            assert crew.trains("AB", 0, 180), crew.log()
            assert crew.finish(90) == {"A": 0, "B": 0}, crew.log()
            crew.start("C")
            assert crew.agents["C"].wait(120) == 0, crew.log()
            assert "the job has succeeded; this node is not needed" in crew.log()


@pytest.mark.slow
@pytest.mark.parametrize("backend", [*OURS, "rallypoint-etcd-v2"])
def test_all_end_when_one_node_has_failed_for_good(backend: str, etcd_server: EtcdServer) -> None:
    """B's worker would go on for ever: it needs nothing from A's."""
    with Crew(backend, etcd_server.get_endpoint(), nodes="2", restarts=0, worker=ALONE) as crew:
        crew.start("A")
        crew.start("B")
        assert crew.trains("AB", 0, 60), crew.log()
        crew.kill_worker("A")
        assert crew.agents["A"].wait(30) == 1
        assert crew.agents["B"].wait(30) == 1, "B keeps its device"
        assert "--max-restarts is exhausted" in (crew.path / "B.log").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("backend", [*OURS, "rallypoint-etcd-v2"])
def test_who_has_finished_does_not_wait_for_a_node_that_has_failed(backend: str, etcd_server: EtcdServer) -> None:
    """torch's agent waits up to 300 s for the others to finish, too."""
    with Crew(backend, etcd_server.get_endpoint(), nodes="2", restarts=0, worker=ALONE) as crew:
        crew.start("A")
        crew.start("B")
        assert crew.trains("AB", 0, 60), crew.log()
        (crew.path / "A.go").touch()
        assert becomes(lambda: not Path(f"/proc/{(crew.path / 'A.pid').read_text()}").exists(), 10)
        crew.kill_worker("B")
        assert crew.agents["B"].wait(30) == 1
        assert crew.agents["A"].wait(30) == 1, crew.log()


@pytest.mark.slow
@pytest.mark.parametrize("backend", OURS)
def test_a_surplus_node_that_gives_up_does_not_end_the_others(backend: str, etcd_server: EtcdServer) -> None:
    conf = "timeout=8,last_call_timeout=1,keep_alive_ttl=3"
    with Crew(backend, etcd_server.get_endpoint(), nodes="1", conf=conf) as crew:
        crew.start("A")
        assert crew.trains("A", 0, 60), crew.log()
        crew.start("B")
        assert crew.agents["B"].wait(60) == 1, crew.log()
        mark = crew.mark()
        crew.kill_worker("A")
        assert crew.trains("A", mark, 30), crew.log()  # it has met again
        assert crew.finish() == {"A": 0}, crew.log()
