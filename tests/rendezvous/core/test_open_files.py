"""A node raises its limit of open files as far as its stores need, or says which limit is too low."""

import resource

import pytest

from rallypoint.impl.core.open_files import reserve_open_files


def soft_limit_after(monkeypatch, soft, hard, nodes, hosts_store):
    limits = [(soft, hard)]
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: limits.append(new))
    reserve_open_files(nodes, 8, hosts_store=hosts_store)
    assert limits[-1][1] == hard
    return limits[-1][0]


@pytest.mark.parametrize("hard", [524288, resource.RLIM_INFINITY])
@pytest.mark.parametrize(("hosts_store", "connections"), [(True, 1024 * (5 + 8)), (False, 1024 * 8)])
def test_there_is_room_for_1024_nodes_of_8_workers(monkeypatch, caplog, hard, hosts_store, connections):
    assert 2 * connections < soft_limit_after(monkeypatch, 1024, hard, 1024, hosts_store) < 3 * connections
    assert caplog.text == ""


def test_a_hard_limit_that_is_too_low_is_used_up_and_named(monkeypatch, caplog):
    assert soft_limit_after(monkeypatch, 1024, 4096, 1024, True) == 4096
    wanted = soft_limit_after(monkeypatch, 1024, resource.RLIM_INFINITY, 1024, True)
    [warning] = [record.getMessage() for record in caplog.records if record.module == "open_files"]
    assert all(fact in warning for fact in ("4096", str(wanted), "ulimit -Hn")), warning


def test_a_small_job_keeps_the_limit_that_its_workers_inherit(monkeypatch, caplog):
    assert soft_limit_after(monkeypatch, 1024, 4096, 16, True) == 1024
    assert caplog.text == ""
